"""Keeps the worker processes that have no attempt at present.

A process belongs to one thread at a time: that of its slot, or while it is idle, that of this
module. It is handed over with the pool's lock held.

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

from map_reduce.util.lazy import LazyLogger
from map_reduce.util.machine import CgroupMemory, is_memory_tight
from map_reduce.workers.interface import JobKey
from map_reduce.workers.pool.handle import WorkerHandle
from map_reduce.workers.pool.spawner import WorkerSpawner

log = LazyLogger(__name__)

ASSIGNED_PER_SLOT_MAX = 8
"""For each slot, how many processes can wait for more attempts of their jobs. The one that has
waited longest is ended first."""

ASSIGNED_SMALL_NODE_MAX = 96
"""A node with few slots keeps up to this many, so that dozens of long jobs can take turns."""

DESCRIPTORS_PER_IDLE_PROCESS = 20
"""A process needs five of its node's descriptors, and idle ones can use a quarter of them."""

MEMORY_CHECK_S = 0.2
"""How often to check, while processes wait for attempts of their jobs, whether there is enough
memory left for them."""

IDLE_S_MAX = 60.0
"""How long a process waits for its job. The job may be over without this node knowing it."""

REFILL_DELAY_S = 0.05
"""After a spare process was taken, the next one is started this much later. So the job has the
processors for itself, and a short script is over by then."""

BURST_S = 1.0
"""If two are taken within this time, more jobs will probably follow: the next starts at once. But
not while several slots are at work and none is free: it would only slow them down."""

SHORT_REFILL_DELAY_S = 0.005
"""After a slot has returned a process, the next one is started this much later. The client has its
answer by then, and a script may be over. If several slots were at work and none was free, the pause
is ``REFILL_DELAY_S``: their job probably has more for them."""


def idle_processes_max(slots: int) -> int:
    """How many processes can wait for more attempts of their jobs."""
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    affordable = descriptors // DESCRIPTORS_PER_IDLE_PROCESS
    return max(ASSIGNED_PER_SLOT_MAX * slots, min(ASSIGNED_SMALL_NODE_MAX, affordable))


