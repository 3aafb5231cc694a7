"""Lets small files share splits.

A split costs a task: half a millisecond, an entry in the job's ledger, and a map output that
repeats its keys. So if there are more files than a job needs splits, neighbouring files share
one, in order:

- **Not too few.** A job has as many splits as for one large file of the same total size, and at
  least as many as its slots can use: each of sixteen one-line files may need an hour of work. If
  there are fewer files than that, each is a split.
- **Not too large.** Files that share a split are together no longer than a file that is not cut.
- **Even.** Of all ways to get this number of splits, take one whose longest split is shortest.
- **Whole batches.** If each file is a record for ``map_batches``, a split with more files than the
  batch size has a multiple of it. There are then fewer splits, but one for each slot.

For a given size limit, filling one split after another gives the fewest splits (``_fill``), and
a larger limit gives fewer. So bisection finds both limits.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate

FILES_PER_SPLIT_MAX = 500
"""A message to a node names them all, and with the longest possible paths these take half of it.
Reading this many takes 5 to 10 ms, so a task's half millisecond no longer matters."""


def group_small_files(
    sizes: Sequence[int],
    run_ends: Sequence[int],
    bytes_max: int,
    splits_min: int,
    multiple: int = 1,
) -> list[range]:
    """Return ranges of neighbours that share a split: all of ``sizes``, in order.

    Args:
        sizes: bytes of each file, or of each part of a file.
        run_ends: for each file, the end of the range of neighbours that are allowed to share a
            split.
        bytes_max: largest size of a split of several files.
        splits_min: the fewest splits, if there are enough sizes.
        multiple: the number of files that fill a batch.
    """
    if len(sizes) <= splits_min:
        return [range(index, index + 1) for index in range(len(sizes))]
    ends = list(accumulate(sizes, initial=0))

    def negated_count(bound: int) -> int:
        return -len(_fill(ends, run_ends, bound, multiple))

    bounds = range(bytes_max + 1)
    largest = bisect_right(bounds, -splits_min, key=negated_count) - 1
    even = bisect_left(bounds, negated_count(largest), hi=largest, key=negated_count)
    return _fill(ends, run_ends, even, multiple)


def _fill(
    ends: Sequence[int], run_ends: Sequence[int], bytes_max: int, multiple: int
) -> list[range]:
    """Return the fewest ranges of at most ``bytes_max``; a larger file has a range of its own."""
    groups = []
    index = 0
    while index < len(run_ends):
        end = bisect_right(ends, ends[index] + bytes_max, index + 1) - 1
        end = max(index + 1, min(end, run_ends[index], index + FILES_PER_SPLIT_MAX))
        if index + multiple < end < run_ends[index]:
            end -= (end - index) % multiple
        groups.append(range(index, end))
        index = end
    return groups
