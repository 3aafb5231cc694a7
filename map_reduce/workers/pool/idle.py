"""Manages the worker processes that are not currently running an attempt.

A worker is owned by one thread at a time: its slot's thread, or this module's background thread
while it is idle. Ownership is transferred with the pool's lock held.

Each worker is dedicated to one job. Changes that a job's functions make to their process, such as
class attributes, imported modules, the decimal context or signal handlers, therefore cannot affect
other jobs and need not be undone. An idle worker is in one of three states::

    spare      started in advance, and available to any new job
    assigned   has loaded a job's functions, and waits for that job's next attempt
    retiring   about to be terminated, because its job has finished or it must not be reused

A slot acquires a worker when it switches to another job, and releases the worker when it has no
more attempts for that job. The background thread starts spares and terminates retiring workers, so
that slots do not wait for either. A slot terminates idle workers itself only if memory is nearly
exhausted and it has to start a new one.

A worker that holds ``per_worker`` values is expensive to replace. It has a longer idle timeout, is
evicted only if another job needs its memory or GPUs, and gets time to clean up first.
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
from map_reduce.workers.pool.resources import WorkerReservation, WorkerReservations
from map_reduce.workers.pool.spawner import WorkerSpawner

log = logging.getLogger(__name__)

ASSIGNED_PER_SLOT_MAX = 8
"""Maximum number of idle workers per slot that stay assigned to their jobs.

The worker that has been idle longest is terminated first.
"""

ASSIGNED_SMALL_NODE_MAX = 96
"""Maximum number of assigned idle workers on a node with few slots.

The limit is high enough for dozens of long jobs to take turns.
"""

DESCRIPTORS_PER_IDLE_PROCESS = 20
"""File descriptors to budget per idle worker.

A worker needs five descriptors in the node, and idle workers can use a quarter of the node's limit.
"""

MEMORY_CHECK_S = 0.2
"""Interval between checks of the free memory while there are assigned idle workers."""

IDLE_S_MAX = 60.0
"""Idle timeout of an assigned worker. Its job may have finished without this node being told."""

HOLDING_IDLE_S_MAX = 3600.0
"""Idle timeout of a worker that holds ``per_worker`` values."""

CLEAN_UP_CHECK_S = 0.002
"""Interval at which to check whether workers have finished cleaning up."""

FORKED_SPARES_MAX = 2
"""Maximum number of spare workers if workers are forked.

Small jobs need no more than this, and for large jobs the cost of forking is negligible.
"""

REFILL_DELAY_S = 0.05
"""Delay between taking a spare worker and starting its replacement.

The delay leaves the processors to the job, and a short script exits before it expires.
"""

BURST_S = 1.0
"""If two spares are taken within this time, the next spare is started without delay.

More jobs are then likely to follow. The exception is a node with several slots that are all busy,
where starting a worker would only slow them down.
"""

SHORT_REFILL_DELAY_S = 0.005
"""Delay between a slot releasing its worker and the start of the next spare.

