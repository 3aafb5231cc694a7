"""Decides how a job's map output is divided among reduce tasks.

The number of partitions is fixed before the first map task starts, when the key distribution is
still unknown, so there are many small partitions. Reduce tasks are created once the sizes of all
map outputs are known. Each task gets adjacent partitions, so it reads a single byte range from each
map output. The boundaries are chosen to balance the tasks' sizes, however skewed the keys are.

    partitions   |▁|▁|▃|▁|█████|▁|▁|▂|▂|▁|▁|▁|       measured sizes
    reduce tasks |   0   |  1  |   2   |   3   |      contiguous and balanced

A single large partition cannot be split. It gets its own task, and the other partitions share the
remaining tasks.
"""

from __future__ import annotations

from collections.abc import Sequence

from map_reduce.errors import ProtocolError

PARTITIONS_PER_SLOT = 8


PARTITION_INPUT_BYTES = 16 << 20
"""Target maximum amount of job input per partition."""


STORED_PARTITION_BYTES = 4 << 20
"""Target maximum input per partition for the stored items of a join or sort.

All of these items are passed to the reduce tasks, where they take about ten times as much memory.
"""


PARTITIONS_MAX = 4096


CELLS_MAX = 1 << 24
"""Maximum product of the number of splits and the number of partitions.

The scheduler stores 8 bytes per combination, or 16 with compression.
"""


SPLITS_USUAL_MAX = CELLS_MAX // PARTITIONS_MAX
"""Preferred maximum number of splits. Larger inputs get larger splits instead.

More splits would reduce the number of partitions that ``CELLS_MAX`` allows.
"""


DIVIDED_CELLS_MAX = 2 * CELLS_MAX
"""Limit on the number of map tasks times the number of partitions, after tasks are divided."""


REDUCE_TASKS_PER_SLOT = 2


REDUCE_TASK_BYTES_MIN = 1 << 20
"""Minimum input size that justifies a separate reduce task."""


SHARED_SHUFFLE_BYTES_MAX = 32 << 20
"""Size above which a shuffle gets several reduce tasks, although it was predicted to be small."""


LONG_REDUCE_TASKS_PER_SLOT = 4
"""Maximum number of reduce tasks per slot in a job with enough data for long tasks.

With more tasks, slots are idle for less time while the last tasks finish.
"""


LONG_REDUCE_TASK_BYTES, LONG_BYTES_PER_MAP = 8 << 20, 256 << 10
"""Minimum input sizes for a reduce task to count as long: in total, and per map output.

Every map output that a task reads costs the master time.
"""


REDUCE_TASK_BYTES_MAX = 256 << 20
"""Size above which a reduce task is split if its partitions allow, regardless of the slot count.

This keeps tasks well below their timeout, and limits the work that is lost if one fails.
"""


def split_bytes_for(input_bytes: int, splits: int = SPLITS_USUAL_MAX) -> int:
    """Return the split size that divides an input into the given number of splits."""
    return -(-input_bytes // splits)


def splits_max_for(slots: int) -> int:
    """Return the number of splits above which a shuffle's input splits are merged.

    The limit always allows several splits per slot.
    """
    return max(SPLITS_USUAL_MAX, 4 * slots)


def partitions_for(
    splits: int, slots: int, input_bytes: int, partition_bytes: int = PARTITION_INPUT_BYTES
) -> int:
    """Return the number of partitions for a job. Pass 0 for ``input_bytes`` if it is unknown."""
    if not splits:
        return 1
    wanted = max(PARTITIONS_PER_SLOT * slots, -(-input_bytes // partition_bytes))
    return max(1, min(wanted, PARTITIONS_MAX, CELLS_MAX // splits))


def check_partition_count(splits: int, partitions: int) -> None:
    """Raise ProtocolError if the scheduler would need too much memory for this many partitions."""
    if not (1 <= partitions <= PARTITIONS_MAX and splits * partitions <= max(CELLS_MAX, splits)):
        raise ProtocolError(f"no job has {partitions} partitions for each of {splits} splits")


def reduce_tasks_max(total_bytes: int, slots: int, maps: int = 1, task_bytes_max: int = 0) -> int:
    """Return the maximum useful number of reduce tasks for the output of ``maps`` map tasks."""
    long_bytes = max(LONG_REDUCE_TASK_BYTES, maps * LONG_BYTES_PER_MAP)
    long_tasks = total_bytes // long_bytes // max(1, slots)
    per_slot = max(REDUCE_TASKS_PER_SLOT, min(long_tasks, LONG_REDUCE_TASKS_PER_SLOT))
    wanted = max(per_slot * slots, -(-total_bytes // (task_bytes_max or REDUCE_TASK_BYTES_MAX)))
    worthwhile = -(-total_bytes // REDUCE_TASK_BYTES_MIN)
    if slots < worthwhile < REDUCE_TASKS_PER_SLOT * slots:
        # With slightly more tasks than slots, most slots would be idle during the second wave.
        return slots
    return max(1, min(wanted, worthwhile))


def group_partitions(sizes: Sequence[int], tasks_max: int) -> tuple[tuple[int, int], ...]:
    """Group the partitions into at most ``tasks_max`` half-open ranges.

    The ranges are contiguous, and cover all partitions. The result minimizes the size of the
    largest range that has more than one non-empty partition. It is empty if all sizes are 0.
    """
    if not any(sizes):
        return ()
    # Binary search for the smallest capacity that needs at most tasks_max ranges.
    low, high = 1, sum(sizes)
    while low < high:
        capacity = (low + high) // 2
        if len(_pack_partitions(sizes, capacity)) <= tasks_max:
            high = capacity
        else:
            low = capacity + 1
    return tuple(_pack_partitions(sizes, low))


def _pack_partitions(sizes: Sequence[int], capacity: int) -> list[tuple[int, int]]:
    """Greedily pack partitions into ranges of ``capacity`` bytes. Larger ones get their own."""
    ranges: list[tuple[int, int]] = []
    first = filled = 0
    for index, size in enumerate(sizes):
        if filled and size and filled + size > capacity:
            ranges.append((first, index))
            first = index
            filled = 0
        filled += size
    ranges.append((first, len(sizes)))
    return ranges
