"""Kills the largest worker process before the memory of its container runs out.

When a control group reaches its memory limit, the kernel ends one of its processes. In Kubernetes
it ends all of them, and so the node too (``memory.oom.group``). The kernel gives no warning in
time, so the fork server, which runs no user code and has no other threads, watches how much memory
is left. (For workers with interpreters of their own, a thread of the node does.)

On a busy machine a check can come so late that the memory is used up before it. So while memory is
short, all workers run on one processor, and that is the guard's own: as long as the guard has to
wait for it, no worker has it either, and while the guard checks, nobody fills memory. When memory
counts as short depends on how late the last checks were::

    left                                          the guard
    ────────────────────────────────────────────  ──────────────────────────────────────────────────
    enough for several late checks                only checks: the less is left, the sooner again
    less (short)                                  shares its processor with all workers
    hardly any, or not enough for the next check  ends the one that uses most; the others wait until
                                                  its memory is free, and go on one by one

Processes that have no work at present end sooner, while a quarter of the memory is still left; the
node starts them again when it needs them (``workers/pool/idle.py``).

A limit of the kernel (RLIMIT_DATA) would not do. If other workers have taken the memory, a function
would get a MemoryError for no fault of its own. Many functions catch all exceptions of a record,
and the job's result would be wrong.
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

ALL_FILL_BYTES_PER_S, FEW_FILL_BYTES_PER_S = 16 << 30, 4 << 30
"""Twice as much as workers can fill in a second, on all processors of a large machine and on one or
two. A guard that checked more often than needed would use up its share of a busy processor, and
then have to wait."""

LOW_SHARE, LOW_BYTES_MAX = 8, 128 << 20
"""Memory is low if less than one part in ``LOW_SHARE`` of the limit is left, but at most
``LOW_BYTES_MAX``. While memory is short, each running worker needs this much room."""

CRITICAL_SHARE = 2
"""Memory is critical if the low amount, divided by this, is left."""

REACTION_S = 0.01
"""It takes this long until a check has an effect."""

SHORT_S = 1.0
"""Memory counts as short for so long at least."""

FORGET_S = 5.0
"""The delay of a check counts half after this time."""

IDLE_BYTES = 32 << 20
"""What a worker uses before its first attempt. Most of it is shared with others."""

CHECK_S_MIN = 0.001
CHECK_S_MAX = 0.5

FREED_WITHIN_S = 1.0
"""The others stay stopped for so long at most, until the memory of an ended worker is free."""


class GuardedWorker(Protocol):
    """A worker process that a :class:`OomGuard` can pause and end, with all that it has started."""

    @property
    def pid(self) -> int:
        """The process id; 0 if it has none now."""

    @property
    def oom_kill(self) -> tuple[int, ...]:
        """If it was ended because memory was running out: the MiB that it used, and the limit."""

    def kill_for_memory(self, used_mb: int, limit_mb: int) -> None:
        """Kill it, and note these two."""

    def signal(self, number: int) -> None:
        """Send a signal, unless it has ended."""


class ProcessorPinning:
    """Pins workers to the processor of their guard: while the guard runs, none of them does."""

    def __init__(self) -> None:
        self._usual: set[int] = set()
        self._before: dict[int, set[int]] = {}  # by thread

    def pin(self, workers: Collection[int], processes: Collection[int]) -> None:
        """Pin this thread to one processor, and these workers with all that they have started or
        will start."""
        if not hasattr(os, "sched_setaffinity"):  # the guard then only reacts later
            return
        self._usual = os.sched_getaffinity(0)
        shared = {sorted(self._usual)[os.getpid() % len(self._usual)]}
        os.sched_setaffinity(0, shared)
        for thread in _list_threads(workers, processes):
            with contextlib.suppress(OSError):  # it has just ended
                self._before[thread] = os.sched_getaffinity(thread)
                os.sched_setaffinity(thread, shared)

    def unpin(self, workers: Collection[int], processes: Collection[int]) -> None:
        """Let all of them use the same processors as before."""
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
    """Keeps worker processes from using up the memory of their container.

    Args:
        room: measures the free memory.
        now_s: monotonic seconds.
        find_largest: finds the process to end among some workers and all processes, and what it
            uses.
        processor: the one that workers share while memory is short.
    """

    def __init__(
        self,
        room: CgroupMemory,
        now_s: Callable[[], float] = time.monotonic,
        find_largest: Callable[[Collection[int], Collection[int]], LargestWorker] | None = None,
        processor: ProcessorPinning | None = None,
    ) -> None:
        self._room = room
        self._now_s = now_s
        self._find_largest = find_largest or find_largest_worker
        self._checked_s = self._late_s = 0.0
        self._left_bytes = 0  # at the last check
        self._stopped: set[int] = set()
        self._stopped_until_s = self._short_until_s = 0.0
        self.is_short = False
        self.wait_s: float | None = 0.0 if room.look() else None
        """How long to wait until the next check; None: there is no limit to watch."""
        self._processor = processor or ProcessorPinning()

    def check(self, workers: Collection[GuardedWorker]) -> None:
        """Check how much memory is left, and act as the table in the module's docstring says."""
        by_pid = {worker.pid: worker for worker in workers if worker.pid and not worker.oom_kill}
        if self.wait_s is None or not by_pid or (room := self._room.look()) is None:
            self._left_bytes = 0
            return
        left = room.left_bytes
        now_s = self._now_s()
        passed_s = now_s - self._checked_s
        late_s = passed_s - self.wait_s if self._left_bytes else 0.0  # else this is the first check
        self._late_s = max(late_s, self._late_s * 0.5 ** (passed_s / FORGET_S))
        filled_per_s = (self._left_bytes - left) / max(passed_s, CHECK_S_MIN)
        next_bytes = filled_per_s * (max(0.0, late_s) + REACTION_S)
        self._checked_s = now_s
        self._left_bytes = left
        low_bytes = min(LOW_BYTES_MAX, room.limit_bytes // LOW_SHARE)
        if left < max(low_bytes, FEW_FILL_BYTES_PER_S * (self._late_s + REACTION_S)):
            self._short_until_s = now_s + SHORT_S
        if self.is_short != (now_s < self._short_until_s):
            self.is_short = not self.is_short
            change = self._processor.pin if self.is_short else self._processor.unpin
            change(by_pid, self._room.processes())
        per_s = FEW_FILL_BYTES_PER_S if self.is_short else ALL_FILL_BYTES_PER_S
        self.wait_s = min(CHECK_S_MAX, max(CHECK_S_MIN, left / per_s))
        is_awaited = any(worker.oom_kill for worker in workers)  # its memory will soon be free
        if is_awaited and now_s < self._stopped_until_s:
            self._stop(by_pid)
            return
        if left < max(low_bytes // CRITICAL_SHARE, next_bytes):
            largest = self._find_largest(by_pid, self._room.processes())
            if largest.filled_bytes >= low_bytes:
                used_mb = largest.used_bytes >> 20
                limit_mb = room.limit_bytes >> 20
                by_pid.pop(largest.pid).kill_for_memory(used_mb, limit_mb)
                self._stopped_until_s = now_s + FREED_WITHIN_S
                self._stop(by_pid)
                return
            self.wait_s = CHECK_S_MAX  # others have filled the memory
        self._continue(by_pid)

    def _continue(self, by_pid: Mapping[int, GuardedWorker]) -> None:
        """Let stopped workers go on; while memory is short, one after each check. If all go on at
        once, Linux lets each of them catch up before the guard has its turn: 20 workers have
        delayed the next check by 0.6 s."""
        self._stopped &= by_pid.keys()
        for pid in sorted(self._stopped)[: 1 if self.is_short else None]:
            by_pid[pid].signal(signal.SIGCONT)
            self._stopped.discard(pid)
        if self._stopped:
            self.wait_s = min(self.wait_s or 0.0, REACTION_S)

    def _stop(self, by_pid: Mapping[int, GuardedWorker]) -> None:
        """Stop these workers, also those that have just been started."""
        for pid in by_pid.keys() - self._stopped:
            by_pid[pid].signal(signal.SIGSTOP)
        self._stopped |= by_pid.keys()


class LargestWorker(NamedTuple):
    """The worker that uses the most memory, counting that of its child processes.

    ``filled_bytes``: what all workers use beyond idle ones. All are 0 if a worker of another node
    in the same container uses more.
    """

    pid: int = 0
    used_bytes: int = 0
    filled_bytes: int = 0


def find_largest_worker(
    workers: Collection[int], processes: Collection[int], idle_bytes: int = IDLE_BYTES
) -> LargestWorker:
    """Find the worker that uses most memory, by asking the kernel about all ``processes`` of the
    container."""
    used: Counter[int] = Counter()
    for pid in {*workers, *processes}:
        with contextlib.suppress(OSError):  # it has just ended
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
