"""Keeps the worker processes that have no attempt at present.

A process belongs to one thread at a time: that of its slot, or while it is idle, that of this module. It is handed over with the pool's lock held.

A worker process belongs to one job. So changes that a job's functions make in their process (a
class attribute, an imported module, the decimal context, a signal handler) reach no other job, and
need not be undone. There are three kinds of idle processes::

    spare      forked in advance and ready, for new jobs
    of a job   has loaded a job's functions, and gets its next attempts
    retiring   will be ended: its job is over, or it must not be used again

A slot takes a process when it gets an attempt of another job, and returns it when it has no more
attempts of that job. A thread of this module starts and ends processes, so no slot waits for that.
Only if memory is nearly used up, a slot ends processes that have no work before it starts another.
"""

from __future__ import annotations

import functools
import math
import resource
import threading
import time

from map_reduce.util.lazy import Log
from map_reduce.util.machine import MemoryRoom, is_crowded
from map_reduce.workers.pool.handle import Child
from map_reduce.workers.pool.spawner import Births
from map_reduce.workers.protocol import JobKey

log = Log(__name__)

OF_JOBS_MAX = 8
"""For each slot, how many processes can wait for more attempts of their jobs. The one that has
waited longest is ended first."""

OF_JOBS_SMALL_NODE_MAX = 96
"""A node with few slots keeps up to this many, so that dozens of long jobs can take turns."""

DESCRIPTORS_PER_IDLE_PROCESS = 20
"""A process needs five of its node's descriptors, and idle ones can use a quarter of them."""

CROWDED_LOOK_S = 0.2
"""How often to check, while processes wait for attempts of their jobs, whether there is enough
memory left for them."""

IDLE_S_MAX = 60.0
"""How long a process waits for its job. The job may be over without this node knowing it."""

REST_S = 0.05
"""After a clean process was taken, the next one is started this much later. So the job has the
processors for itself, and a short script is over by then."""

SOON_S = 1.0
"""If two are taken within this time, more jobs will probably follow: the next starts at once. But
not while several slots are at work and none is free: it would only slow them down."""

BREATH_S = 0.005
"""After a slot has returned a process, the next one is started this much later. The client has its
answer by then, and a script may be over. If several slots were at work and none was free, the pause
is ``REST_S``: their job probably has more for them."""


def idle_processes_max(slots: int) -> int:
    """How many processes can wait for more attempts of their jobs."""
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    affordable = descriptors // DESCRIPTORS_PER_IDLE_PROCESS
    return max(OF_JOBS_MAX * slots, min(OF_JOBS_SMALL_NODE_MAX, affordable))


