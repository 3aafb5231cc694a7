"""Keeps the worker processes that have no attempt at present.

A process belongs to one thread at a time: that of its slot, or while it is idle, that of this
module. It is handed over with the pool's lock held.

A worker process belongs to one job. So changes that a job's functions make in their process (a
class attribute, an imported module, the decimal context, a signal handler) reach no other job, and
need not be undone. There are three kinds of idle processes::

    spare      started in advance and ready, for new jobs
    of a job   has loaded a job's functions, and gets its next attempts
    retiring   will be ended: its job is over, or it must not be used again

A slot takes a process when it gets an attempt of another job, and returns it when it has no more
attempts of that job. A thread of this module starts and ends processes, so no slot waits for that.
Only if memory is nearly used up, a slot ends processes that have no work before it starts another.

A process that holds values of ``per_worker`` functions is expensive to replace. It waits longer for
its job, is ended only if another job needs its memory or its GPUs, and can clean up first.
"""

from __future__ import annotations

import functools
import itertools
import logging
import math
import threading
import time
from collections.abc import Sequence

from map_reduce.system.machine import CgroupMemory, is_memory_tight
from map_reduce.system.processes import OPEN_FILES_MAX, open_files_limits, raise_open_files_limit
from map_reduce.workers.frames import CLEAN_UP_S_MAX
from map_reduce.workers.interface import JobKey
from map_reduce.workers.pool.handle import WorkerHandle
from map_reduce.workers.pool.resources import WorkerShare, WorkerShares
from map_reduce.workers.pool.spawner import WorkerSpawner

log = logging.getLogger(__name__)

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

HOLDING_IDLE_S_MAX = 3600.0
"""The same for a process that holds values of ``per_worker`` functions."""

CLEAN_UP_CHECK_S = 0.005
"""How often to check whether processes that clean up have ended."""

