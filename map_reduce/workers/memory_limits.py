"""Enforces the memory limits of worker processes."""

from __future__ import annotations

import contextlib
import os
import resource
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from types import TracebackType
from typing import NamedTuple, Protocol

from map_reduce.util.machine import STATM, MemoryRoom, memory_of

# ------------------------------------------------------------------ the limit of a process


SPARE_BYTES = 8 << 20
"""Reserve above the limit, with which the interpreter itself can report the error."""

CLOSE_SHARE = 0.5
"""If more than this share of the limit is in use, it is checked more often."""

CLOSE_LOOK_S = 0.005


def lower_of(one_mb: int, other_mb: int) -> int:
    """The lower of two limits; 0 means no limit."""
    return min(filter(None, (one_mb, other_mb)), default=0)


class MemoryBound:
    """Limits memory inside the ``with`` block to this many MiB; 0: no limit."""

    def __init__(self, mb_max: int) -> None:
        self._bytes_max = mb_max << 20 if sys.platform.startswith("linux") else 0
        self._lock = threading.Lock()
        self._before: tuple[int, int] | None = None
        self._stop_bytes = 0  # the kernel's limit while too much is in use
        self._is_close = False

    def __enter__(self) -> MemoryBound:
        if self._bytes_max:
            self._before = resource.getrlimit(resource.RLIMIT_DATA)
            self._set(2 * self._bytes_max)
            self.look()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        with self._lock:
            before, self._before = self._before, None
            if before is not None:
                resource.setrlimit(resource.RLIMIT_DATA, before)

    def pause_s(self, usual_s: float) -> float:
        """How long to wait until the next check."""
        return min(usual_s, CLOSE_LOOK_S) if self._is_close else usual_s

    def look(self) -> None:
        """Adjust the kernel's limit. Can be called from any thread."""
        if not self._bytes_max:
            return
        with self._lock:
            if self._before is None:
                return
            try:
                used, reserved = _in_use_and_reserved()
            except (OSError, MemoryError):
                return  # no descriptor or no memory is free: the limit stays as it is
            self._is_close = used > CLOSE_SHARE * self._bytes_max
            if used <= self._bytes_max:
                self._stop_bytes = 0
                self._set(max(0, reserved - used) + 2 * self._bytes_max)
            elif not self._stop_bytes:
                self._stop_bytes = reserved + SPARE_BYTES
                self._set(self._stop_bytes)

    def _set(self, size_bytes: int) -> None:
        assert self._before is not None
        hard = self._before[1]
        wanted = size_bytes if hard == resource.RLIM_INFINITY else min(size_bytes, hard)
        resource.setrlimit(resource.RLIMIT_DATA, (wanted, hard))


def _in_use_and_reserved() -> tuple[int, int]:
    """Private memory in use and reserved, in bytes. Raises OSError."""
    file = os.open(STATM, os.O_RDONLY | os.O_CLOEXEC)
    try:
        _, resident, shared, _, _, data, _ = map(int, os.read(file, 128).split())
    finally:
        os.close(file)
    return (resident - shared) * resource.getpagesize(), data * resource.getpagesize()


# ------------------------------------------------------------------ before a container is full


ALL_FILL_BYTES_PER_S, FEW_FILL_BYTES_PER_S = 16 << 30, 4 << 30
"""Twice as much as workers can fill in a second, on all processors of a large machine and on one or
two. A warden that looked more often than needed would use up its share of a busy processor, and
then have to wait."""

LITTLE_SHARE, LITTLE_BYTES_MAX = 8, 128 << 20
"""This part of the limit is little, and at most this much. While memory is short, each worker that
runs needs so much room."""

HARDLY_SHARE = 2
"""This part of the little is hardly any."""

REACTION_S = 0.01
"""It takes this long until a look has an effect."""

SHORT_S = 1.0
"""Memory counts as short for so long at least."""

FORGET_S = 5.0
"""How late a look was counts half after this time."""

IDLE_BYTES = 32 << 20
"""What a worker uses before its first attempt. Most of it is shared with others."""

