"""Decides when a task spills to disk, by the memory of its process.

Measuring Python objects one by one would be too slow: a list of a million numbers can be 8 MB or
40. But the kernel knows the memory of the whole process, and asking for that is
quick. So code that fills memory reads it regularly. Mapped files, such as the large arrays of the
functions, are shared and do not count.

Freed memory does not all go back to the system: gaps between remaining objects are only reused for
new ones, and user code can hold much memory itself. A process that is over its limit even after it
has written everything to disk must not write again after every other record. So after each write,
the limit is at least one step (``STEP_SHARE``) above the memory in use then.

The limit is a share of the machine, but other programs can need more than their share: several
nodes, a browser. So if little memory is left on the machine, a process that has grown by a step
writes to disk too.

Work that gains nothing from more memory asks for a lower limit (``limit_growth``).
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
from map_reduce.util.native import bytes_of_tables

STEP_SHARE = 8
"""The least growth between two writes to disk, as a part of the limit, up to ``STEP_BYTES_MAX``."""

STEP_BYTES_MAX = 256 << 20

SHARE_OF_BOUND = 0.5
"""Spilling begins at this share of a worker process's memory limit. The rest is for the writing
itself, for a dict that grows, and for user code."""

SHARE_OF_MACHINE = 0.5
"""The share of the machine's memory that all slots together can use before they spill."""

GROWTH_IN_MEMORY = 32
"""Small keys and values need this many times more room in memory than pickled."""

CHECKS_PER_MACHINE_CHECK = 16
"""After this many checks of the process, the free memory of the machine is checked too."""

BYTES_PER_OBJECT = 96
"""A guess at the size of an object, if the process cannot be measured."""


class SpillGauge(Protocol):
    """Decides when data in memory must be written to disk."""

    bound_bytes: int
    """How much memory the process can use before it spills."""

    def limit_growth(self, growth_bytes_max: int) -> None:
        """Lower the limit to this much more than the process needs by itself, with its modules.
        Call it before the first check."""

    def is_over(self) -> bool:
        """Whether it is time to write. Reads the process's memory, which takes up to 0.1 ms."""

    def is_over_after(self, pickled_bytes: int) -> bool:
        """Like :meth:`is_over`, after storing ``pickled_bytes`` more. Measures only if needed."""

    def has_room_again(self) -> bool:
        """Whether there is room again after some data was freed."""

    def note_spilled(self) -> None:
        """Note that everything possible was written to disk and freed."""

    def growth(self) -> float:
        """How much the process grew from the measurement at the last such call to the latest one,
        as a share of the limit."""


class MemoryGauge:
    """The gauge of this process.

    Args:
        bound_bytes: how much memory it can use before it spills.
        measure: returns the bytes in use now.
        is_short: returns whether little memory is left on the machine.
    """

    def __init__(
        self,
        bound_bytes: int,
        measure: Callable[[], int] | None = None,
        is_short: Callable[[], bool] | None = None,
    ) -> None:
        self._measure = measure or choose_memory_probe()
        self._is_short = is_short or is_machine_low_on_memory
        self._checks = 0
        self._unmeasured_bytes = 0
        self._set_bound(bound_bytes)
        self._baseline_bytes = self._latest_bytes = self._spill_bytes_min = (
            self._spill_bytes
        ) = -1  # not measured yet

    def _set_bound(self, bound_bytes: int) -> None:
        self.bound_bytes = bound_bytes
        self._step_bytes = min(STEP_BYTES_MAX, max(1, bound_bytes // STEP_SHARE))
        self._share = 1.0 / max(1, bound_bytes)

    def limit_growth(self, growth_bytes_max: int) -> None:
        self._set_bound(min(self.bound_bytes, _measure_once(self._measure) + growth_bytes_max))

    def is_over(self) -> bool:
        self._latest_bytes = used_bytes = self._measure()
        self._unmeasured_bytes = 0
        if self._baseline_bytes < 0:
            self._begin_at(used_bytes)
        if used_bytes > self._spill_bytes:
            return True
        self._checks += 1
        if self._checks % CHECKS_PER_MACHINE_CHECK:
            return False
        return used_bytes > self._spill_bytes_min and self._is_short()

    def is_over_after(self, pickled_bytes: int) -> bool:
        self._unmeasured_bytes += pickled_bytes
        return self._unmeasured_bytes * GROWTH_IN_MEMORY > self._step_bytes // 4 and self.is_over()

    def has_room_again(self) -> bool:
        trim_heap()
        self._baseline_bytes = self._latest_bytes = self._measure()
        return self._baseline_bytes <= self._spill_bytes - self._step_bytes

    def note_spilled(self) -> None:
        trim_heap()
        self._begin_at(self._measure())

    def _begin_at(self, used_bytes: int) -> None:
        self._baseline_bytes = self._latest_bytes = used_bytes
        self._spill_bytes_min = used_bytes + self._step_bytes
        self._spill_bytes = max(self.bound_bytes, self._spill_bytes_min)

    def growth(self) -> float:
        before = self._baseline_bytes
        self._baseline_bytes = self._latest_bytes
        return (self._baseline_bytes - before) * self._share


class BatchSizer:
    """Chooses how much to do between two checks of memory: more if it hardly grows.

    Args:
        first, most: how much to do until the first check, and at most between two checks.
    """

    def __init__(self, gauge: SpillGauge, first: int, most: int) -> None:
        self.size = min(first, most)
        self._gauge = gauge
        self._most = most
        self._done = 0

    def advance(self, done: int) -> bool:
        """Note the work done, and return whether memory is over its limit. Measures only if it is
        time, and adapts ``size`` to the growth."""
        self._done += done
        if self._done < self.size:
            return False
        self._done = 0
        over = self._gauge.is_over()
        growth = self._gauge.growth()
        if growth < 1 / 64:
            self.size = min(2 * self.size, self._most)
        elif growth > 1 / 16:
            self.size = max(1, self.size // 4)
        return over


def spill_threshold(memory_mb_max: int, slots: int) -> int:
    """How many bytes of memory an attempt can use before it spills.

    Args:
        memory_mb_max: the worker process's limit in MiB; 0: no limit.
        slots: how many worker processes share the machine, or the node's part of it.
    """
    share = int(memory_of_machine() * SHARE_OF_MACHINE / max(1, slots))
    return min(share, int((memory_mb_max << 20) * SHARE_OF_BOUND)) if memory_mb_max else share


@functools.cache
def memory_of_machine() -> int:
    """The machine's memory in bytes, or the part that this process can use."""
    return memory_bytes()


@functools.cache
def choose_memory_probe() -> Callable[[], int]:
    """A function that returns how many bytes of memory this process uses."""
    return find_memory_probe() or (
        lambda: sys.getallocatedblocks() * BYTES_PER_OBJECT + bytes_of_tables()
    )


@functools.cache
def _measure_once(measure: Callable[[], int]) -> int:
    """The memory in use at the first call. Later it would include the gaps that tasks have left,
    and a limit that follows from it would rise with each task."""
    trim_heap()
    return measure()
