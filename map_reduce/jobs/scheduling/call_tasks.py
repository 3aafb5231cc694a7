"""Cuts the input of a stage with a concurrency into a few long tasks.

An attempt has fewer and fewer calls in flight towards its end. So the best is one task for each
*lane*, that is, for each attempt that runs at a time. Stored parts are first joined into large
splits, in the same way by every master. These are then divided by the slots that the cluster has.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from map_reduce.jobs.scheduling.ledger import Ledger
from map_reduce.jobs.scheduling.states import TaskState
from map_reduce.messages import PartItems, get_split_bytes

JOINED_BYTES_MAX = 64 << 20
"""Each attempt fetches its whole split."""

JOINED_INLINE_BYTES_MAX = 256 << 10
JOINED_PARTS_MAX = 1000
"""Inline parts, and the names of the others, are in each order."""

LANE_RECORDS_MIN = 32
"""Fewer records are not worth another process."""


def join_splits(splits: Iterable[PartItems]) -> Iterator[PartItems]:
    """Join neighbouring splits of stored items, as far as the limits above permit."""
    group: list[PartItems] = []
    size_bytes = inline_bytes = 0
    for split in splits:
        size_bytes += get_split_bytes(split)
        inline_bytes += len(split.inline)
        is_too_large = size_bytes > JOINED_BYTES_MAX or inline_bytes > JOINED_INLINE_BYTES_MAX
        if group and (is_too_large or len(group) == JOINED_PARTS_MAX):
            yield _join(group)
            group, size_bytes, inline_bytes = [], get_split_bytes(split), len(split.inline)
        group.append(split)
    if group:
        yield _join(group)


def _join(group: Sequence[PartItems]) -> PartItems:
    if len(group) == 1:
        return group[0]
    pieces = tuple(split.ref or split.inline for split in group)
    records = sum(split.count for split in group)
    return replace(group[0], inline=b"", ref=None, count=records, pieces=pieces)


def divide_among_lanes(ledger: Ledger, lanes: int) -> None:
    """Divide the tasks that have not begun, so that each has about one lane's records."""
    if not (step := ledger.stage.records_at_a_time):
        return
    total = sum(task.records or 0 for task in ledger.maps)
    lane_records = max(LANE_RECORDS_MIN, total / lanes)
    for task in [task for task in ledger.map_tasks() if task.state is TaskState.PENDING]:
        first, end = task.first, task.end or 0
        parts = min(round((end - first) / lane_records), ledger.room_for_parts(task) + 1)
        for number in range(1, parts):
            at = first + math.ceil((end - first) * number / parts / step) * step
            if task.first < at < end:
                task = ledger.part(task, at, task.bytes_before(at))