By then the client has its result, and a script may have exited. If the node has several slots and
all were busy, ``REFILL_DELAY_S`` applies instead, because their job probably has more tasks.
"""


def idle_processes_max(slots: int) -> int:
    """Return the maximum number of idle workers that can stay assigned to their jobs.

    As a side effect, raise the open-files limit if it is too low for ``slots``, as the macOS
    default of 256 is.
    """
    wanted = ASSIGNED_PER_SLOT_MAX * slots
    raise_open_files_limit(min(OPEN_FILES_MAX, wanted * DESCRIPTORS_PER_IDLE_PROCESS))
    descriptors, _ = open_files_limits()
    affordable = max(slots, descriptors // DESCRIPTORS_PER_IDLE_PROCESS)
    return min(affordable, max(wanted, ASSIGNED_SMALL_NODE_MAX))


class IdleWorkers:
    """Starts, holds and terminates a pool's idle workers.

    Call all methods with the pool's lock held, unless their docstring says otherwise.

    Args:
        lock: the pool's lock.
        slots: the maximum number of concurrent attempts.
        spares: the initial number of spare workers. It grows to the peak number of workers in use,
            but stays small if workers are forked.
        gpus: the node's GPUs.
        holding_idle_s_max: the idle timeout for workers that hold ``per_worker`` values.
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
        # Notified when a spare is added, when starting spares stops, or when a reservation is
        # released.
        self._arrived = threading.Condition(lock)
        self._slots = slots
        self._assigned_max = idle_processes_max(slots)
        self._spares: list[WorkerHandle] = []
        self._assigned: list[WorkerHandle] = []  # longest idle first
        self._retiring: list[WorkerHandle] = []
        self._cleaning: dict[WorkerHandle, float] = {}  # worker -> clean-up deadline
        self._shares = WorkerReservations(slots, gpus)
        self._reservations_by_worker: dict[WorkerHandle, WorkerReservation] = {}
        self._numbers: set[int] = set()  # numbers of the live workers that have a job
        self._holding_idle_s_max = holding_idle_s_max
        self._in_use: set[WorkerHandle] = set()
        self._spares_wanted = spares
        self._spares_starting = 0  # spares that the background thread is about to start
        self._refill_s = 0.0  # when to start any missing spares
        self._taken_s = -math.inf  # when a spare was last taken
        self._closing = False
        self._thread = threading.Thread(
            target=self._run, name="map-reduce-idle-workers", daemon=True
        )
        self._thread.start()

    def take(self, job: JobKey, *, can_reuse: bool = True) -> WorkerHandle | None:
        """Take one of the job's idle workers, or else a spare. Return None if neither is available.

        A spare may still be starting, or may have failed to start. Without ``can_reuse``, only a
        spare is taken.
        """
        worker = self._take_assigned(job) if can_reuse else None
        if worker is None and not (job.is_limited or self._spawner.has_packages(job.imports)):
            worker = self._take_spare(job)
        if worker is not None:
            self._assign(worker, job)
        return worker

    def start(self, job: JobKey, *, can_reuse: bool = True) -> WorkerHandle:
        """Start a worker for the job. Call without the lock.

        If a spare is currently being started, take that instead, since a new worker would queue
        behind it.

        Raises:
            OSError: the process cannot be started.
        """
        if job.is_limited:
            return self._start_worker_within_limits(job, can_reuse)
        with self._arrived:
            self._arrived.wait_for(lambda: self._spares or not self._spares_starting)
            if (worker := self.take(job, can_reuse=can_reuse)) is not None:
                return worker
        self._free_memory(job)
        worker = WorkerHandle(self._spawner, job.imports)
        with self._changed:
            self._assign(worker, job)
        return worker

    def _start_worker_within_limits(self, job: JobKey, can_reuse: bool) -> WorkerHandle:
        """Start a worker for a job that has a worker limit or needs GPUs.

        If other workers hold the required resources, wait for them to exit. The queue guarantees
        that those workers are idle.
        """
        with self._arrived:
            while (share := self._shares.take(job, self._list_exiting())) is None:
                if (worker := self.take(job, can_reuse=can_reuse)) is not None:
                    return worker
                self._retire_if_at_limit(job)
                self._free_gpus(job)
                self._arrived.wait(MEMORY_CHECK_S)
        try:
            self._free_memory(job)
            # Do not preload packages, because they read their resource limits at import time.
            worker = WorkerHandle(self._spawner, None)
        except BaseException:
            with self._changed:
                self._shares.release(share)
            raise
        with self._changed:
            worker.gpus = share.gpus
            self._reservations_by_worker[worker] = share
            self._assign(worker, job)
        return worker

    def _retire_if_at_limit(self, job: JobKey) -> None:
        """Retire one of the job's idle workers if the job is at its worker limit.

        This makes room for a worker that runs different functions of the same job.
        """
        own = [worker for worker in self._assigned if worker.belongs_to(job.job_id)]
        busy = sum(worker.belongs_to(job.job_id) for worker in self._in_use)
        ending = self._reservations_by_worker.keys() - self._in_use - {*own}
        is_ending = any(worker.belongs_to(job.job_id) for worker in ending)
        if own and not is_ending and 0 < job.workers_max <= len(own) + busy:
            self._retire(own[0])

    def _free_gpus(self, job: JobKey) -> None:
        """Retire other jobs' idle workers until enough GPUs will be free for this job."""
        for worker in [worker for worker in self._assigned if worker.gpus]:
            if len(self._shares.free_gpus(self._list_exiting())) < job.gpus:
                self._retire(worker)

    def _list_exiting(self) -> list[WorkerReservation]:
        """Return the reservations of the workers that will run no further attempts."""
        return [
            share
            for worker, share in self._reservations_by_worker.items()
            if worker.job_is_over or not (worker in self._in_use or worker in self._assigned)
        ]

    def _retire(self, worker: WorkerHandle) -> None:
        self._assigned.remove(worker)
        self._retiring.append(worker)
        self._changed.notify()

    def retire_assigned(self, job_id: str, idle_s_min: float = 0.0) -> None:
        """Retire a job's workers that have been idle for ``idle_s_min``, to free their memory."""
        latest_s = time.monotonic() - idle_s_min
        for worker in [*self._assigned]:
            if worker.belongs_to(job_id) and worker.idle_since_s <= latest_s:
                self._retire(worker)

    def list_other_pids(self, excluded: WorkerHandle) -> dict[str, list[int]]:
        """Return the pids of the other busy and idle workers that have loaded a job, by job id."""
        pids: dict[str, list[int]] = {}
        for worker in (*self._in_use, *self._assigned, *self._cleaning):
            if worker is not excluded and worker.pid and worker.job is not None:
                pids.setdefault(worker.job.job_id, []).append(worker.pid)
        return pids

    def release_reservation(self, worker: WorkerHandle) -> None:
        """Release a reaped worker's number, its GPUs, and its part of the job's worker limit."""
        self._numbers.discard(worker.number)
        if (share := self._reservations_by_worker.pop(worker, None)) is not None:
            self._shares.release(share)
            self._arrived.notify_all()

    def release(self, worker: WorkerHandle) -> None:
        """Add a released worker to the idle list, or retire it if its job has finished."""
        if worker.job_is_over:
            self.discard(worker)
            return
        if self._assigned and self._refill_s == math.inf:
            # Do not wake the background thread. It has no spares to start, and wakes up soon
            # anyway.
            self._in_use.discard(worker)
        else:
            self.has_ended(worker)
        worker.idle_since_s = time.monotonic()
        self._assigned.append(worker)
        if len(self._assigned) > self._assigned_max:
            self._retire(min(self._assigned, key=lambda waiting: waiting.holds_values))

    def discard(self, worker: WorkerHandle) -> None:
        """Retire a worker that must not be reused."""
        self.has_ended(worker)
        self._retiring.append(worker)

    def has_ended(self, worker: WorkerHandle) -> None:
        """Record that a slot no longer uses the worker, and schedule the start of new spares."""
        pause_s = REFILL_DELAY_S if self._is_full() else SHORT_REFILL_DELAY_S
        self._in_use.discard(worker)
        self._refill_s = max(self._refill_s, time.monotonic() + pause_s)
        self._changed.notify()

    def expect(self, processes: int) -> None:
        """Start spares now, because ``processes`` workers will be needed soon."""
        self._request_spares(processes)
        self._refill_s = 0.0
        self._changed.notify()

    def renew_spares(self) -> None:
        """Replace the spares now, because new ones would start with more modules."""
        self._retiring += self._spares
        self._spares = []
        self.expect(1)

    def _request_spares(self, processes: int) -> None:
        if not self._spawner.is_slow:
            processes = min(processes, FORKED_SPARES_MAX)
        self._spares_wanted = max(self._spares_wanted, processes)

    def end_job(self, job_id: str) -> None:
        """Terminate a finished job's workers. Busy workers exit when they are released."""
        for worker in self._in_use:
            worker.job_is_over = worker.job_is_over or worker.belongs_to(job_id)
        over = [worker for worker in self._assigned if worker.belongs_to(job_id)]
        if over:
            self._assigned = [worker for worker in self._assigned if worker not in over]
            self._retiring += over
            self._changed.notify()

    def close(self) -> None:
        """Terminate all idle workers, and stop the background thread. Call without the lock."""
        with self._changed:
            self._closing = True
            self._changed.notify()
        self._thread.join()

    def disown(self) -> None:
        """Close the inherited connections to all workers. Call in a forked child of the node.

        This does not take the lock, because another thread may have held it at the time of the
        fork.
        """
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
        # Try the oldest spare first, because it is the most likely to be ready.
        for worker in [*self._spares]:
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
        self._request_spares(len(self._in_use))
        if worker.job is None:
            worker.job = job
            worker.threads = self._shares.threads(job)
            worker.number = next(n for n in itertools.count(1) if n not in self._numbers)
            self._numbers.add(worker.number)
            now_s = time.monotonic()
            delay_s = REFILL_DELAY_S if now_s - self._taken_s > BURST_S else 0.0
            self._taken_s = now_s
            self._refill_s = now_s + delay_s
            self._changed.notify()

    @functools.cached_property
    def _memory(self) -> CgroupMemory:
        return CgroupMemory()

    def _free_memory(self, for_job: JobKey | None = None) -> None:
        """Terminate idle workers for as long as memory is tight. Call without the lock.

        Assigned workers are terminated first, longest idle first, and then spares. Workers that
        hold ``per_worker`` values come last, and are terminated only to make space for ``for_job``.
        """
        while (self._assigned or self._spares) and is_memory_tight(self._memory):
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
        """Kill and reap a worker, and release its resources. Call without the lock."""
        worker.end()
        with self._changed:
            self.release_reservation(worker)

    def _has_long_idle_worker(self) -> bool:
        """Return whether any assigned worker has been idle for at least ``MEMORY_CHECK_S``.

        Memory is not measured before then, because a short script would exit in less time than the
        measurement takes.
        """
        waiting = self._assigned[:1]
        return bool(waiting) and time.monotonic() - waiting[0].idle_since_s >= MEMORY_CHECK_S

    def _run(self) -> None:
        closing = False
        while not closing or self._cleaning:
            if self._has_long_idle_worker():
                self._free_memory()
            with self._changed:
                if not self._retiring and (self._cleaning or not self._closing):
                    self._changed.wait(self._pause_s())
                closing = self._closing
                retiring = self._take_workers_to_retire()
                if not closing and time.monotonic() >= self._refill_at_s():
                    self._spares_starting = max(0, self._spares_wanted - len(self._spares))
                    self._refill_s = math.inf
            retiring = self._advance_clean_ups(retiring)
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

    def _advance_clean_ups(self, retiring: list[WorkerHandle]) -> list[WorkerHandle]:
        """Start or poll the clean-up of retiring workers. Return the workers to kill now."""
        now_s = time.monotonic()
        done = []
        for worker in retiring:
            if worker.needs_clean_up:
                worker.start_clean_up()
                self._cleaning[worker] = now_s + CLEAN_UP_S_MAX
            else:
                done.append(worker)
        for worker, deadline_s in [*self._cleaning.items()]:
            if worker.is_alive():
                if now_s < deadline_s:
                    continue
                log.warning(
                    "worker process %d was killed: it did not clean up within %g s",
                    worker.pid,
                    CLEAN_UP_S_MAX,
                )
            del self._cleaning[worker]
            done.append(worker)
        return done

    def _pause_s(self) -> float | None:
        """Return how long the background thread can sleep, or None to sleep until notified."""
        if self._cleaning:
            return CLEAN_UP_CHECK_S
        until_s = min([self._refill_at_s(), *map(self._idle_until_s, self._assigned)])
        pause_s = max(0.0, until_s - time.monotonic())
        if self._assigned:
            return min(MEMORY_CHECK_S, pause_s)
        return None if pause_s == math.inf else pause_s

    def _refill_at_s(self) -> float:
        """Return the time at which to start any missing spares.

        Forks are postponed while all slots are busy. New interpreters are not, because the next job
        would have to wait for their slow start.
        """
        return math.inf if self._is_full() and not self._spawner.is_slow else self._refill_s

    def _is_full(self) -> bool:
        """Return whether all slots are busy and at least two workers are in use."""
        return len(self._in_use) >= max(2, self._slots)

    def _idle_until_s(self, worker: WorkerHandle) -> float:
        """Return the time at which the worker's idle timeout expires."""
        return worker.idle_since_s + (
            self._holding_idle_s_max if worker.holds_values else IDLE_S_MAX
        )

    def _take_workers_to_retire(self) -> list[WorkerHandle]:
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
            if self._in_use and is_memory_tight(self._memory):
                return
            try:
                worker = WorkerHandle(self._spawner, is_spare=True)
            except OSError as error:
                # If the problem persists, the next attempt that needs a worker reports it.
                log.info("no spare worker process could be started: %s", error)
                return
            with self._arrived:
                self._spares.append(worker)
                self._spares_starting -= 1
                self._arrived.notify_all()