LOOK_S_MIN, LOOK_S_MAX = 0.001, 0.5

FREED_WITHIN_S = 1.0
"""The others stay stopped for so long at most, until the memory of an ended worker is free."""

OOM_SCORE_MORE, OOM_SCORE_MAX = 500, 1000
"""Without memory, the kernel ends the process with the highest score. Workers get so much more than
their node, which may have been started with a score of its own."""


class Guarded(Protocol):
    """A worker process that a :class:`Warden` can pause and end, with all that it has started."""

    @property
    def pid(self) -> int:
        """The process number; 0 if it has none now."""

    @property
    def greedy(self) -> tuple[int, ...]:
        """If it was ended because memory was running out: the MiB that it used, and the limit."""

    def end_for_memory(self, used_mb: int, limit_mb: int) -> None:
        """Kill it, and note these two."""

    def signal(self, number: int) -> None:
        """Send a signal, unless it has ended."""


class OneProcessor:
    """Makes workers share a processor with their warden: while it runs, none of them does."""

    def __init__(self) -> None:
        self._usual: set[int] = set()
        self._before: dict[int, set[int]] = {}  # by thread

    def share(self, workers: Collection[int], processes: Collection[int]) -> None:
        """Move this thread there, and these workers with all that they have started. What they
        start later will be there too."""
        self._usual = os.sched_getaffinity(0)
        one = {sorted(self._usual)[os.getpid() % len(self._usual)]}
        os.sched_setaffinity(0, one)
        for thread in _threads_of(workers, processes):
            with contextlib.suppress(OSError):  # it has just ended
                self._before[thread] = os.sched_getaffinity(thread)
                os.sched_setaffinity(thread, one)

    def leave(self, workers: Collection[int], processes: Collection[int]) -> None:
        """Let all of them use the same processors as before."""
        os.sched_setaffinity(0, self._usual)
        for thread in _threads_of(workers, processes):
            with contextlib.suppress(OSError):
                os.sched_setaffinity(thread, self._before.get(thread, self._usual))
        self._before.clear()


def _threads_of(workers: Collection[int], processes: Collection[int]) -> Iterator[int]:
    for pid in {*workers, *processes}:
        with contextlib.suppress(OSError):
            if os.getpgid(pid) in workers:
                yield from map(int, os.listdir(f"/proc/{pid}/task"))


