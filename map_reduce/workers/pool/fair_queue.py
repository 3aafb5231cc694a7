"""Shares the slots of a node fairly among jobs.

While tasks are short, it is enough to choose well when a slot comes free. The next task is from the
job that has the fewest slots for its weight; among equals, from the one that has used the least
time; among equals, from the one that has waited longest. A new job starts level with the one that
has used least: it gets its share from now on, not for the past.

Long tasks free no slots, and GPUs are slow to change hands. Then the division of ``fair_shares.py``
is enforced (``docs/decisions/0043-preemption-and-extra-slots.md``):

1. A job that has fewer slots than it should is *owed* the next free slot, and GPUs for it. Between
   two of its tasks, these stay free rather than go to a long task.
2. If long tasks have its slots, it runs beside them in extra slots.
3. If that lasts, or cannot be done, those tasks are *preempted*: they end after their current
   record, and give the others back to their master.

A task waits even beside a free slot if its job has as many workers as it allows, or if running
tasks have the GPUs that it needs.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable

from map_reduce.workers.interface import Assignment, JobKey
from map_reduce.workers.pool.fair_shares import (
    NEXT_TASK_S,
    JobShare,
    compete_for_gpus,
    divide_slots,
    limit_lags,
)
from map_reduce.workers.pool.share_history import ShareHistory

TIME_SLICE_S = 0.05
"""How much more time than others a job can use, divided by its weight, before a slot changes to
another job: that needs another process."""

NEW_JOB_WAIT_S = 0.25
"""After this time, a new job gets an extra slot, or the next free one whatever its weight. Until
then, its master may still move its task to a node with room."""

PREEMPT_AFTER_S = 1.0
"""How long jobs can have more than their shares. A small job beside them has ended by then."""


class FairQueue:
    """The waiting attempts of a node. Not thread-safe: its owner holds a lock.

    Args:
        now_s: monotonic seconds.
        gpus: how many the node has.
        slots: how many tasks can run, besides those in extra slots.
        extra_slots_max: how many of these can run. The last is for a job that has no slot.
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
        self._shares: dict[JobKey, JobShare] = {}  # by ``JobKey.whole``
        self._history = ShareHistory()
        self._enforces_shares = False
        self._unfair_since_s = math.inf  # since when some job has more slots than it should

    def __len__(self) -> int:
        return sum(len(share.waiting) for share in self._shares.values())

    @property
    def running(self) -> int:
        """How many tasks have a slot."""
        return sum(len(share.running) for share in self._shares.values())

    @property
    def is_contested(self) -> bool:
        """Whether several jobs are here and tasks wait or run in extra slots, or a task is
        preempted. As long as that is so, call :meth:`rebalance` several times a second."""
        if len(self._shares) > 1 and (len(self) > 0 or self.running > self._slots):
            return True
        preempted_jobs = (share for share in self._shares.values() if share.was_preempted)
        return any(task.is_preempted for share in preempted_jobs for task in share.running)

    def keeps_others_waiting(self, job: JobKey) -> bool:
        """Whether another job waits for a slot or for GPUs, and not for its own workers."""
        return any(
            share.waiting and not 0 < other.workers_max <= len(share.running)
            for other, share in self._shares.items()
            if other != job.whole
        )

    def rebalance(self) -> list[Assignment]:
        """Divide the slots anew. Returns the tasks whose ``is_preempted`` has changed."""
        self._forget_idle()
        now_s = self._now_s()
        shares = [*self._shares.values()]
        divide_slots(shares, self._slots, self._gpus, now_s)
        limit_lags(shares, now_s)
        self._enforces_shares = (
            self._count_blocked_slots(now_s) > 0
            or compete_for_gpus(shares)
            or any(share.was_preempted for share in shares)
        )
        is_fair = all(len(share.running) <= share.slots for share in shares)
        self._unfair_since_s = math.inf if is_fair else min(self._unfair_since_s, now_s)
        changed = [task for share in shares for task in _spare(share)]
        if now_s - self._unfair_since_s >= PREEMPT_AFTER_S:
            changed += [task for share in shares for task in _preempt(share, now_s)]
        return changed

    def put(self, task: Assignment) -> None:
        """Add a task that waits for a slot."""
        self._receive(task).waiting.append(task)

    def has_room(self, job: JobKey) -> bool:
        """Whether the job's limits and the shares of others allow another of its tasks to run."""
        share = self._shares.get(job.whole)
        if share is not None and 0 < job.workers_max <= len(share.running):
            return False
        if share is not None and self._enforces_shares and not self._is_short(share):
            is_slow = share.was_preempted or share.long_tasks(self._now_s())
            kept = sum(other.slots_missing for other in self._shares.values())
            if is_slow and self.running + kept >= self._slots:
                return False
        return not job.gpus or self._has_gpus_for(job)

    def _has_gpus_for(self, job: JobKey) -> bool:
        """Whether GPUs are free. Among several jobs, they go only where the division says."""
        share = self._shares.get(job.whole)
        holders = [other for other in self._shares.values() if other.job.gpus]
        is_alone = all(other is share for other in holders)
        if not (is_alone or (share is not None and self._is_short(share))):
            return False
        taken = sum(other.job.gpus * len(other.running) for other in holders)
        return taken + job.gpus <= self._gpus

    def begin(self, task: Assignment) -> None:
        """Note that a task gets a slot without having waited, or after it was taken ahead."""
        share = self._get_share(task)
        if task in share.ahead:
            share.ahead.remove(task)
        else:
            self._receive(task)
        share.running[task] = self._now_s()

    def take(
        self, last: JobKey | None = None, fits: Callable[[Assignment], bool] = lambda task: True
    ) -> Assignment | None:
        """Take the next task, which gets a slot now. Returns None if none waits.

        Args:
            last: the slot's previous job. The slot continues with it, since its process has the
                functions, unless it is another job's turn.
            fits: whether there is memory for a task in an extra slot.
        """
        now_s = self._now_s()
        if self.running < self._slots:
            share = self._share_to_continue(last, now_s) or self._next_share(now_s)
        else:
            owed = self._owed_extra_slots(now_s)
            share = next((share for share in owed if fits(share.waiting[0])), None)
        if share is None:
            return None
        task = share.waiting.popleft()
        share.running[task] = now_s
        return task

    def take_ahead(self, job: JobKey) -> Assignment | None:
        """Take the next task of this job, for a slot that will soon be free. Returns None if it is
        another job's turn. Then call :meth:`begin` or :meth:`put_back` for the task."""
        if self.running > self._slots:
            return None
        share = self._share_to_continue(job, self._now_s(), ending=1)
        if share is None or share.waiting[0].job != job:
            return None
        task = share.waiting.popleft()
        share.ahead.add(task)
        return task

    def put_back(self, task: Assignment) -> None:
        """Return a task that was taken ahead. It is the next of its job again."""
        share = self._get_share(task)
        share.ahead.discard(task)
        share.waiting.appendleft(task)

    def forget(self, task: Assignment) -> None:
        """Forget a task that was taken ahead and is no longer wanted."""
        self._get_share(task).ahead.discard(task)
        self._forget_idle()

    def end(self, task: Assignment) -> None:
        """Note that a task has left its slot."""
        share = self._shares[task.job.whole]
        now_s = self._now_s()
        share.ended_s += now_s - share.running.pop(task)
        is_tiny = share.ended_s < NEXT_TASK_S
        if self._enforces_shares and not (is_tiny or task.stopped):
            share.unreplaced.append(now_s)
        self._forget_idle()

    def drop(self, unwanted: Callable[[Assignment], bool]) -> list[Assignment]:
        """Drop some waiting tasks, and return them."""
        dropped: list[Assignment] = []
        for share in self._shares.values():
            dropped += filter(unwanted, share.waiting)
            share.waiting = deque(task for task in share.waiting if not unwanted(task))
        self._forget_idle()
        return dropped

    def end_job(self, job_id: str) -> None:
        """Expect no more tasks of a job."""
        for job, share in self._shares.items():
            if job.job_id == job_id:
                share.unreplaced.clear()
        self._forget_idle()

    def _share_to_continue(
        self, job: JobKey | None, now_s: float, ending: int = 0
    ) -> JobShare | None:
        """The share of a slot's job, if the slot should continue with it. ``ending``: how many of
        its running tasks will have ended by then."""
        share = None if job is None else self._shares.get(job.whole)
        if share is None or not share.waiting:
            return None
        if len(self._shares) == 1:
            return share
        if self._enforces_shares and len(share.running) - ending < share.slots:
            return share
        if self._enforces_shares and any(other.slots_missing for other in self._shares.values()):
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
            share for job, share in self._shares.items() if share.waiting and self.has_room(job)
        ]
        owed = [share for share in self._owed() if share in ready]
        return next(iter(self._in_turn(owed or ready, now_s)), None)

    def _in_turn(self, shares: list[JobShare], now_s: float) -> list[JobShare]:
        """Sort jobs that wait. One without a slot comes first, unless it has used the most time."""
        if len(shares) < 2:
            return shares
        used_s = {share: share.used_s(now_s) for share in shares}
        most_s = max(used_s.values())

        def rank(share: JobShare) -> tuple[float, float, int]:
            is_due = not share.running and (used_s[share] < most_s or not share.ended_s)
            quotient = 0.0 if is_due else share.quotient(len(share.running))
            return quotient, used_s[share], share.waiting[0].number

        return sorted(shares, key=rank)

    def _owed(self) -> list[JobShare]:
        return [share for share in self._shares.values() if share.waiting and self._is_short(share)]

    def _is_short(self, share: JobShare) -> bool:
        return self._enforces_shares and share.slots_missing > 0

    def _owed_extra_slots(self, now_s: float) -> list[JobShare]:
        """The jobs that may have an extra slot now, in the order of their turns."""
        extra = self.running - self._slots
        shares = self._shares.values()
        owed = self._owed() if extra < self._count_blocked_slots(now_s) else []
        if any(share.long_tasks(now_s) for share in shares):  # also for a job without a first turn
            owed += [share for share in shares if share.is_unserved and not share.slots]
        ready = [
            share
            for share in owed
            if now_s - share.since_s >= NEW_JOB_WAIT_S
            and extra < self._extra_slots_max - bool(share.running)
            and self.has_room(share.job)
        ]
        return self._in_turn(ready, now_s)

    def _count_blocked_slots(self, now_s: float) -> int:
        """How many slots have long tasks of jobs that should not have these slots."""
        return sum(
            min(len(share.long_tasks(now_s)), len(share.running) - share.slots)
            for share in self._shares.values()
            if len(share.running) > share.slots
        )

    def _receive(self, task: Assignment) -> JobShare:
        """Return the share of a task that has just come."""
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
                self._history.note_departure(share, [*shares.values()], now_s)
            del shares[share.job]


def _spare(share: JobShare) -> list[Assignment]:
    """Let preempted tasks go on if their slots are no longer needed."""
    if len(share.running) > share.slots:
        return []
    spared = [task for task in share.running if task.is_preempted]
    for task in spared:
        task.is_preempted = False
    return spared


def _preempt(share: JobShare, now_s: float) -> list[Assignment]:
    """Preempt the long tasks that a job has beyond its share, as far as they can be."""
    surplus = sum(not task.is_preempted for task in share.running) - share.slots
    able = [task for task in share.long_tasks(now_s) if task.is_divisible and not task.is_preempted]
    chosen = able[: max(0, surplus)]
    for task in chosen:
        task.is_preempted = True
        share.was_preempted = True
        share.first_turn_s = 0.0
    return chosen
