"""Shares the slots of a node fairly among jobs.

A job with many tasks must not delay a job with few. So the next task is from the job that has the
fewest slots now; among equals, from the one whose tasks have used the least time; among equals,
from the one that has waited longest. Slots and time are divided by the job's weight. A new job
starts level with the one that has used least: it gets its share from now on, not for the past.

A task waits even beside a free slot if its job has as many workers as it allows, or if running
tasks have the GPUs that it needs.

Tasks are never interrupted. If long ones keep a job from its share, it is *owed* a slot, and runs
in an extra one until they end (``docs/decisions/0043-extra-slots.md``).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable

import msgspec

from map_reduce.workers.interface import Assignment, JobKey

TIME_SLICE_S = 0.05
"""How much more time than others a job can use, divided by its weight, before a slot changes to
another job: that needs another process."""

GPU_TIME_SLICE_S = 300.0
"""The same between two jobs that need GPUs: a change can mean that a model is loaded again."""


LONG_TASK_S = 1.0
"""Other jobs do not wait for the end of a task that has run for this long."""

NEW_JOB_WAIT_S = 0.25
"""A job gets no extra slot earlier: its master may still move its task to a node with room."""


class _Share(msgspec.Struct):
    """The share of one job, as long as it has tasks that wait or run."""

    used_s: float
    weight: float = 1.0
    since_s: float = 0.0
    waiting: deque[Assignment] = msgspec.field(default_factory=deque)
    running: dict[Assignment, float] = msgspec.field(default_factory=dict)  # since when
    ahead: set[Assignment] = msgspec.field(
        default_factory=set
    )  # taken from the queue, but not running yet

    @property
    def is_idle(self) -> bool:
        return not (self.waiting or self.running or self.ahead)


class FairQueue:
    """The waiting attempts of a node. Not thread-safe: its owner holds a lock.

    Args:
        now_s: monotonic seconds.
        gpus: how many the node has.
        slots: how many tasks can run, besides those of jobs that are owed a slot.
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
        self._shares: dict[JobKey, _Share] = {}

    def __len__(self) -> int:
        return sum(len(share.waiting) for share in self._shares.values())

    @property
    def running(self) -> int:
        """How many tasks have a slot."""
        return sum(len(share.running) for share in self._shares.values())

    @property
    def is_contested(self) -> bool:
        """Whether tasks wait while several jobs are here."""
        return len(self._shares) > 1 and len(self) > 0

    def put(self, task: Assignment) -> None:
        """Add a task that waits for a slot."""
        self._get_share(task).waiting.append(task)

    def has_room(self, job: JobKey) -> bool:
        """Whether the job's limits allow another of its tasks to run."""
        if not job.is_limited:
            return True
        share = self._shares.get(job)
        if share is not None and 0 < job.workers_max <= len(share.running):
            return False
        taken = sum(other.gpus * len(share.running) for other, share in self._shares.items())
        return taken + job.gpus <= self._gpus

    def begin(self, task: Assignment) -> None:
        """Note that a task gets a slot without having waited, or after it was taken ahead."""
        share = self._get_share(task)
        share.ahead.discard(task)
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
            share = next((owed for owed in self._owed(now_s) if fits(owed.waiting[0])), None)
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
        share = self._share_to_continue(job, self._now_s())
        if share is None:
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
        share = self._shares[task.job]
        share.used_s += self._now_s() - share.running.pop(task)
        self._forget_idle()

    def drop(self, unwanted: Callable[[Assignment], bool]) -> None:
        """Drop some waiting tasks."""
        for share in self._shares.values():
            share.waiting = deque(task for task in share.waiting if not unwanted(task))
        self._forget_idle()

    def _share_to_continue(self, job: JobKey | None, now_s: float) -> _Share | None:
        """The share of a slot's job, if the slot should continue with it."""
        share = None if job is None else self._shares.get(job)
        if share is None or not share.waiting:
            return None
        if len(self._shares) == 1:
            return share
        other = self._next_share(now_s)
        if other is None:
            return share
        need_gpus = share.waiting[0].job.gpus and other.waiting[0].job.gpus
        slice_s = GPU_TIME_SLICE_S if need_gpus else TIME_SLICE_S
        has_used_its_slice = self._used_s(share, now_s) - self._used_s(other, now_s) > slice_s
        return None if has_used_its_slice else share

    def _next_share(self, now_s: float) -> _Share | None:
        ready = [
            share for job, share in self._shares.items() if share.waiting and self.has_room(job)
        ]
        return min(ready, key=lambda share: self._rank(share, now_s)) if ready else None

    def _owed(self, now_s: float) -> list[_Share]:
        """The jobs that may have an extra slot now, in the order of their turns."""
        shares, extra = self._shares, self.running - self._slots
        if len(shares) < 2 or extra >= self._extra_slots_max:
            return []
        per_weight = self._slots / sum(share.weight for share in shares.values())
        long_tasks = {  # of the jobs that have more than their share
            job: sum(now_s - since_s >= LONG_TASK_S for since_s in share.running.values())
            for job, share in shares.items()
            if len(share.running) > per_weight * share.weight
        }
        blocked = sum(long_tasks.values())

        def is_owed(job: JobKey, share: _Share) -> bool:
            if not (blocked and share.waiting and self.has_room(job)):
                return False
            if not share.running:
                return now_s - share.since_s >= NEW_JOB_WAIT_S
            is_short = len(share.running) + 0.5 < per_weight * share.weight
            return is_short and extra < min(blocked, self._extra_slots_max - 1)

        owed = [share for job, share in shares.items() if is_owed(job, share)]
        return sorted(owed, key=lambda share: self._rank(share, now_s))

    def _get_share(self, task: Assignment) -> _Share:
        job = task.job
        share = self._shares.get(job)
        if share is None:
            now_s = self._now_s()
            least_s = min(
                (self._used_s(other, now_s) for other in self._shares.values()), default=0
            )
            weight = task.order.priority
            share = self._shares[job] = _Share(least_s * weight, weight, now_s)
        return share

    @staticmethod
    def _used_s(share: _Share, now_s: float) -> float:
        """How much time the job's tasks have used, divided by its weight."""
        running_s = sum(now_s - since_s for since_s in share.running.values())
        return (share.used_s + running_s) / share.weight

    def _rank(self, share: _Share, now_s: float) -> tuple[float, float, int]:
        slots = len(share.running) / share.weight
        return slots, self._used_s(share, now_s), share.waiting[0].number

    def _forget_idle(self) -> None:
        idle = [job for job, share in self._shares.items() if share.is_idle]
        for job in idle:
            del self._shares[job]
