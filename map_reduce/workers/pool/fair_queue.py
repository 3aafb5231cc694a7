"""Shares a node's slots fairly among jobs.

While tasks are short, it is enough to pick the right task whenever a slot becomes free. The next
task comes from the job with the fewest slots relative to its weight. Ties go to the job with the
least used time, and then to the job that has waited longest. A new job starts at the lowest used
time of all jobs, so it gets its share from now on, but no credit for the past.

Long tasks do not free their slots, and reassigning GPUs is slow. In these cases the queue enforces
the allocation from ``fair_shares.py`` (``docs/decisions/0043-preemption-and-extra-slots.md``):

1. A job that is below its share is *owed* the next free slot, along with the GPUs that it needs.
   Between two of its tasks, these stay reserved instead of going to a long task.
2. If long tasks occupy the job's slots, it runs alongside them in extra slots.
3. If this continues, or no extra slot is possible, the long tasks are *preempted*: they stop after
   their current record, and return the remaining records to their master.

A task waits despite a free slot if its job has reached its worker limit, or if running tasks hold
the GPUs that it needs. It also waits if its job is short of memory (``memory_pressure.py``).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from map_reduce.workers.interface import Assignment, JobKey
from map_reduce.workers.pool.fair_shares import (
    NEXT_TASK_S,
    JobShare,
    clamp_used_time_lag,
    compete_for_gpus,
    divide_slots,
)
from map_reduce.workers.pool.share_history import ShareHistory

if TYPE_CHECKING:
    from map_reduce.workers.pool.memory_pressure import MemoryPressure
    from map_reduce.workers.pool.second_tries import SecondTries

TIME_SLICE_S = 0.05
"""Maximum lead in weighted run time that a job can have before its slot switches to another job.

Switching has a cost, because each job needs its own worker process.
"""

NEW_JOB_WAIT_S = 0.25
"""How long a new job waits before it gets priority.