class Reserve:
    """The worker processes without an attempt. Call methods with the pool's lock held, unless they say otherwise.

    Args:
        lock: the pool's lock.
        slots: how many processes can run attempts at the same time.
        clean: how many processes to have ready from the start. Later there are as many as were in
            use at the same time.
    """

    def __init__(self, births: Births, lock: threading.Lock, *, slots: int, clean: int) -> None:
        self._births = births
        self._changed = threading.Condition(lock)
        self._arrived = threading.Condition(lock)  # a clean one has come, or will not come
        self._slots = slots
        self._of_jobs_max = idle_processes_max(slots)
        self._clean: list[Child] = []
        self._of_jobs: list[Child] = []  # sorted: the longest wait first
        self._leaving: list[Child] = []
        self._in_use: set[Child] = set()
        self._clean_wanted = clean
        self._coming = 0  # clean ones that the thread is about to start
        self._refill_s = 0.0  # when to start clean ones if some are missing
        self._taken_s = -math.inf  # when the last clean one was taken
        self._closing = False
        self._thread = threading.Thread(target=self._run, name="map-reduce-reserve", daemon=True)
        self._thread.start()

    def take(self, job: JobKey) -> Child | None:
        """Take a process for an attempt of this job: one of the job's own, else a clean one, else
        None. A clean one may still be starting, or have failed to start."""
        child = self._take_own(job)
        if child is None and not self._births.has_packages(job.imports):
            child = self._take_clean(job)
        if child is not None:
            self._hand_out(child, job)
        return child

    def start(self, job: JobKey) -> Child:
        """Start a process for an attempt of this job, or take one that is being started: another
        would have to wait for it. Call without the lock.

        Raises:
            OSError: the process cannot be started.
        """
        with self._arrived:
            self._arrived.wait_for(lambda: self._clean or not self._coming)
            if (child := self.take(job)) is not None:
                return child
        self._make_room()
        child = Child(self._births, job.imports)
        with self._changed:
            self._hand_out(child, job)
        return child

    def give_back(self, child: Child) -> None:
        """Take a process back that has no attempt at present. Its job may have more."""
        if child.is_over:
            self.discard(child)
            return
        self.has_ended(child)
        child.idle_since_s = time.monotonic()
        self._of_jobs.append(child)
        if len(self._of_jobs) > self._of_jobs_max:
            self._leaving.append(self._of_jobs.pop(0))

    def discard(self, child: Child) -> None:
        """Take a process back that must not be used again."""
        self.has_ended(child)
        self._leaving.append(child)

    def has_ended(self, child: Child) -> None:
        """Note that a slot has no process any more."""
        pause_s = REST_S if self._is_full() else BREATH_S
        self._in_use.discard(child)
        self._refill_s = max(self._refill_s, time.monotonic() + pause_s)
        self._changed.notify()

    def expect(self, processes: int) -> None:
        """Prepare for this many processes in use soon."""
        self._clean_wanted = max(self._clean_wanted, processes)
        self._refill_s = 0.0
        self._changed.notify()

    def end_job(self, job_id: str) -> None:
        """End the processes of a job that is over. Those in use end when they are given back."""
        for child in self._in_use:
            child.is_over = child.is_over or child.is_of(job_id)
        over = [child for child in self._of_jobs if child.is_of(job_id)]
        if over:
            self._of_jobs = [child for child in self._of_jobs if child not in over]
            self._leaving += over
            self._changed.notify()

    def close(self) -> None:
        """End all waiting processes, and the thread. Call without the lock."""
        with self._changed:
            self._closing = True
            self._changed.notify()
        self._thread.join()

    def disown(self) -> None:
        """Release the processes in a forked copy of this process. Another thread may have held the
        lock."""
        for child in (*self._clean, *self._of_jobs, *self._leaving, *self._in_use):
            child.disown()

    def _take_own(self, job: JobKey) -> Child | None:
        for child in reversed(self._of_jobs):
            if child.job == job:
                self._of_jobs.remove(child)
                if child.is_there():
                    return child
                self._has_gone(child)
                return self._take_own(job)
        return None

    def _take_clean(self, job: JobKey) -> Child | None:
        while self._clean:
            child = self._clean.pop(0)  # the one most likely to be ready
            if not child.is_fresh_for(job):
                self._leaving.append(child)
            elif child.is_there() or not child.ready:
                return child
            else:
                self._has_gone(child)
        return None

    def _has_gone(self, child: Child) -> None:
        log.warning("worker process %d ended while it waited for work", child.pid)
        self._leaving.append(child)

    def _hand_out(self, child: Child, job: JobKey) -> None:
        self._in_use.add(child)
        self._clean_wanted = max(self._clean_wanted, len(self._in_use))
        if child.job is None:
            child.job = job
            now_s = time.monotonic()
            rest_s = REST_S if now_s - self._taken_s > SOON_S else 0.0
            self._taken_s, self._refill_s = now_s, now_s + rest_s
            self._changed.notify()

    @functools.cached_property
    def _room(self) -> MemoryRoom:
        return MemoryRoom()

    def _make_room(self) -> None:
        """While little memory is left, end processes without work: those that wait for their jobs
        first, the longest wait before others. Call without the lock."""
        while (self._of_jobs or self._clean) and is_crowded(self._room):
            with self._changed:
                waiting = self._of_jobs or self._clean
                leaving = waiting[:1]
                del waiting[:1]
            for child in leaving:
                child.kill()
                child.end()

    def _has_rested(self) -> bool:
        """Whether a process has waited for its job for a moment. Looking at the memory takes
        longer than a short script has left then."""
        waiting = self._of_jobs[:1]
        return bool(waiting) and time.monotonic() - waiting[0].idle_since_s >= CROWDED_LOOK_S

    def _run(self) -> None:
        closing = False
        while not closing:
            if self._has_rested():
                self._make_room()
            with self._changed:
                if not (self._closing or self._leaving):
                    self._changed.wait(self._pause_s())
                closing = self._closing
                leaving = self._take_leaving()
                if not closing and time.monotonic() >= self._refill_at_s():
                    self._coming = max(0, self._clean_wanted - len(self._clean))
                    self._refill_s = math.inf
            try:
                for child in leaving:
                    child.kill()
                self._start_clean()
            finally:
                with self._arrived:
                    self._coming = 0
                    self._arrived.notify_all()
            for child in leaving:
                child.end()

    def _pause_s(self) -> float | None:
        """Seconds until there is something to do; None: until another thread notifies this one."""
        until_s = min(self._refill_at_s(), self._idle_until_s())
        pause_s = max(0.0, until_s - time.monotonic())
        if self._of_jobs:
            return min(CROWDED_LOOK_S, pause_s)
        return None if pause_s == math.inf else pause_s

    def _refill_at_s(self) -> float:
        """When to start clean processes if some are missing."""
        return math.inf if self._is_full() else self._refill_s

    def _is_full(self) -> bool:
        """Whether several slots are at work, and none is free."""
        return len(self._in_use) >= max(2, self._slots)

    def _idle_until_s(self) -> float:
        """When the next process will have waited too long for its job."""
        return self._of_jobs[0].idle_since_s + IDLE_S_MAX if self._of_jobs else math.inf

    def _take_leaving(self) -> list[Child]:
        leaving, self._leaving = self._leaving, []
        if self._closing:
            leaving += self._clean + self._of_jobs
            self._clean, self._of_jobs = [], []
        while self._idle_until_s() <= time.monotonic():
            leaving.append(self._of_jobs.pop(0))
        return leaving

    def _start_clean(self) -> None:
        while self._coming:
            if self._in_use and is_crowded(self._room):
                return
            try:
                child = Child(self._births)
            except OSError as error:  # an attempt that cannot start one reports it
                log.info("no spare worker process could be started: %s", error)
                return
            with self._arrived:
                self._clean.append(child)
                self._coming -= 1
                self._arrived.notify_all()
