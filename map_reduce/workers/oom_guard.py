"""Kills the largest worker process before its container runs out of memory.

When a cgroup reaches its memory limit, the kernel kills one of its processes. In Kubernetes it
kills all of them, including the node (``memory.oom.group``). The kernel gives no timely warning, so
the fork server polls the free memory. It runs no user code and has no other threads. For workers
with their own interpreters, a thread in the node does the polling.

On a busy machine, a check can be delayed so long that memory runs out first. While memory is short,
the guard therefore pins itself and all workers to a single processor. If other programs keep the
guard from running, they also keep the workers from running, and no worker can allocate memory
during a check. The threshold for "short" depends on how late the recent checks were::

    free memory                         action
    ──────────────────────────────────  ────────────────────────────────────────────────────────────
    enough for several late checks      keep polling, more often as free memory shrinks
    less than that ("short")            pin the guard and all workers to one processor
    almost none, or too little to last  kill the largest worker; pause the others until its memory
    until the next check                is freed, and then resume them one at a time

Idle workers are terminated earlier, while a quarter of the memory is still free. The node starts
new workers when it needs them (``workers/pool/idle.py``).

A kernel limit (RLIMIT_DATA) would not work. If other workers used up the memory, an innocent
function would get a MemoryError. Many functions catch all exceptions for each record, so the job
would return a wrong result.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import NamedTuple, Protocol

from map_reduce.system.machine import CgroupMemory, oom_score_of_workers, read_process_memory

ALL_CPUS_ALLOCATION_BYTES_PER_S = 16 << 30
"""Assumed allocation rate of workers that can use all processors.

This is twice the rate that they can reach on a large machine.

A higher estimate would cause needless checks. These would use up the guard's time slice on a busy
processor, and so delay the following checks.
"""

PINNED_ALLOCATION_BYTES_PER_S = 4 << 30
"""Assumed allocation rate of pinned workers: twice the rate on one or two processors."""

LOW_MEMORY_DIVISOR = 8
"""Divisor of the memory limit that gives the low-memory threshold, up to ``LOW_BYTES_MAX``."""

LOW_BYTES_MAX = 128 << 20
"""Upper bound for the low-memory threshold."""

CRITICAL_MEMORY_DIVISOR = 2
"""Divisor of the low-memory threshold that gives the critical-memory threshold."""

REACTION_S = 0.01
"""Assumed delay between a memory check and the effect of its action."""

SHORT_S = 1.0
"""Minimum time for which memory is treated as short after a shortage was detected."""

LATENESS_HALF_LIFE_S = 5.0
"""Half-life of the guard's estimate of how late its checks run."""

IDLE_BYTES = 32 << 20
"""Memory usage of a worker before its first attempt. Most of it is shared with other workers."""

CHECK_S_MIN = 0.001
CHECK_S_MAX = 0.5

FREED_WITHIN_S = 1.0
"""Maximum time for which workers stay paused while a killed worker's memory is being freed."""


class GuardedWorker(Protocol):
    """A worker that an :class:`OomGuard` can pause or kill, together with its child processes."""

    @property
    def pid(self) -> int:
        """The process id, or 0 if the process is not running."""

    @property
    def oom_kill(self) -> tuple[int, ...]:
        """The worker's memory usage and the limit in MiB if the guard killed it, or else ``()``."""

    def kill_for_memory(self, used_mb: int, limit_mb: int) -> None:
        """Kill the worker, and record its memory usage and the limit in ``oom_kill``."""

    def signal(self, number: int) -> None:
        """Send a signal to the worker's process group, unless the worker has exited."""


class ProcessorPinning:
    """Pins workers to the guard's processor, so that no worker can run while the guard does."""

    def __init__(self) -> None:
        self._usual: set[int] = set()
        self._before: dict[int, set[int]] = {}  # thread id -> original CPU affinity

    def pin(self, workers: Collection[int], processes: Collection[int]) -> None:
        """Pin this thread, the workers, and their current and future children to one processor."""
        # Without CPU affinity the guard still works, but it reacts more slowly.
        if not hasattr(os, "sched_setaffinity"):
            return
        self._usual = os.sched_getaffinity(0)
        shared = {sorted(self._usual)[os.getpid() % len(self._usual)]}
        os.sched_setaffinity(0, shared)
        for thread in _list_threads(workers, processes):
            # The thread may have just exited.
            with contextlib.suppress(OSError):
                self._before[thread] = os.sched_getaffinity(thread)
                os.sched_setaffinity(thread, shared)

    def unpin(self, workers: Collection[int], processes: Collection[int]) -> None:
        """Restore the original CPU affinity of this thread, the workers and their children."""
        if not self._usual:
            return
        os.sched_setaffinity(0, self._usual)
        for thread in _list_threads(workers, processes):
            with contextlib.suppress(OSError):
                os.sched_setaffinity(thread, self._before.get(thread, self._usual))
        self._before.clear()


def _list_threads(workers: Collection[int], processes: Collection[int]) -> Iterator[int]:
    for pid in {*workers, *processes}:
        with contextlib.suppress(OSError):
            if os.getpgid(pid) in workers:
                yield from map(int, os.listdir(f"/proc/{pid}/task"))