The job then gets an extra slot, or the next free slot regardless of its weight. Before that, its
master may still move the task to a node with free capacity.
"""

PREEMPT_AFTER_S = 1.0
"""How long a job can exceed its share before preemption. Small jobs finish within this time."""


class FairQueue:
    """A node's queue of attempts, with weighted fair scheduling across jobs.

    Not thread-safe: the caller must hold a lock.

    Args:
        now_s: a monotonic clock, in seconds.
        gpus: the node's number of GPUs.
        slots: the number of regular slots.
        extra_slots_max: the maximum number of extra slots. The last one is reserved for a job that
            has no slot at all.
    """

    def __init__(
        self,
        now_s: Callable[[], float],
        gpus: int = 0,
        slots: float = math.inf,
        extra_slots_max: int = 0,
    ) -> None:
        self._slots = slots
        self._extra_slots_max = extra_slots_max
        self._gpus = gpus
        self._now_s = now_s
        self._shares: dict[JobKey, JobShare] = {}  # keyed by JobKey.whole
        self._history = ShareHistory()
        self._pressures: dict[str, MemoryPressure] = {}  # keyed by job id
        self._second_tries: dict[str, SecondTries] = {}  # keyed by job id
        self._enforces_shares = False
        # The time since which some job has been above its share, or infinity if none is.
        self._unfair_since_s = math.inf

    def __len__(self) -> int:
        return sum(len(share.waiting) for share in self._shares.values())

    @property
    def running(self) -> int:
        """The number of tasks that occupy a slot."""
        return sum(len(share.running) for share in self._shares.values())

    @property
    def is_contested(self) -> bool:
        """Whether jobs are competing for slots.

        This is true if there are several jobs and tasks are queued or in extra slots, or if a task
        is being preempted or may be waiting for memory. While it is true, call :meth:`rebalance`
        and :meth:`take` several times per second.
        """
        if (self._pressures or self._second_tries) and len(self) > 0:
            return True
        if len(self._shares) > 1 and (len(self) > 0 or self.running > self._slots):
            return True
        preempted_jobs = (share for share in self._shares.values() if share.was_preempted)
        return any(task.is_preempted for share in preempted_jobs for task in share.running)

    def are_other_jobs_waiting(self, job: JobKey) -> bool:
        """Return whether another job that is below its limits has queued tasks."""
        return any(
            share.waiting and not 0 < other.workers_max <= len(share.running)
            for other, share in self._shares.items()
            if other != job.whole and not self._awaits_memory(other)
        )

    def rebalance(self) -> list[Assignment]:
        """Recompute the jobs' shares, and return the tasks whose ``is_preempted`` flag changed."""
        self._forget_idle()
        now_s = self._now_s()
        shares = [*self._shares.values()]
        # Other jobs must not give up slots for tasks that wait for memory.
        for share in shares:
            share.usable_slots = max(len(share.running), self._get_memory_limit(share))
        divide_slots(shares, self._slots, self._gpus, now_s)
        clamp_used_time_lag(shares, now_s)
        self._enforces_shares = (
            self._count_blocked_slots(now_s) > 0
            or compete_for_gpus(shares)
            or any(share.was_preempted for share in shares)
        )
        is_fair = all(len(share.running) <= share.slots for share in shares)
        self._unfair_since_s = math.inf if is_fair else min(self._unfair_since_s, now_s)
        changed = [task for share in shares for task in _cancel_preemption(share)]
        if now_s - self._unfair_since_s >= PREEMPT_AFTER_S:
            changed += [task for share in shares for task in _preempt(share, now_s)]
        return changed

    def put(self, task: Assignment) -> None:
        """Queue a task until a slot is available."""
        waiting = self._receive(task).waiting
        # A task that has to run alone can do so only while its job's limit is held.
        if self.needs_new_worker(task):
            waiting.appendleft(task)
        else:
            waiting.append(task)

    def record_kill(
        self, task: Assignment, *, by_guard: bool, was_crowded: bool, is_severe: bool
    ) -> None:
        """Record that a running task's worker was killed (see ``memory_pressure.py``).

        Args:
            is_severe: whether the other workers hold a large part of the node's memory, so that it
                is worth waiting for long tasks.
        """
        is_confirmed = by_guard or task.job.job_id in self._pressures
        pressure = self._get_pressure(task.job)
        pressure.is_confirmed = is_confirmed
        if is_confirmed and was_crowded:
            now_s = self._now_s()
            running = self._shares[task.job.whole].running
            # A call stream's age says nothing about the length of its calls, unless it is traced.
            starts_s = (running[one] for one in running if one.calls is None or one.order.careful)
            run_s = now_s - min(starts_s, default=now_s) if is_severe else 0.0
            pressure.lower(len(running) - 1, now_s, run_s)

    def _get_pressure(self, job: JobKey) -> MemoryPressure:
        # Imported lazily, because few workers are killed.
        from map_reduce.workers.pool.memory_pressure import MemoryPressure

        return self._pressures.setdefault(job.job_id, MemoryPressure())

    def lower_limit(self, job: JobKey, tasks_max: int) -> None:
        """Limit a job to the number of its tasks that have proved to fit in memory."""
        now_s = self._now_s()
        starts_s = self._shares[job.whole].running
        run_s = max((now_s - starts_s[task] for task in starts_s if task.calls is None), default=0)
        self._get_pressure(job).lower(tasks_max, now_s, run_s)

    def get_second_tries(self, job: JobKey) -> SecondTries:
        """Return a job's second tries. The job starts no task while there are any."""
        # Imported lazily, because few child processes are killed.
        from map_reduce.workers.pool.second_tries import SecondTries

        return self._second_tries.setdefault(job.job_id, SecondTries())

    def forget_second_tries(self, task: Assignment) -> None:
        """Discard a task's requests, because its worker no longer runs it."""
        if task.job.job_id in self._second_tries:
            self._second_tries[task.job.job_id].forget(task)

    def list_running(self, job: JobKey) -> list[Assignment]:
        """Return the running tasks of a job that has at least one."""
        return [*self._shares[job.whole].running]

    def await_rivals(self, job: JobKey, rivals: Collection[str], *, compete: bool) -> None:
        """Make a job's traced attempts wait for other jobs."""
        self._get_pressure(job).await_rivals(rivals, self._now_s(), compete=compete)
        # Two jobs must not wait for each other.
        for rival in self._pressures.keys() & rivals:
            self._pressures[rival].rivals.discard(job.job_id)

    def list_idle_rivals(self, job: JobKey) -> set[str]:
        """Return the ids of the jobs that compete with a job for memory, but have no tasks."""
        pressure = self._pressures.get(job.job_id)
        if pressure is None or not pressure.rivals_compete:
            return set()
        return pressure.rivals - {other.job_id for other in self._shares}

    def has_had_kill(self, job_id: str) -> bool:
        """Return whether any of the job's processes was killed."""
        return job_id in self._pressures or job_id in self._second_tries

    def has_lost_worker(self, job_id: str) -> bool:
        """Return whether a job has had a worker killed, or its limit lowered."""
        return job_id in self._pressures

    def is_short_of_memory(self, job: JobKey) -> bool:
        """Return whether the job's workers appear to have been killed for lack of memory."""
        return job.job_id in self._pressures and self._pressures[job.job_id].is_confirmed

    def needs_new_worker(self, task: Assignment) -> bool:
        """Return whether a task must not inherit the memory that earlier tasks have leaked."""
        return task.order.careful and self.is_short_of_memory(task.job)

    def can_bypass(self, job: JobKey) -> bool:
        """Return whether a new task of the job can take a free slot without being queued."""
        return not self.is_short_of_memory(job) and self.has_capacity(job)

    def _awaits_memory(self, job: JobKey) -> bool:
        """Return whether a lack of memory keeps the job from starting another task."""
        share = self._shares.get(job.whole) if self.has_had_kill(job.job_id) else None
        return share is not None and len(share.running) >= self._get_memory_limit(share)

    def _get_memory_limit(self, share: JobShare) -> float:
        """Return the number of tasks up to which a job can start further ones."""
        second_tries = self._second_tries.get(share.job.job_id)
        if second_tries is not None and second_tries.is_busy:
            return 0
        pressure = self._pressures.get(share.job.job_id)
        if pressure is None:
            return math.inf
        now_s = self._now_s()
        is_next_traced = bool(share.waiting) and self.needs_new_worker(share.waiting[0])
        if is_next_traced and pressure.awaits_rivals(now_s):
            return 0
        has_traced = is_next_traced or any(map(self.needs_new_worker, share.running))
        return 1 if has_traced and pressure.is_held(now_s) else pressure.get_limit(now_s)

    def has_capacity(self, job: JobKey) -> bool:
        """Return whether the job's limits and other jobs' shares let it run another task."""
        share = self._shares.get(job.whole)
        if self._awaits_memory(job):
            return False
        if share is not None and 0 < job.workers_max <= len(share.running):
            return False
        if share is not None and self._enforces_shares and not self._is_below_share(share):
            is_slow = share.was_preempted or share.long_tasks(self._now_s())
            reserved = sum(
                other.slot_deficit
                for other in self._shares.values()
                if not (share.borrows_gpus and job.can_share_gpus_with(other.job))
            )
            if is_slow and self.running + reserved >= self._slots:
                return False
        return not job.gpus or self._has_gpus_for(job)

    def _has_gpus_for(self, job: JobKey) -> bool:
        """Return whether enough GPUs are free for another task of the job.

        If several jobs need GPUs, only a job that is below its share or borrows gets them.
        """
        share = self._shares.get(job.whole)
        holders = [other for other in self._shares.values() if other.job.gpus]
        is_alone = all(other is share for other in holders)
        if not is_alone:
            if share is None:
                return False
            if share.borrows_gpus and not share.running:
                holders = [other for other in holders if not job.can_share_gpus_with(other.job)]
            elif not self._is_below_share(share):
                return False
            holders = [other for other in holders if not other.borrows_gpus]
        taken = sum(other.job.gpus * len(other.running) for other in holders)
        return taken + job.gpus <= self._gpus

    def mark_running(self, task: Assignment) -> None:
        """Record that a task has started without being taken from the queue.

        The task either bypassed the queue or was reserved by :meth:`reserve_next_task`.
        """
        share = self._get_share(task)
        if task in share.ahead:
            share.ahead.remove(task)
        else:
            self._receive(task)
        share.running[task] = self._now_s()

    def take(
        self, last: JobKey | None = None, fits: Callable[[Assignment], bool] = lambda task: True
    ) -> Assignment | None:
        """Dequeue the next task and mark it as running. Return None if no task can run now.

        Args:
            last: the slot's previous job. It is preferred unless it is another job's turn, because
                the slot's worker has already loaded its functions.
            fits: returns whether there is enough memory to run a task in an extra slot.
        """
        now_s = self._now_s()
        if self.running < self._slots:
            share = self._get_share_if_job_keeps_slot(last, now_s) or self._next_share(now_s)
        else:
            owed = self._list_extra_slot_candidates(now_s)
            share = next((share for share in owed if fits(share.waiting[0])), None)
        if share is None:
            return None
        task = share.waiting.popleft()
        share.running[task] = now_s
        return task

    def reserve_next_task(self, job: JobKey) -> Assignment | None:
        """Reserve the job's next task for a slot that will soon be free.

        Returns None if it is another job's turn. The caller must later pass the task to
        :meth:`mark_running` or :meth:`put_back`.
        """
        if self.running > self._slots or self.is_short_of_memory(job):
            return None
        share = self._get_share_if_job_keeps_slot(job, self._now_s(), ending=1)
        if share is None or share.waiting[0].job != job:
            return None
        task = share.waiting.popleft()
        share.ahead.add(task)
        return task

    def put_back(self, task: Assignment) -> None:
        """Return a task from :meth:`reserve_next_task` to the front of its job's queue."""
        share = self._get_share(task)
        share.ahead.discard(task)
        share.waiting.appendleft(task)

    def forget(self, task: Assignment) -> None:
        """Discard a task from :meth:`reserve_next_task` that is no longer needed."""
        self._get_share(task).ahead.discard(task)
        self._forget_idle()

    def end(self, task: Assignment) -> None:
        """Record that a task has left its slot, and charge its run time to its job."""
        share = self._shares[task.job.whole]
        now_s = self._now_s()
        self.forget_second_tries(task)
        share.ended_s += now_s - share.running.pop(task)
        is_tiny = share.ended_s < NEXT_TASK_S
        # A loop of a GPU group pauses whenever its thread serves another loop of the group.
        is_expected = bool(task.job.gpu_group) or (self._enforces_shares and not is_tiny)
        if is_expected and not task.stopped:
            share.unreplaced.append(now_s)
        self._forget_idle()

    def drop(self, unwanted: Callable[[Assignment], bool]) -> list[Assignment]:
        """Remove and return the queued tasks for which ``unwanted`` returns true."""
        dropped: list[Assignment] = []
        for share in self._shares.values():
            dropped += filter(unwanted, share.waiting)
            share.waiting = deque(task for task in share.waiting if not unwanted(task))
        self._forget_idle()
        return dropped

    def end_job(self, job_id: str) -> None:
        """Stop reserving slots for a finished job's expected tasks."""
        self._pressures.pop(job_id, None)
        self._second_tries.pop(job_id, None)
        for pressure in self._pressures.values():
            pressure.rivals.discard(job_id)
        for job, share in self._shares.items():
            if job.job_id == job_id:
                share.unreplaced.clear()
        self._forget_idle()

    def _get_share_if_job_keeps_slot(
        self, job: JobKey | None, now_s: float, ending: int = 0
    ) -> JobShare | None:
        """Return the job's ``JobShare`` if the slot should stay with this job, and otherwise None.

        ``ending`` is the number of the job's running tasks that will have finished by then.
        """
        share = None if job is None else self._shares.get(job.whole)
        if share is None or not share.waiting or self._awaits_memory(share.job):
            return None
        if len(self._shares) == 1:
            return share
        if self._enforces_shares and len(share.running) - ending < share.slots:
            return share
        if self._enforces_shares and any(other.slot_deficit for other in self._shares.values()):
            return None
        other = self._next_share(now_s)
        if other is None:
            return share
        unserved = [each for each in self._shares.values() if each.is_unserved]
        if any(now_s - each.since_s >= NEW_JOB_WAIT_S for each in unserved):
            return None
        return None if share.used_s(now_s) - other.used_s(now_s) > TIME_SLICE_S else share

    def _next_share(self, now_s: float) -> JobShare | None:
        ready = [
            share for job, share in self._shares.items() if share.waiting and self.has_capacity(job)
        ]
        owed = [share for share in self._list_underserved_jobs() if share in ready]
        return next(iter(self._sort_in_scheduling_order(owed or ready, now_s)), None)

    def _sort_in_scheduling_order(self, shares: list[JobShare], now_s: float) -> list[JobShare]:
        """Sort waiting jobs into the order in which they get slots.

        A job without a slot comes first, unless it has the highest used time.
        """
        if len(shares) < 2:
            return shares
        used_s = {share: share.used_s(now_s) for share in shares}
        most_s = max(used_s.values())

        def rank(share: JobShare) -> tuple[float, float, int]:
            is_due = not share.running and (used_s[share] < most_s or not share.ended_s)
            quotient = 0.0 if is_due else share.sainte_lague_quotient(len(share.running))
            return quotient, used_s[share], share.waiting[0].number

        return sorted(shares, key=rank)

    def _list_underserved_jobs(self) -> list[JobShare]:
        return [
            share
            for share in self._shares.values()
            if share.waiting and self._is_below_share(share)
        ]

    def _is_below_share(self, share: JobShare) -> bool:
        return self._enforces_shares and share.slot_deficit > 0

    def _list_extra_slot_candidates(self, now_s: float) -> list[JobShare]:
        """Return the jobs that are entitled to an extra slot now, in scheduling order."""
        extra = self.running - self._slots
        shares = self._shares.values()
        owed = self._list_underserved_jobs() if extra < self._count_blocked_slots(now_s) else []
        # A new job also qualifies if it was denied a first turn, and so has a share of zero.
        if any(share.long_tasks(now_s) for share in shares):
            owed += [share for share in shares if share.is_unserved and not share.slots]
        ready = [
            share
            for share in owed
            if now_s - share.since_s >= NEW_JOB_WAIT_S
            and extra < self._extra_slots_max - bool(share.running)
            and self.has_capacity(share.job)
        ]
        return self._sort_in_scheduling_order(ready, now_s)

    def _count_blocked_slots(self, now_s: float) -> int:
        """Count the slots occupied by long tasks of jobs that are above their share."""
        return sum(
            min(len(share.long_tasks(now_s)), len(share.running) - share.slots)
            for share in self._shares.values()
            if len(share.running) > share.slots
        )

    def _receive(self, task: Assignment) -> JobShare:
        """Register a newly received task, and return its job's ``JobShare``.

        If the job was expected to replace a finished task, the new task counts as the replacement.
        """
        share = self._get_share(task)
        if share.unreplaced:
            share.unreplaced.popleft()
        return share

    def _get_share(self, task: Assignment) -> JobShare:
        job = task.job.whole
        shares = self._shares
        if job not in shares:
            weight = task.order.rules.priority
            present = [*shares.values()]
            shares[job] = self._history.create_share(job, weight, present, self._now_s())
        return shares[job]

    def _forget_idle(self) -> None:
        now_s = self._now_s()
        shares = self._shares
        for share in [share for share in shares.values() if not share.count_tasks(now_s)]:
            if self._enforces_shares:
                self._history.record_departure(share, [*shares.values()], now_s)
            del shares[share.job]


def _cancel_preemption(share: JobShare) -> list[Assignment]:
    """Cancel the preemption of a job's tasks if it is back within its share, and return them."""
    if len(share.running) > share.slots:
        return []
    spared = [task for task in share.running if task.is_preempted]
    for task in spared:
        task.is_preempted = False
    return spared


def _preempt(share: JobShare, now_s: float) -> list[Assignment]:
    """Preempt tasks of a job that uses more slots than its share, and return those tasks.

    Only long, divisible tasks are preempted.
    """
    surplus = sum(not task.is_preempted for task in share.running) - share.slots
    eligible = [
        task for task in share.long_tasks(now_s) if task.is_divisible and not task.is_preempted
    ]
    chosen = eligible[: max(0, surplus)]
    for task in chosen:
        task.is_preempted = True
        share.was_preempted = True
        share.first_turn_s = 0.0
    return chosen
