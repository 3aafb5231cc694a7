"""Decides how a job's map output is divided among reduce tasks.

The number of partitions is fixed before the first map task starts, when the distribution of the
keys is unknown. So there are many small partitions. Reduce tasks are cut when all map output is
measured. Each gets neighbouring partitions, so its share of a map output is one range of bytes. The
cuts are placed so that the tasks are about equally large, however skewed the keys are.

    partitions   |▁|▁|▃|▁|█████|▁|▁|▂|▂|▁|▁|▁|       bytes measured
    reduce tasks |   0   |  1  |   2   |   3   |      contiguous, evened out

A single large partition cannot be cut: it gets its own task, and the others share the remaining
tasks.
"""

from __future__ import annotations

from collections.abc import Sequence

from map_reduce.errors import ProtocolError

PARTITIONS_PER_SLOT = 8


PARTITION_INPUT_BYTES = 16 << 20
"""At least one partition for this much input."""


STORED_PARTITION_BYTES = 4 << 20
"""The same for the stored items of a join or a sort. All of them reach the reduce tasks, where they
take about ten times as much memory."""


PARTITIONS_MAX = 4096


CELLS_MAX = 1 << 24
"""The limit of splits x partitions. The scheduler keeps 8 bytes for each; 16 with compression."""


SPLITS_USUAL_MAX = CELLS_MAX // PARTITIONS_MAX
"""More splits would leave room for fewer partitions, so large inputs get larger splits instead."""


DIVIDED_CELLS_MAX = 2 * CELLS_MAX
"""The same limit if splits with slow input records were divided into several tasks."""


REDUCE_TASKS_PER_SLOT = 2


REDUCE_TASK_BYTES_MIN = 1 << 20
"""Smaller tasks are not worthwhile."""


LONG_REDUCE_TASKS_PER_SLOT = 4
"""More tasks, if each is still long: then slots wait less for the last ones."""


LONG_REDUCE_TASK_BYTES, LONG_BYTES_PER_MAP = 8 << 20, 256 << 10
"""A long task's size in all, and from each map output: each of these costs the master time."""


REDUCE_TASK_BYTES_MAX = 256 << 20
"""Larger tasks are cut further if the partitions allow it, whatever the number of slots. So tasks
end long before their time limit, and little is lost with each."""


def split_bytes_for(input_bytes: int, splits: int = SPLITS_USUAL_MAX) -> int:
    """The size of splits at which an input has this many."""
    return -(-input_bytes // splits)


def splits_max_for(slots: int) -> int:
    """The number of splits beyond which those of a shuffle are joined: a few for each slot stay."""
    return max(SPLITS_USUAL_MAX, 4 * slots)


def partitions_for(
    splits: int, slots: int, input_bytes: int, partition_bytes: int = PARTITION_INPUT_BYTES
) -> int:
    """The number of partitions of a job.

    ``input_bytes`` is 0 if unknown.
    """
    if not splits:
        return 1
    wanted = max(PARTITIONS_PER_SLOT * slots, -(-input_bytes // partition_bytes))
    return max(1, min(wanted, PARTITIONS_MAX, CELLS_MAX // splits))


def check_partition_count(splits: int, partitions: int) -> None:
    """Raise ProtocolError if the scheduler would need too much memory for this many partitions."""
    if not (1 <= partitions <= PARTITIONS_MAX and splits * partitions <= max(CELLS_MAX, splits)):
        raise ProtocolError(f"no job has {partitions} partitions for each of {splits} splits")


def reduce_tasks_max(total_bytes: int, slots: int, maps: int = 1) -> int:
    """The largest useful number of reduce tasks for this many bytes from ``maps`` map tasks."""
    long_bytes = max(LONG_REDUCE_TASK_BYTES, maps * LONG_BYTES_PER_MAP)
    long_tasks = total_bytes // long_bytes // max(1, slots)
    per_slot = max(REDUCE_TASKS_PER_SLOT, min(long_tasks, LONG_REDUCE_TASKS_PER_SLOT))
    wanted = max(per_slot * slots, -(-total_bytes // REDUCE_TASK_BYTES_MAX))
    worthwhile = -(-total_bytes // REDUCE_TASK_BYTES_MIN)
    if slots < worthwhile < REDUCE_TASKS_PER_SLOT * slots:
        return slots  # with a few more, most slots would wait for the last ones
    return max(1, min(wanted, worthwhile))


def group_partitions(sizes: Sequence[int], tasks_max: int) -> tuple[tuple[int, int], ...]:
    """Cut partitions 0 … len(sizes) - 1 into at most ``tasks_max`` ranges (first, last + 1).

    The ranges follow one another and leave nothing out. Of the ranges with more than one non-empty
    partition, the largest is as small as possible. There are no ranges if all sizes are 0.
    """
    if not any(sizes):
        return ()
    low, high = 1, sum(sizes)
    while low < high:
        capacity = (low + high) // 2
        if len(_fill(sizes, capacity)) <= tasks_max:
            high = capacity
        else:
            low = capacity + 1
    return tuple(_fill(sizes, low))


def _fill(sizes: Sequence[int], capacity: int) -> list[tuple[int, int]]:
    """The fewest ranges that have at most ``capacity`` bytes or one non-empty partition each."""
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
