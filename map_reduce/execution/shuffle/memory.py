"""Decides when a task spills to disk, based on the memory usage of its process.

Measuring Python objects individually would be too slow, and their number says little: a list of a
million numbers can take 8 MB or 40 MB. The kernel tracks the usage of the whole process and can be
queried cheaply, so code that accumulates data polls it regularly. Memory-mapped files, such as
large arrays that the functions use, are shared and do not count.

Not all freed memory returns to the operating system, because the gaps between live objects can only
be reused for new objects. User code can also hold a lot of memory itself. A process that is still
over its limit after spilling everything must not spill again every few records. After each spill,
the limit is therefore at least one step (``STEPS_PER_LIMIT``) above the current usage.

The limit is a fraction of the machine's memory, but other programs, such as more nodes or a
browser, can use up the rest. If the machine is low on memory, a process also spills as soon as it
has grown by one step.

Work that does not benefit from more memory requests a lower limit (``limit_growth``).
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Protocol

from map_reduce.system.machine import (
    find_memory_probe,
    is_machine_low_on_memory,
    memory_bytes,
    trim_heap,
)
from map_reduce.util.native import table_memory_bytes

STEPS_PER_LIMIT = 8
"""Divisor that derives the step size from the memory limit.

The step is the minimum amount by which memory usage must grow between two spills. The step is
capped at ``STEP_BYTES_MAX``.
"""

STEP_BYTES_MAX = 256 << 20

WORKER_LIMIT_FRACTION = 0.5
"""Fraction of a worker's memory limit at which spilling starts.

The rest is headroom for the spill itself, for resizing a dict, and for user code.
"""

MACHINE_MEMORY_FRACTION = 0.5
"""Fraction of the machine's memory that all slots together can use before they spill."""

UNPICKLED_SIZE_RATIO = 32
"""Ratio of in-memory size to pickled size for small keys and values."""

CHECKS_PER_MACHINE_CHECK = 16
"""The machine's free memory is checked once per this many checks of the process's memory."""

BYTES_PER_OBJECT = 96
"""Estimated size of an object, for platforms where the process's memory cannot be measured."""


class SpillGauge(Protocol):
    """Decides when in-memory data must be spilled to disk."""

    bound_bytes: int
    """Number of bytes that the process can use before it spills."""

    def limit_growth(self, growth_bytes_max: int) -> None:
        """Cap the limit at ``growth_bytes_max`` above the process's baseline memory usage.

        The baseline includes the imported modules. Call this before the first check.
        """

    def is_over(self) -> bool:
        """Return whether it is time to spill. This measures the process, in up to 0.1 ms."""

    def should_spill_after(self, pickled_bytes: int) -> bool:
        """Record that ``pickled_bytes`` more were buffered, and return whether it is time to spill.

        Unlike :meth:`is_over`, this measures the process only if enough data has accumulated.
        """

    def has_headroom(self) -> bool:
        """Return whether usage is well below the limit again. Call this after freeing data."""

    def record_spill(self) -> None:
        """Record that all spillable data was written to disk and freed."""

    def growth(self) -> float:
        """Return the growth in memory usage since the previous call, as a fraction of the limit.

        This uses the latest measurement, and does not take a new one.
        """


