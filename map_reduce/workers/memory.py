"""Measures the memory of worker processes, keeps it within limits, and protects the node from them.

Measuring Python objects one by one would be too slow: a list of a million numbers can be 8 MB or
40. But the kernel knows the memory of the whole process (``/proc/self/statm``), and reading that is
quick. So code that fills memory reads it regularly. Without such a file, allocated objects are
counted.

Freed memory does not all go back to the system: gaps between remaining objects are only reused for
new ones, and user code can hold much memory itself. A process that is over its limit even after it
has written everything to disk must not write again after every other record. So after each write,
the limit is at least one step (``STEP_SHARE``) above the memory in use then.

The limit is a share of the machine, but other programs can need more than their share: several
nodes, a browser. So if little memory is left on the machine, a process that has grown by a step
writes to disk too.

**A limit that a job sets** is for memory in use. But Linux can only limit the memory that a process
*reserves* (RLIMIT_DATA), and that can be much more: each thread reserves 8 MiB for its stack and
mostly uses a few kB. So the kernel's limit is adjusted several times a second::

    reserved and not used │ in use │ left of the limit │ the same again, for large reservations │
                                                                                    kernel's limit

If more memory is in use than allowed, nothing more can be reserved. Python then raises a
MemoryError at that place. There is no such limit on other systems than Linux.

**A worker ends before the memory of its container runs out** (:class:`Warden`). When a control
group reaches its memory limit, the kernel ends one of its processes. In Kubernetes it ends all of
them, and so the node too (``memory.oom.group``). The kernel gives no warning in time, so the
template, which runs no user code and has no other threads, watches how much memory is left. (For
workers with interpreters of their own, a thread of the node does.)

On a busy machine a look can come so late that the memory is used up before it. So while memory is
short, all workers run on one processor, and that is the warden's own: as long as the warden has to
wait for it, no worker has it either, and while the warden looks, nobody fills memory. How much is
short depends on how late the last looks were::

    left                                          the warden
    ────────────────────────────────────────────  ──────────────────────────────────────────────────
    enough for several late looks                 only looks: the less is left, the sooner again
    less (short)                                  shares its processor with all workers
    hardly any, or not enough for the next look   ends the one that uses most; the others wait until
                                                  its memory is free, and go on one by one

Processes that have no work at present end sooner, while a quarter of the memory is still left; the
node starts them again when it needs them (``workers/reserve.py``).

A limit of the kernel (RLIMIT_DATA) would not do. If other workers have taken the memory, a function
would get a MemoryError for no fault of its own. Many functions catch all exceptions of a record,
and the job's result would be wrong.
"""

from __future__ import annotations

import contextlib
import functools
import os
import resource
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from types import TracebackType
from typing import Protocol

from map_reduce.tuples import NamedTuple
from map_reduce.util.machine import (
    STATM,
    MemoryRoom,
    machine_is_short,
    memory_bytes,
    memory_of,
    pages_of,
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

LOOKS_PER_LOOK_AT_MACHINE = 16

BYTES_PER_OBJECT = 96
"""A guess at the size of an object, if the process cannot be measured."""


class Gauge(Protocol):
    """Tells when data in memory must be written to disk."""

    bound_bytes: int
    """How much memory the process can use before it spills."""

    def is_over(self) -> bool:
        """Whether it is time to write. Reads the process's memory, which takes up to 0.1 ms."""

    def is_filled(self, pickled_bytes: int) -> bool:
        """The same after ``pickled_bytes`` more were stored. Measures only if that matters."""

    def is_eased(self) -> bool:
        """Whether there is room again after some data was freed."""

    def relieved(self) -> None:
        """Note that everything possible was written to disk and freed."""

    def grown(self) -> float:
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
        self._measure = measure or measure_of_process()
        self._is_short = is_short or machine_is_short
        self._looks = 0
        self._held_bytes = 0
        self._step = min(STEP_BYTES_MAX, max(1, bound_bytes // STEP_SHARE))
        self.bound_bytes = bound_bytes
        self._taken = self._seen = self._least = self._bound = -1  # not measured yet
        self._share = 1.0 / max(1, bound_bytes)

    def is_over(self) -> bool:
        self._seen = taken = self._measure()
        self._held_bytes = 0
        if self._taken < 0:
            self._begin_at(taken)
        if taken > self._bound:
            return True
        self._looks += 1
        if self._looks % LOOKS_PER_LOOK_AT_MACHINE:
            return False
        return taken > self._least and self._is_short()

    def is_filled(self, pickled_bytes: int) -> bool:
        self._held_bytes += pickled_bytes
        return self._held_bytes * GROWTH_IN_MEMORY > self._step // 4 and self.is_over()

    def is_eased(self) -> bool:
        give_back()
        self._taken = self._seen = self._measure()
        return self._taken <= self._bound - self._step

    def relieved(self) -> None:
        give_back()
        self._begin_at(self._measure())

    def _begin_at(self, taken: int) -> None:
        self._taken = self._seen = taken
        self._least = taken + self._step
        self._bound = max(self.bound_bytes, self._least)

    def grown(self) -> float:
        before, self._taken = self._taken, self._seen
        return (self._taken - before) * self._share


class Unbounded:
    """A gauge that never asks for a write to disk."""

    bound_bytes = sys.maxsize

    def is_over(self) -> bool:
        return False

    def is_filled(self, pickled_bytes: int) -> bool:
        return False

    def is_eased(self) -> bool:
        return True

    def relieved(self) -> None:
        pass

    def grown(self) -> float:
        return 0.0


class Pace:
    """Chooses how much to do between two looks at memory: more if it hardly grows.

    Args:
        first, most: how much to do until the first look, and at most between two looks.
    """

    def __init__(self, gauge: Gauge, first: int, most: int) -> None:
        self.now = min(first, most)
        self._gauge = gauge
        self._most = most
        self._done = 0

    def look(self, done: int) -> bool:
        """Note the work done, and return whether memory is over its limit. Measures only if it is
        time, and adapts ``now`` to the growth."""
        self._done += done
        if self._done < self.now:
            return False
        self._done = 0
        over = self._gauge.is_over()
        grown = self._gauge.grown()
        if grown < 1 / 64:
            self.now = min(2 * self.now, self._most)
        elif grown > 1 / 16:
            self.now = max(1, self.now // 4)
        return over


def bound_of(memory_mb_max: int, slots: int) -> int:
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
def measure_of_process() -> Callable[[], int]:
    """A function that returns how many bytes of memory this process uses."""
    if not os.path.exists(STATM):
        return lambda: sys.getallocatedblocks() * BYTES_PER_OBJECT + bytes_of_tables()
    page = os.sysconf("SC_PAGE_SIZE")
    return lambda: pages_of() * page


@functools.cache
def _trim() -> Callable[[int], int] | None:
    """The function ``malloc_trim`` of glibc, or None."""
    import ctypes  # late: few attempts need it

    try:
        return ctypes.CDLL(None).malloc_trim
    except (OSError, AttributeError):
        return None


def give_back() -> None:
    """Return freed memory to the system, also from the middle of the heap."""
    trim = _trim()
    if trim is not None:
        trim(0)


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
