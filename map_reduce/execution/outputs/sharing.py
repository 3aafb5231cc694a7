"""Decides whether a task can share its records, if the script has to merge the outputs afterwards.

See docs/decisions/0064-work-stealing.md.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from map_reduce.execution.outputs.result_writer import INLINE_BYTES_MAX, ResultWriter
from map_reduce.messages.work import MapWork

MERGED_BYTES_PER_S_MAX = 16 << 20
"""Maximum rate at which a stage's tasks together can write data that the script merges.

The script merges several times as fast, so the merge costs less than sharing saves.
"""

CONCURRENT_SPLITS_MAX = 16
"""Number of splits that are assumed to be shared at the end of a large stage."""


def is_cheap_to_merge(work: MapWork, writer: ResultWriter, spent_s: float) -> bool:
    """Return whether a task writes so slowly that merging its output would be cheap."""
    splits = min(work.splits or CONCURRENT_SPLITS_MAX, CONCURRENT_SPLITS_MAX)
    return writer.encoded_bytes * splits <= MERGED_BYTES_PER_S_MAX * spent_s


def can_merge_items(work: MapWork, writer: ResultWriter, spent_s: float) -> bool:
    """Return whether a task's items are certain to be one whole split, and are cheap to merge.

    Inline parts are merged with their neighbours by size, and dividing a task changes that size.
    """
    is_separate = work.first > 0 or work.splits == 1 or writer.bytes > INLINE_BYTES_MAX
    return is_separate and is_cheap_to_merge(work, writer, spent_s)


def can_merge_cached(
    can_merge_output: Callable[[float], bool], work: MapWork, writer: ResultWriter, spent_s: float
) -> bool:
    """Return whether a cached task can share the records of its current partial output.

    The task's own output grows only after each partial output. So ``can_merge_output`` checks it
    without a limit on its rate, and the rate is measured on the partial output's ``writer``.
    """
    return can_merge_output(math.inf) and is_cheap_to_merge(work, writer, spent_s)
