"""Counts the lines of large files on the nodes, so that the script does not have to read them.

Each node receives a batch of parts at a time, in the form of a check
(``checks/function_check.py``). If a node fails, its parts are reassigned to the others. If all
nodes fail, the script counts the remaining parts, and so encounters the error of a corrupt file
itself. The splits therefore never depend on which process did the counting.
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

log = logging.getLogger(__name__)

SCRIPT_BYTES_MAX = 32 << 20
"""Maximum amount of data that the script counts itself, which is faster than asking a node."""

WAIT_S_MIN, BYTES_PER_S_MIN = 60.0, 1 << 20
"""Timeout for counting a batch: a base time, plus the time to read the batch at this rate."""


def count_on_nodes(
    check: FunctionCheck, readers: Sequence[Member], parts: Sequence[FileText]
) -> dict[FileText, LineCount]:
    """Count lines on the ``readers``, and return the counts of the parts that succeeded."""
    if _add_sizes(parts) <= SCRIPT_BYTES_MAX or not (
        free := deque(check.list_count_slots(readers))
    ):
        return {}
    size = min(COUNTED_PARTS_MAX, -(-len(parts) // len(free)))
    waiting = deque(parts[first : first + size] for first in range(0, len(parts), size))
    running: deque[tuple[Member, Sequence[FileText], str]] = deque()
    counts: dict[FileText, LineCount] = {}
    errors: list[MapReduceError] = []
    while running or (waiting and free):
        try:
            if waiting and free:
                member = free.popleft()
                batch = waiting.popleft()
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
    """Return the part without its table's column names, which may be too large for a message."""
    rows = replace(part.format.rows, columns=(), header=(), cells=None)
    return replace(part, format=replace(part.format, rows=rows))
