"""Has the nodes count the lines of large files, so that the script need not read them.

Each node gets some parts at a time, as a check (``checks/function_check.py``). The parts of a node
that fails go to the others. If none is left, the script counts the rest, and meets a damaged file's
error itself. So the splits never depend on who has counted.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from map_reduce.errors import MapReduceError
from map_reduce.messages.identifiers import Member
from map_reduce.messages.splits import FileText, LineCount
from map_reduce.messages.work import COUNTED_PARTS_MAX, CountWork

if TYPE_CHECKING:
    from map_reduce.client.checks.function_check import FunctionCheck

log = logging.getLogger("map_reduce.client.inputs.files.node_counts")

SCRIPT_BYTES_MAX = 32 << 20
"""The script counts this much sooner than a node answers."""

WAIT_S_MIN, BYTES_PER_S_MIN = 60.0, 1 << 20
"""A node has this time for its parts, and more for their bytes."""


def count_on_nodes(
    check: FunctionCheck, readers: Sequence[Member], parts: Sequence[FileText]
) -> dict[FileText, LineCount]:
    """Return the counts of those parts that the ``readers`` have counted."""
    if _add_sizes(parts) <= SCRIPT_BYTES_MAX or not (free := deque(check.list_lanes(readers))):
        return {}
    size = min(COUNTED_PARTS_MAX, -(-len(parts) // len(free)))
    waiting = deque(parts[first : first + size] for first in range(0, len(parts), size))
    running: deque[tuple[Member, Sequence[FileText], str]] = deque()
    counts: dict[FileText, LineCount] = {}
    errors: list[MapReduceError] = []
    while running or (waiting and free):
        try:
            if waiting and free:
                member, batch = free.popleft(), waiting.popleft()
                work = CountWork(tuple(map(_without_columns, batch)))
                running.append((member, batch, check.start_count(member, work)))
            else:
                member, batch, check_id = running.popleft()
                wait_s = WAIT_S_MIN + _add_sizes(batch) / BYTES_PER_S_MIN
                counts.update(zip(batch, check.await_count(member, check_id, wait_s), strict=True))
                free.append(member)
        except MapReduceError as error:
            log.info("%s did not count the lines of %s: %s", member, batch[0].path, error)
            errors.append(error)
            waiting.append(batch)
    if waiting:
        log.warning("no node counted the lines, so the script reads the files: %s", errors[0])
    return counts


def _add_sizes(parts: Sequence[FileText]) -> int:
    return sum(part.end - part.start for part in parts)


def _without_columns(part: FileText) -> FileText:
    """Leave out the names of a table's columns, which can be too many for a message."""
    rows = replace(part.format.rows, columns=(), header=(), cells=None)
    return replace(part, format=replace(part.format, rows=rows))
