"""Groups small files into shared splits.

Each split costs a task, which means half a millisecond, an entry in the job's ledger, and a map
output that repeats its keys. So if a job has more files than it needs splits, consecutive files are
grouped, with these goals:

- **Not too few.** A job gets as many splits as it would for one large file of the same total size,
  and at least as many as its slots can use, since each of sixteen one-line files may take an hour.
  If there are fewer files than that, each file is its own split.
- **Not too large.** A group is no larger than the largest file that would remain unsplit.
- **Balanced.** Among all groupings with this number of splits, the largest split is minimised.
- **Whole batches.** If each file is one record for ``map_batches``, a split with more files than
  the batch size contains a multiple of it. This gives fewer splits, but at least one per slot.

For a given size limit, filling the splits greedily gives the fewest splits (``_group_greedily``),
and raising the limit never gives more. So binary search finds both the limit that gives enough
splits and the limit that balances them.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate

FILES_PER_SPLIT_MAX = 500
"""Maximum number of files in one split.

A message to a node lists all of them, and with the longest possible paths they fill half of it.
Reading this many files takes 5 to 10 ms, so a task's overhead of 0.5 ms no longer matters.
"""


def group_small_files(
    sizes: Sequence[int],
    run_ends: Sequence[int],
    bytes_max: int,
    splits_min: int,
    multiple: int = 1,
) -> list[range]:
    """Partition the indices of ``sizes`` into consecutive ranges, one for each split.

    Args:
        sizes: the size in bytes of each file, or of each part of a file.
        run_ends: for each file, the end index of the run of files with which it may share a split.
        bytes_max: the maximum size of a split that contains several files.
        splits_min: the minimum number of splits, provided that there are enough files.
        multiple: the number of files that fill a batch.
    """
    if len(sizes) <= splits_min:
        return [range(index, index + 1) for index in range(len(sizes))]
    ends = list(accumulate(sizes, initial=0))

    def negated_count(bound: int) -> int:
        return -len(_group_greedily(ends, run_ends, bound, multiple))

    bounds = range(bytes_max + 1)
    largest = bisect_right(bounds, -splits_min, key=negated_count) - 1
    even = bisect_left(bounds, negated_count(largest), hi=largest, key=negated_count)
    return _group_greedily(ends, run_ends, even, multiple)


def _group_greedily(
    ends: Sequence[int], run_ends: Sequence[int], bytes_max: int, multiple: int
) -> list[range]:
    """Greedily group files into ranges of at most ``bytes_max``. A larger file stays alone."""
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