FORKED_SPARES_MAX = 2
"""Small work needs no more processes, and large work does not notice the time that forks take."""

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
    """How many processes can wait for more attempts of their jobs. This raises the limit of open
    files if it is too low for the slots, as the 256 of macOS are."""
    wanted = ASSIGNED_PER_SLOT_MAX * slots
    raise_open_files_limit(min(OPEN_FILES_MAX, wanted * DESCRIPTORS_PER_IDLE_PROCESS))
    descriptors, _ = open_files_limits()
    affordable = max(slots, descriptors // DESCRIPTORS_PER_IDLE_PROCESS)
    return min(affordable, max(wanted, ASSIGNED_SMALL_NODE_MAX))


class IdleWorkers:
    """The worker processes without an attempt. Call methods with the pool's lock held, unless they
    say otherwise.

    Args:
        lock: the pool's lock.
        slots: how many processes can run attempts at the same time.
        spares: how many processes to have ready from the start. Later there are as many as were in
            use at the same time, but only a few if they are forks.
        gpus: those of the node.
        holding_idle_s_max: how long a process with values waits for its job.
    """

    def __init__(
        self,
        spawner: WorkerSpawner,
        lock: threading.Lock,
        *,
        slots: int,
        spares: int,
        gpus: Sequence[str] = (),
        holding_idle_s_max: float = HOLDING_IDLE_S_MAX,
    ) -> None:
        self._spawner = spawner
        self._changed = threading.Condition(lock)
        self._arrived = threading.Condition(lock)  # a spare one has come, or will not come
        self._slots = slots
        self._assigned_max = idle_processes_max(slots)
        self._spares: list[WorkerHandle] = []
        self._assigned: list[WorkerHandle] = []  # sorted: the longest wait first
        self._retiring: list[WorkerHandle] = []
        self._cleaning: dict[WorkerHandle, float] = {}  # with their deadlines
        self._shares = WorkerShares(slots, gpus)
        self._share_of: dict[WorkerHandle, WorkerShare] = {}
        self._numbers: set[int] = set()  # of the living processes that have a job
        self._holding_idle_s_max = holding_idle_s_max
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
        if worker is None and not (job.is_limited or self._spawner.has_packages(job.imports)):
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
        if job.is_limited:
            return self._start_limited(job)
        with self._arrived:
            self._arrived.wait_for(lambda: self._spares or not self._spares_starting)
            if (worker := self.take(job)) is not None:
                return worker
        self._free_memory(job)
        worker = WorkerHandle(self._spawner, job.imports)
        with self._changed:
            self._assign(worker, job)
        return worker

    def _start_limited(self, job: JobKey) -> WorkerHandle:
        """Start a process with a share of its own, as soon as those that are in its way have ended.
        The queue has made sure that these run no attempts."""
        with self._arrived:
            while (share := self._shares.take(job)) is None:
                if (worker := self.take(job)) is not None:
                    return worker
                self._free_place(job)
                self._free_gpus(job)
                self._arrived.wait(MEMORY_CHECK_S)
        try:
            self._free_memory(job)
            worker = WorkerHandle(self._spawner, None)  # packages read their limits on import
        except BaseException:
            with self._changed:
                self._shares.give_back(share)
            raise
        with self._changed:
            worker.gpus, self._share_of[worker] = share.gpus, share
            self._assign(worker, job)
        return worker

    def _free_place(self, job: JobKey) -> None:
        """Retire an idle process that has other functions of this job, if it is at its limit."""
        own = [worker for worker in self._assigned if worker.belongs_to(job.job_id)]
        busy = sum(worker.belongs_to(job.job_id) for worker in self._in_use)
        ending = self._share_of.keys() - self._in_use - {*own}
        is_ending = any(worker.belongs_to(job.job_id) for worker in ending)
        if own and not is_ending and 0 < job.workers_max <= len(own) + busy:
            self._retire(own[0])

    def _free_gpus(self, job: JobKey) -> None:
        """Retire idle processes of other jobs, until enough GPUs will be free for this one."""
        ending = self._share_of.keys() - self._in_use - {*self._assigned}
        expected = len(self._shares.free_gpus()) + sum(len(worker.gpus) for worker in ending)
        for worker in [worker for worker in self._assigned if worker.gpus]:
            if expected < job.gpus:
                expected += len(worker.gpus)
                self._retire(worker)

    def _retire(self, worker: WorkerHandle) -> None:
        self._assigned.remove(worker)
        self._retiring.append(worker)
        self._changed.notify()

    def free_share(self, worker: WorkerHandle) -> None:
        """Note that a process is reaped, so that another can take its place, number and GPUs."""
        self._numbers.discard(worker.number)
        if (share := self._share_of.pop(worker, None)) is not None:
            self._shares.give_back(share)
            self._arrived.notify_all()

    def give_back(self, worker: WorkerHandle) -> None:
        """Take a process back that has no attempt at present. Its job may have more."""
        if worker.job_is_over:
            self.discard(worker)
            return
        if self._assigned and self._refill_s == math.inf:
            self._in_use.discard(worker)  # the thread has nothing to start, and looks again soon
        else:
            self.has_ended(worker)
        worker.idle_since_s = time.monotonic()
        self._assigned.append(worker)
        if len(self._assigned) > self._assigned_max:
            self._retire(min(self._assigned, key=lambda waiting: waiting.holds_values))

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
        self._want_spares(processes)
        self._refill_s = 0.0
        self._changed.notify()

    def _want_spares(self, processes: int) -> None:
        if not self._spawner.is_slow:
            processes = min(processes, FORKED_SPARES_MAX)
        self._spares_wanted = max(self._spares_wanted, processes)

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
        for worker in (
            *self._spares,
            *self._assigned,
            *self._retiring,
            *self._cleaning,
            *self._in_use,
        ):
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
        for worker in [*self._spares]:  # the first is most likely to be ready
            if worker.would_delay(job):
                continue
            self._spares.remove(worker)
            if not worker.is_fresh_for(job):
                self._retiring.append(worker)
            elif worker.is_alive() or not worker.ready:
                return worker
            else:
                self._retire_dead(worker)
        return None

    def _retire_dead(self, worker: WorkerHandle) -> None:
        log.warning("worker process %d exited while it was idle", worker.pid)
        self._retiring.append(worker)

    def _assign(self, worker: WorkerHandle, job: JobKey) -> None:
        self._in_use.add(worker)
        self._want_spares(len(self._in_use))
        if worker.job is None:
            worker.job, worker.threads = job, self._shares.threads(job)
            worker.number = next(n for n in itertools.count(1) if n not in self._numbers)
            self._numbers.add(worker.number)
            now_s = time.monotonic()
            rest_s = REFILL_DELAY_S if now_s - self._taken_s > BURST_S else 0.0
            self._taken_s, self._refill_s = now_s, now_s + rest_s
            self._changed.notify()

    @functools.cached_property
    def _room(self) -> CgroupMemory:
        return CgroupMemory()

    def _free_memory(self, for_job: JobKey | None = None) -> None:
        """While little memory is left, end processes without work: those that wait for their jobs
        first, the longest wait before others. Those with values come last, and only make room for
        a job that needs a process. Call without the lock."""
        while (self._assigned or self._spares) and is_memory_tight(self._room):
            with self._changed:
                waiting = [worker for worker in self._assigned if not worker.holds_values]
                waiting += self._spares
                if for_job is not None:
                    waiting += [worker for worker in self._assigned if worker.job != for_job]
                if not waiting:
                    return
                worker = waiting[0]
                if worker.needs_clean_up:
                    self._retire(worker)
                    return
                (self._spares if worker in self._spares else self._assigned).remove(worker)
            worker.kill()
            self._end(worker)

    def _end(self, worker: WorkerHandle) -> None:
        """Call without the lock."""
        worker.end()
        with self._changed:
            self.free_share(worker)

    def _has_idled(self) -> bool:
        """Whether a process has waited for its job for a moment. Looking at the memory takes
        longer than a short script has left then."""
        waiting = self._assigned[:1]
        return bool(waiting) and time.monotonic() - waiting[0].idle_since_s >= MEMORY_CHECK_S

    def _run(self) -> None:
        closing = False
        while not closing or self._cleaning:
            if self._has_idled():
                self._free_memory()
            with self._changed:
                if not self._retiring and (self._cleaning or not self._closing):
                    self._changed.wait(self._pause_s())
                closing = self._closing
                retiring = self._take_retiring()
                if not closing and time.monotonic() >= self._refill_at_s():
                    self._spares_starting = max(0, self._spares_wanted - len(self._spares))
                    self._refill_s = math.inf
            retiring = self._let_clean_up(retiring)
            try:
                for worker in retiring:
                    worker.kill()
                self._start_spares()
            finally:
                with self._arrived:
                    self._spares_starting = 0
                    self._arrived.notify_all()
            for worker in retiring:
                self._end(worker)

    def _let_clean_up(self, retiring: list[WorkerHandle]) -> list[WorkerHandle]:
        """Ask those that need it to clean up. Returns the processes that can be killed now."""
        now_s = time.monotonic()
        done = []
        for worker in retiring:
            if worker.needs_clean_up:
                worker.begin_clean_up()
                self._cleaning[worker] = now_s + CLEAN_UP_S_MAX
            else:
                done.append(worker)
        for worker, deadline_s in [*self._cleaning.items()]:
            if worker.is_alive():
                if now_s < deadline_s:
                    continue
                log.warning(
                    "worker process %d was killed: its per_worker functions did not clean up "
                    "within %g s",
                    worker.pid,
                    CLEAN_UP_S_MAX,
                )
            del self._cleaning[worker]
            done.append(worker)
        return done

    def _pause_s(self) -> float | None:
        """Seconds until there is something to do; None: until another thread notifies this one."""
        if self._cleaning:
            return CLEAN_UP_CHECK_S
        until_s = min([self._refill_at_s(), *map(self._idle_until_s, self._assigned)])
        pause_s = max(0.0, until_s - time.monotonic())
        if self._assigned:
            return min(MEMORY_CHECK_S, pause_s)
        return None if pause_s == math.inf else pause_s

    def _refill_at_s(self) -> float:
        """When to start spare processes if some are missing. New interpreters start even while all
        slots are at work, or the next job would wait for them."""
        return math.inf if self._is_full() and not self._spawner.is_slow else self._refill_s

    def _is_full(self) -> bool:
        """Whether several slots are at work, and none is free."""
        return len(self._in_use) >= max(2, self._slots)

    def _idle_until_s(self, worker: WorkerHandle) -> float:
        """When the process will have waited too long for its job."""
        return worker.idle_since_s + (
            self._holding_idle_s_max if worker.holds_values else IDLE_S_MAX
        )

    def _take_retiring(self) -> list[WorkerHandle]:
        retiring = self._retiring
        self._retiring = []
        if self._closing:
            retiring += self._spares + self._assigned
            self._spares = []
            self._assigned = []
        now_s = time.monotonic()
        for worker in [worker for worker in self._assigned if self._idle_until_s(worker) <= now_s]:
            self._assigned.remove(worker)
            retiring.append(worker)
        return retiring

    def _start_spares(self) -> None:
        while self._spares_starting:
            if self._in_use and is_memory_tight(self._room):
                return
            try:
                worker = WorkerHandle(self._spawner, is_spare=True)
            except OSError as error:  # an attempt that cannot start one reports it
                log.info("no spare worker process could be started: %s", error)
                return
            with self._arrived:
                self._spares.append(worker)
                self._spares_starting -= 1
                self._arrived.notify_all()