class IdleWorkers:
    """The worker processes without an attempt. Call methods with the pool's lock held, unless they
    say otherwise.

    Args:
        lock: the pool's lock.
        slots: how many processes can run attempts at the same time.
        spares: how many processes to have ready from the start. Later there are as many as were in
            use at the same time.
    """

    def __init__(
        self, spawner: WorkerSpawner, lock: threading.Lock, *, slots: int, spares: int
    ) -> None:
        self._spawner = spawner
        self._changed = threading.Condition(lock)
        self._arrived = threading.Condition(lock)  # a spare one has come, or will not come
        self._slots = slots
        self._assigned_max = idle_processes_max(slots)
        self._spares: list[WorkerHandle] = []
        self._assigned: list[WorkerHandle] = []  # sorted: the longest wait first
        self._retiring: list[WorkerHandle] = []
        self._in_use: set[WorkerHandle] = set()
        self._spares_wanted = spares
        self._spares_starting = 0  # spare ones that the thread is about to start
        self._refill_s = 0.0  # when to start spare ones if some are missing
        self._taken_s = -math.inf  # when the last spare one was taken
        self._closing = False
        self._thread = threading.Thread(
            target=self._run, name="map-reduce-idle-workers", daemon=True
        )
        self._thread.start()

    def take(self, job: JobKey) -> WorkerHandle | None:
        """Take a process for an attempt of this job: one of the job's own, else a spare one, else
        None. A spare one may still be starting, or have failed to start."""
        worker = self._take_assigned(job)
        if worker is None and not self._spawner.has_packages(job.imports):
            worker = self._take_spare(job)
        if worker is not None:
            self._assign(worker, job)
        return worker

    def start(self, job: JobKey) -> WorkerHandle:
        """Start a process for an attempt of this job, or take one that is being started: another
        would have to wait for it. Call without the lock.

        Raises:
            OSError: the process cannot be started.
        """
        with self._arrived:
            self._arrived.wait_for(lambda: self._spares or not self._spares_starting)
            if (worker := self.take(job)) is not None:
                return worker
        self._free_memory()
        worker = WorkerHandle(self._spawner, job.imports)
        with self._changed:
            self._assign(worker, job)
        return worker

    def give_back(self, worker: WorkerHandle) -> None:
        """Take a process back that has no attempt at present. Its job may have more."""
        if worker.job_is_over:
            self.discard(worker)
            return
        self.has_ended(worker)
        worker.idle_since_s = time.monotonic()
        self._assigned.append(worker)
        if len(self._assigned) > self._assigned_max:
            self._retiring.append(self._assigned.pop(0))

    def discard(self, worker: WorkerHandle) -> None:
        """Take a process back that must not be used again."""
        self.has_ended(worker)
        self._retiring.append(worker)

    def has_ended(self, worker: WorkerHandle) -> None:
        """Note that a slot has no process any more."""
        pause_s = REFILL_DELAY_S if self._is_full() else SHORT_REFILL_DELAY_S
        self._in_use.discard(worker)
        self._refill_s = max(self._refill_s, time.monotonic() + pause_s)
        self._changed.notify()

    def expect(self, processes: int) -> None:
        """Prepare for this many processes in use soon."""
        self._spares_wanted = max(self._spares_wanted, processes)
        self._refill_s = 0.0
        self._changed.notify()

    def end_job(self, job_id: str) -> None:
        """End the processes of a job that is over. Those in use end when they are given back."""
        for worker in self._in_use:
            worker.job_is_over = worker.job_is_over or worker.belongs_to(job_id)
        over = [worker for worker in self._assigned if worker.belongs_to(job_id)]
        if over:
            self._assigned = [worker for worker in self._assigned if worker not in over]
            self._retiring += over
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
        for worker in (*self._spares, *self._assigned, *self._retiring, *self._in_use):
            worker.disown()

    def _take_assigned(self, job: JobKey) -> WorkerHandle | None:
        for worker in reversed(self._assigned):
            if worker.job == job:
                self._assigned.remove(worker)
                if worker.is_alive():
                    return worker
                self._retire_dead(worker)
                return self._take_assigned(job)
        return None

    def _take_spare(self, job: JobKey) -> WorkerHandle | None:
        while self._spares:
            worker = self._spares.pop(0)  # the one most likely to be ready
            if not worker.is_fresh_for(job):
                self._retiring.append(worker)
            elif worker.is_alive() or not worker.ready:
                return worker
            else:
                self._retire_dead(worker)
        return None

    def _retire_dead(self, worker: WorkerHandle) -> None:
        log.warning("worker process %d ended while it waited for work", worker.pid)
        self._retiring.append(worker)

    def _assign(self, worker: WorkerHandle, job: JobKey) -> None:
        self._in_use.add(worker)
        self._spares_wanted = max(self._spares_wanted, len(self._in_use))
        if worker.job is None:
            worker.job = job
            now_s = time.monotonic()
            rest_s = REFILL_DELAY_S if now_s - self._taken_s > BURST_S else 0.0
            self._taken_s, self._refill_s = now_s, now_s + rest_s
            self._changed.notify()

    @functools.cached_property
    def _room(self) -> CgroupMemory:
        return CgroupMemory()

    def _free_memory(self) -> None:
        """While little memory is left, end processes without work: those that wait for their jobs
        first, the longest wait before others. Call without the lock."""
        while (self._assigned or self._spares) and is_memory_tight(self._room):
            with self._changed:
                waiting = self._assigned or self._spares
                retiring = waiting[:1]
                del waiting[:1]
            for worker in retiring:
                worker.kill()
                worker.end()

    def _has_idled(self) -> bool:
        """Whether a process has waited for its job for a moment. Looking at the memory takes
        longer than a short script has left then."""
        waiting = self._assigned[:1]
        return bool(waiting) and time.monotonic() - waiting[0].idle_since_s >= MEMORY_CHECK_S

    def _run(self) -> None:
        closing = False
        while not closing:
            if self._has_idled():
                self._free_memory()
            with self._changed:
                if not (self._closing or self._retiring):
                    self._changed.wait(self._pause_s())
                closing = self._closing
                retiring = self._take_retiring()
                if not closing and time.monotonic() >= self._refill_at_s():
                    self._spares_starting = max(0, self._spares_wanted - len(self._spares))
                    self._refill_s = math.inf
            try:
                for worker in retiring:
                    worker.kill()
                self._start_spares()
            finally:
                with self._arrived:
                    self._spares_starting = 0
                    self._arrived.notify_all()
            for worker in retiring:
                worker.end()

    def _pause_s(self) -> float | None:
        """Seconds until there is something to do; None: until another thread notifies this one."""
        until_s = min(self._refill_at_s(), self._idle_until_s())
        pause_s = max(0.0, until_s - time.monotonic())
        if self._assigned:
            return min(MEMORY_CHECK_S, pause_s)
        return None if pause_s == math.inf else pause_s

    def _refill_at_s(self) -> float:
        """When to start spare processes if some are missing."""
        return math.inf if self._is_full() else self._refill_s

    def _is_full(self) -> bool:
        """Whether several slots are at work, and none is free."""
        return len(self._in_use) >= max(2, self._slots)

    def _idle_until_s(self) -> float:
        """When the next process will have waited too long for its job."""
        return self._assigned[0].idle_since_s + IDLE_S_MAX if self._assigned else math.inf

    def _take_retiring(self) -> list[WorkerHandle]:
        retiring, self._retiring = self._retiring, []
        if self._closing:
            retiring += self._spares + self._assigned
            self._spares, self._assigned = [], []
        while self._idle_until_s() <= time.monotonic():
            retiring.append(self._assigned.pop(0))
        return retiring

    def _start_spares(self) -> None:
        while self._spares_starting:
            if self._in_use and is_memory_tight(self._room):
                return
            try:
                worker = WorkerHandle(self._spawner)
            except OSError as error:  # an attempt that cannot start one reports it
                log.info("no spare worker process could be started: %s", error)
                return
            with self._arrived:
                self._spares.append(worker)
                self._spares_starting -= 1
                self._arrived.notify_all()