class MemoryGauge:
    """The :class:`SpillGauge` that measures the current process.

    Args:
        bound_bytes: the number of bytes that the process can use before it spills.
        measure: returns the current memory usage in bytes.
        is_short: returns whether the machine is low on memory.
    """

    def __init__(
        self,
        bound_bytes: int,
        measure: Callable[[], int] | None = None,
        is_short: Callable[[], bool] | None = None,
    ) -> None:
        self._measure = measure or choose_memory_probe()
        self._is_machine_low = is_short or is_machine_low_on_memory
        self._checks = 0
        self._unmeasured_bytes = 0
        self._set_bound(bound_bytes)
        # -1 means that the process has not been measured yet.
        self._baseline_bytes = self._latest_bytes = -1
        self._spill_bytes_min = self._spill_bytes = -1

    def _set_bound(self, bound_bytes: int) -> None:
        self.bound_bytes = bound_bytes
        self._step_bytes = min(STEP_BYTES_MAX, max(1, bound_bytes // STEPS_PER_LIMIT))
        self._inverse_bound = 1.0 / max(1, bound_bytes)

    def limit_growth(self, growth_bytes_max: int) -> None:
        self._set_bound(
            min(self.bound_bytes, _get_baseline_memory(self._measure) + growth_bytes_max)
        )

    def is_over(self) -> bool:
        self._latest_bytes = used_bytes = self._measure()
        self._unmeasured_bytes = 0
        if self._baseline_bytes < 0:
            self._reset_baseline(used_bytes)
        if used_bytes > self._spill_bytes:
            return True
        self._checks += 1
        if self._checks % CHECKS_PER_MACHINE_CHECK:
            return False
        return used_bytes > self._spill_bytes_min and self._is_machine_low()

    def should_spill_after(self, pickled_bytes: int) -> bool:
        self._unmeasured_bytes += pickled_bytes
        return (
            self._unmeasured_bytes * UNPICKLED_SIZE_RATIO > self._step_bytes // 4 and self.is_over()
        )

    def has_headroom(self) -> bool:
        trim_heap()
        self._baseline_bytes = self._latest_bytes = self._measure()
        return self._baseline_bytes <= self._spill_bytes - self._step_bytes

    def record_spill(self) -> None:
        trim_heap()
        self._reset_baseline(self._measure())

    def _reset_baseline(self, used_bytes: int) -> None:
        self._baseline_bytes = self._latest_bytes = used_bytes
        self._spill_bytes_min = used_bytes + self._step_bytes
        self._spill_bytes = max(self.bound_bytes, self._spill_bytes_min)

    def growth(self) -> float:
        before = self._baseline_bytes
        self._baseline_bytes = self._latest_bytes
        return (self._baseline_bytes - before) * self._inverse_bound


class BatchSizer:
    """Adapts the batch size between memory checks: the slower memory grows, the larger the batch.

    Args:
        first, most: the initial and the maximum batch size.
    """

    def __init__(self, gauge: SpillGauge, first: int, most: int) -> None:
        self.size = min(first, most)
        self._gauge = gauge
        self._size_max = most
        self._done = 0

    def advance(self, done: int) -> bool:
        """Record ``done`` units of work, and return whether memory is over its limit.

        Memory is measured only after a full batch. ``size`` is then adapted to the observed growth.
        """
        self._done += done
        if self._done < self.size:
            return False
        self._done = 0
        over = self._gauge.is_over()
        growth = self._gauge.growth()
        if growth < 1 / 64:
            self.size = min(2 * self.size, self._size_max)
        elif growth > 1 / 16:
            self.size = max(1, self.size // 4)
        return over


def spill_threshold(memory_mb_max: int, slots: int) -> int:
    """Return the number of bytes of memory that an attempt can use before it spills.

    Args:
        memory_mb_max: the worker's memory limit in MiB, or 0 for no limit.
        slots: the number of workers that share the machine, or the node's part of it.
    """
    slot_bytes = int(get_machine_memory() * MACHINE_MEMORY_FRACTION / max(1, slots))
    if not memory_mb_max:
        return slot_bytes
    return min(slot_bytes, int((memory_mb_max << 20) * WORKER_LIMIT_FRACTION))


@functools.cache
def get_machine_memory() -> int:
    """Return the machine's memory in bytes, or the part of it that this process can use."""
    return memory_bytes()


@functools.cache
def choose_memory_probe() -> Callable[[], int]:
    """Return a function that measures this process's memory usage in bytes."""
    return find_memory_probe() or (
        lambda: sys.getallocatedblocks() * BYTES_PER_OBJECT + table_memory_bytes()
    )


@functools.cache
def _get_baseline_memory(measure: Callable[[], int]) -> int:
    """Return the process's baseline memory usage, which is measured only on the first call.

    Later measurements would include the heap fragmentation from earlier tasks, so a limit derived
    from them would rise with each task.
    """
    trim_heap()
    return measure()