class OomGuard:
    """Prevents worker processes from exhausting their container's memory.

    Args:
        room: measures the free memory.
        now_s: a monotonic clock, in seconds.
        find_largest: takes the pids of the workers and of all processes, and returns the worker to
            kill with its memory usage.
        processor: pins the workers to one processor while memory is short.
    """

    def __init__(
        self,
        room: CgroupMemory,
        now_s: Callable[[], float] = time.monotonic,
        find_largest: Callable[[Collection[int], Collection[int]], LargestWorker] | None = None,
        processor: ProcessorPinning | None = None,
    ) -> None:
        self._memory = room
        self._now_s = now_s
        self._find_largest = find_largest or find_largest_worker
        self._checked_s = self._late_s = 0.0
        self._left_bytes = 0  # free memory at the previous check
        self._stopped: set[int] = set()
        self._stopped_until_s = self._short_until_s = 0.0
        self.is_short = False
        self.wait_s: float | None = 0.0 if room.measure_headroom() else None
        """Time to wait before the next check, or None if there is no memory limit to monitor."""
        self._processor = processor or ProcessorPinning()

    def check(self, workers: Collection[GuardedWorker]) -> None:
        """Measure the free memory, and pin, pause or kill workers (see the module docstring)."""
        by_pid = {worker.pid: worker for worker in workers if worker.pid and not worker.oom_kill}
        if self.wait_s is None or not by_pid or (room := self._memory.measure_headroom()) is None:
            self._left_bytes = 0
            return
        left = room.left_bytes
        now_s = self._now_s()
        passed_s = now_s - self._checked_s
        # The first check has no predecessor, so it cannot be late.
        late_s = passed_s - self.wait_s if self._left_bytes else 0.0
        self._late_s = max(late_s, self._late_s * 0.5 ** (passed_s / LATENESS_HALF_LIFE_S))
        filled_per_s = (self._left_bytes - left) / max(passed_s, CHECK_S_MIN)
        next_bytes = filled_per_s * (max(0.0, late_s) + REACTION_S)
        self._checked_s = now_s
        self._left_bytes = left
        low_bytes = min(LOW_BYTES_MAX, room.limit_bytes // LOW_MEMORY_DIVISOR)
        if left < max(low_bytes, PINNED_ALLOCATION_BYTES_PER_S * (self._late_s + REACTION_S)):
            self._short_until_s = now_s + SHORT_S
        if self.is_short != (now_s < self._short_until_s):
            self.is_short = not self.is_short
            change = self._processor.pin if self.is_short else self._processor.unpin
            change(by_pid, self._memory.processes())
        per_s = PINNED_ALLOCATION_BYTES_PER_S if self.is_short else ALL_CPUS_ALLOCATION_BYTES_PER_S
        self.wait_s = min(CHECK_S_MAX, max(CHECK_S_MIN, left / per_s))
        # If a worker was just killed, keep the others paused until its memory is freed.
        is_awaited = any(worker.oom_kill for worker in workers)
        if is_awaited and now_s < self._stopped_until_s:
            self._stop(by_pid)
            return
        if left < max(low_bytes // CRITICAL_MEMORY_DIVISOR, next_bytes):
            largest = self._find_largest(by_pid, self._memory.processes())
            if largest.filled_bytes >= low_bytes:
                used_mb = largest.used_bytes >> 20
                limit_mb = room.limit_bytes >> 20
                by_pid.pop(largest.pid).kill_for_memory(used_mb, limit_mb)
                self._stopped_until_s = now_s + FREED_WITHIN_S
                self._stop(by_pid)
                return
            # The workers are not what filled the memory, so killing one would not help.
            self.wait_s = CHECK_S_MAX
        self._resume_paused_workers(by_pid)

    def _resume_paused_workers(self, by_pid: Mapping[int, GuardedWorker]) -> None:
        """Resume paused workers. While memory is short, resume only one per check.

        If all of them resume together, Linux lets each one catch up before it schedules the guard
        again. With 20 workers, this delayed the next check by 0.6 s.
        """
        self._stopped &= by_pid.keys()
        for pid in sorted(self._stopped)[: 1 if self.is_short else None]:
            by_pid[pid].signal(signal.SIGCONT)
            self._stopped.discard(pid)
        if self._stopped:
            self.wait_s = min(self.wait_s or 0.0, REACTION_S)

    def _stop(self, by_pid: Mapping[int, GuardedWorker]) -> None:
        """Pause all given workers, including any that have started since the last check."""
        for pid in by_pid.keys() - self._stopped:
            by_pid[pid].signal(signal.SIGSTOP)
        self._stopped |= by_pid.keys()


class LargestWorker(NamedTuple):
    """The worker with the highest memory usage, including the usage of its child processes.

    ``filled_bytes`` is the total usage of all workers beyond their idle size. All fields are 0 if
    another node's worker in the same container uses more memory.
    """

    pid: int = 0
    used_bytes: int = 0
    filled_bytes: int = 0


def find_largest_worker(
    workers: Collection[int], processes: Collection[int], idle_bytes: int = IDLE_BYTES
) -> LargestWorker:
    """Find the worker that uses the most memory. ``processes`` are all pids in the container."""
    used: Counter[int] = Counter()
    for pid in {*workers, *processes}:
        # The process may have just exited.
        with contextlib.suppress(OSError):
            used[os.getpgid(pid)] += read_process_memory(pid)
    for pid, used_bytes in used.most_common():
        if pid in workers:
            filled_bytes = sum(max(0, used[worker] - idle_bytes) for worker in workers)
            return LargestWorker(pid, used_bytes, filled_bytes)
        if _is_worker(pid):
            break
    return LargestWorker()


def _is_worker(pid: int) -> bool:
    try:
        with open(f"/proc/{pid}/oom_score_adj", "rb") as file:
            return int(file.read()) == oom_score_of_workers()
    except OSError:
        return False