class Warden:
    """Keeps worker processes from using up the memory of their container.

    Args:
        room: tells what is left.
        now_s: monotonic seconds.
        greediest: finds the process to end among some workers and all processes, and what it uses.
        processor: the one that workers share while memory is short.
    """

    def __init__(
        self,
        room: MemoryRoom,
        now_s: Callable[[], float] = time.monotonic,
        greediest: Callable[[Collection[int], Collection[int]], Greediest] | None = None,
        processor: OneProcessor | None = None,
    ) -> None:
        self._room = room
        self._now_s = now_s
        self._greediest = greediest or greediest_of
        self._looked_s = self._late_s = 0.0
        self._left_bytes = 0  # at the last look
        self._stopped: set[int] = set()
        self._stopped_until_s = self._short_until_s = 0.0
        self.is_short = False
        self.wait_s: float | None = 0.0 if room.look() else None
        """How long to wait until the next look; None: there is no limit to watch."""
        self._processor = processor or OneProcessor()

    def look(self, living: Collection[Guarded]) -> None:
        """See how much memory is left, and do what the table above says."""
        by_pid = {worker.pid: worker for worker in living if worker.pid and not worker.greedy}
        if self.wait_s is None or not by_pid or (room := self._room.look()) is None:
            self._left_bytes = 0
            return
        left, now_s = room.left_bytes, self._now_s()
        passed_s = now_s - self._looked_s
        late_s = passed_s - self.wait_s if self._left_bytes else 0.0  # else this is the first look
        self._late_s = max(late_s, self._late_s * 0.5 ** (passed_s / FORGET_S))
        filled_per_s = (self._left_bytes - left) / max(passed_s, LOOK_S_MIN)
        next_bytes = filled_per_s * (max(0.0, late_s) + REACTION_S)
        self._looked_s, self._left_bytes = now_s, left
        little = min(LITTLE_BYTES_MAX, room.limit_bytes // LITTLE_SHARE)
        if left < max(little, FEW_FILL_BYTES_PER_S * (self._late_s + REACTION_S)):
            self._short_until_s = now_s + SHORT_S
        if self.is_short != (now_s < self._short_until_s):
            self.is_short = not self.is_short
            change = self._processor.share if self.is_short else self._processor.leave
            change(by_pid, self._room.processes())
        per_s = FEW_FILL_BYTES_PER_S if self.is_short else ALL_FILL_BYTES_PER_S
        self.wait_s = min(LOOK_S_MAX, max(LOOK_S_MIN, left / per_s))
        is_awaited = any(worker.greedy for worker in living)  # its memory will soon be free
        if is_awaited and now_s < self._stopped_until_s:
            self._stop(by_pid)
            return
        if left < max(little // HARDLY_SHARE, next_bytes):
            found = self._greediest(by_pid, self._room.processes())
            if found.filled_bytes >= little:
                used_mb, limit_mb = found.used_bytes >> 20, room.limit_bytes >> 20
                by_pid.pop(found.pid).end_for_memory(used_mb, limit_mb)
                self._stopped_until_s = now_s + FREED_WITHIN_S
                self._stop(by_pid)
                return
            self.wait_s = LOOK_S_MAX  # others have filled the memory
        self._continue(by_pid)

    def _continue(self, by_pid: Mapping[int, Guarded]) -> None:
        """Let stopped workers go on; while memory is short, one after each look. If all go on at
        once, Linux lets each of them catch up before the warden has its turn: 20 workers have
        delayed the next look by 0.6 s."""
        self._stopped &= by_pid.keys()
        for pid in sorted(self._stopped)[: 1 if self.is_short else None]:
            by_pid[pid].signal(signal.SIGCONT)
            self._stopped.discard(pid)
        if self._stopped:
            self.wait_s = min(self.wait_s or 0.0, REACTION_S)

    def _stop(self, by_pid: Mapping[int, Guarded]) -> None:
        """Stop these workers, also those that have just been started."""
        for pid in by_pid.keys() - self._stopped:
            by_pid[pid].signal(signal.SIGSTOP)
        self._stopped |= by_pid.keys()


def oom_score_of_workers() -> int:
    """The score of the workers that this process starts. Raises OSError if there are none."""
    file = os.open("/proc/self/oom_score_adj", os.O_RDONLY | os.O_CLOEXEC)
    try:
        return min(OOM_SCORE_MAX, int(os.read(file, 16)) + OOM_SCORE_MORE)
    finally:
        os.close(file)


class Greediest(NamedTuple):
    """The worker that uses most memory, and how much, with all that it has started.

    ``filled_bytes``: what all workers use beyond idle ones. All are 0 if a worker of another node
    in the same container uses more.
    """

    pid: int = 0
    used_bytes: int = 0
    filled_bytes: int = 0


def greediest_of(
    workers: Collection[int], processes: Collection[int], idle_bytes: int = IDLE_BYTES
) -> Greediest:
    """Find it by asking the kernel about all ``processes`` of the container."""
    used: Counter[int] = Counter()
    for pid in {*workers, *processes}:
        with contextlib.suppress(OSError):  # it has just ended
            used[os.getpgid(pid)] += memory_of(pid)
    for pid, used_bytes in used.most_common():
        if pid in workers:
            filled_bytes = sum(max(0, used[worker] - idle_bytes) for worker in workers)
            return Greediest(pid, used_bytes, filled_bytes)
        if _is_worker(pid):
            break
    return Greediest()


def _is_worker(pid: int) -> bool:
    try:
        with open(f"/proc/{pid}/oom_score_adj", "rb") as file:
            return int(file.read()) == oom_score_of_workers()
    except OSError:
        return False
