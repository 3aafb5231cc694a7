"""Computes each job's fair share of a node's slots.

Slots are divided in proportion to the jobs' weights, and rounded with the Sainte-Laguë method. No
job gets more slots than its tasks, its worker limit or the available GPUs allow. If a job's share
rounds to zero, the jobs take turns, so that their slot time is proportional to their weights. A new
job gets the first turn, unless a series of small jobs has just used it up.

The loops of a GPU group wait for each other, so they cannot take turns. A loop that gets no GPUs
*borrows* those of its group, for one task at a time.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter, deque
from collections.abc import Sequence
from enum import IntEnum

import msgspec

from map_reduce.workers.interface import Assignment, JobKey

LONG_TASK_S = 1.0
"""Run time after which a task counts as long, so that other jobs stop waiting for it to finish."""

FIRST_TURN_S_MIN = 1.0
"""Minimum length of a new job's first turn, however low its weight is."""

NEXT_TASK_S = 0.25
"""Time after a task finishes during which its master is expected to send the next one."""

NEXT_GPU_TASK_S = 10.0
"""Like ``NEXT_TASK_S``, for jobs that use GPUs.

It is longer, so that a job keeps its GPUs and its loaded model between stages.
"""

TURN_S = 5.0
"""Length of a job's turn on a slot.

A waiting job gets a slot once its weighted run time is this far behind the other jobs.
"""

GPU_TURN_S = 300.0
"""Length of a turn among jobs that compete for GPUs, where a switch can mean reloading a model."""


class JobShare(msgspec.Struct, eq=False):
    """A job's tasks on one node, and its fair share of that node's slots.

    Attributes:
        since_s: when the job first appeared on the node.
        level_s: an offset to the job's used time, so that it gets no credit for the time before it
            appeared.
        ended_s: the total run time of the job's finished tasks.
        running: the running tasks, with their start times.
        ahead: the tasks that were sent ahead to a worker, and are neither queued nor running.
        unreplaced: the finish times of tasks that the master has not yet replaced with new ones.
        slots: the number of slots to which the job is entitled.
        usable_slots: the number of slots that the job can use while it is short of memory.
        keeps_gpus: whether the job has no slot, but no other job has had GPUs since it last had
            one.
        borrows_gpus: whether the job runs on the GPUs of another loop of its group.
    """

    job: JobKey
    weight: float
    since_s: float = 0.0
    level_s: float = 0.0
    ended_s: float = 0.0
    waiting: deque[Assignment] = msgspec.field(default_factory=deque)
    running: dict[Assignment, float] = msgspec.field(default_factory=dict)
    ahead: set[Assignment] = msgspec.field(default_factory=set)
    unreplaced: deque[float] = msgspec.field(default_factory=deque)
    slots: int = 0
    usable_slots: float = math.inf
    keeps_gpus: bool = False
    borrows_gpus: bool = False
    first_turn_s: float = 0.0
    was_preempted: bool = False

    @property
    def slot_deficit(self) -> int:
        return max(0, self.slots - len(self.running))

    @property
    def is_unserved(self) -> bool:
        """Whether the job is still waiting for its first task to start."""
        return bool(self.waiting) and not (self.running or self.ended_s or self.was_preempted)

    def set_first_turn(self, others: Sequence[JobShare], debt_s: float) -> None:
        """Set the length of a new job's first turn, scaled by its relative weight.

        Args:
            debt_s: how far the preceding new jobs are ahead in used time. This job inherits their
                lead, and gets no first turn if the lead is a full turn or more. Otherwise a series
                of small jobs could starve a long one.
        """
        turn_s = _time_slices_s([self, *others])[0]
        self.level_s += min(max(0.0, debt_s), 2 * turn_s)
        if debt_s < turn_s:
            weight_max = max(share.weight for share in (self, *others))
            self.first_turn_s = max(FIRST_TURN_S_MIN, turn_s * self.weight / weight_max)

    def count_tasks(self, now_s: float) -> int:
        """Count the job's tasks on this node, including those that are expected soon."""
        wait_s = NEXT_GPU_TASK_S if self.job.gpus else NEXT_TASK_S
        while self.unreplaced and now_s - self.unreplaced[0] > wait_s:
            self.unreplaced.popleft()
        return len(self.waiting) + len(self.running) + len(self.ahead) + len(self.unreplaced)

    def is_new(self, now_s: float) -> bool:
        """Return whether the job is still in its first turn."""
        return self.run_s(now_s) < self.first_turn_s

    def run_s(self, now_s: float) -> float:
        """Return the total run time of the job's finished and running tasks."""
        return self.ended_s + sum(now_s - since_s for since_s in self.running.values())

    def used_s(self, now_s: float) -> float:
        """Return the job's used time divided by its weight, for comparison with other jobs."""
        return self.level_s + self.run_s(now_s) / self.weight

    def long_tasks(self, now_s: float) -> list[Assignment]:
        """Return the job's tasks that have run for at least ``LONG_TASK_S``, oldest first."""
        return [task for task, since_s in self.running.items() if now_s - since_s >= LONG_TASK_S]

    def sainte_lague_quotient(self, slots: int) -> float:
        """Return the job's Sainte-Laguë rank, given that it already has ``slots`` slots.

        The job with the lowest value gets the next slot.
        """
        return (slots + 0.5) / self.weight


class _Precedence(IntEnum):
    """The reasons for giving a slot to a job, from highest to lowest priority."""

    NEW = 0
    BEHIND = 1
    WEIGHT = 2


_Claim = tuple[_Precedence, float, float, float]
"""Sort key of a job's claim to one more slot. The lowest key wins."""


def least_used_s(shares: Sequence[JobShare], now_s: float) -> float:
    """Return the lowest weighted used time among the jobs, or 0 if there are no jobs."""
    return min((share.used_s(now_s) for share in shares), default=0.0)


def compete_for_gpus(shares: Sequence[JobShare]) -> bool:
    """Return whether more than one of the jobs needs GPUs."""
    return sum(share.job.gpus > 0 for share in shares) > 1


def _time_slices_s(shares: Sequence[JobShare]) -> list[float]:
    gpu_turn_s = GPU_TURN_S if compete_for_gpus(shares) else TURN_S
    return [gpu_turn_s if share.job.gpus else TURN_S for share in shares]


def clamp_used_time_lag(shares: Sequence[JobShare], now_s: float) -> None:
    """Raise the used time of any job that is more than two turns behind the waiting jobs.

    A new job starts at the lowest used time of all jobs. Without the cap, that could be hours
    behind if one job has few tasks.
    """
    passed_over = [share for share in shares if share.waiting and not share.slots]
    next_s = min((share.used_s(now_s) for share in passed_over), default=-math.inf)
    for share, turn_s in zip(shares, _time_slices_s(shares), strict=True):
        share.level_s += max(0.0, next_s - 2 * turn_s - share.used_s(now_s))


def divide_slots(shares: Sequence[JobShare], slots: float, gpus: int, now_s: float) -> None:
    """Set ``slots`` on each share to the number of slots to which its job is entitled.

    Ties are broken in favour of the previous allocation, and then by the order of the jobs.
    """
    used_s = [share.used_s(now_s) for share in shares]
    most_s = max(used_s, default=0.0)
    turns_s = _time_slices_s(shares)
    given = [0] * len(shares)

    def claim(index: int) -> tuple[_Claim, int]:
        share = shares[index]
        count = given[index]
        is_change = share.borrows_gpus or count >= max(share.slots, share.keeps_gpus)
        if not count:
            if share.is_new(now_s):
                # Prefer jobs that have barely started, in order of increasing run time. Among the
                # remaining new jobs, prefer the newest.
                run_s = min(share.run_s(now_s), FIRST_TURN_S_MIN)
                age_s = now_s - share.since_s if run_s == FIRST_TURN_S_MIN else 0.0
                return (_Precedence.NEW, run_s, age_s, is_change), index
            if (due_s := used_s[index] + turns_s[index] * is_change) < most_s:
                return (_Precedence.BEHIND, due_s, is_change, 0.0), index
        return (
            _Precedence.WEIGHT,
            share.sainte_lague_quotient(count),
            is_change,
            used_s[index],
        ), index

    claims = sorted(map(claim, range(len(shares))))
    while claims and slots:
        _, index = heapq.heappop(claims)
        share = shares[index]
        wanted = min(share.count_tasks(now_s), share.job.workers_max or math.inf)
        if given[index] < min(wanted, share.usable_slots) and share.job.gpus <= gpus:
            given[index] += 1
            slots -= 1
            gpus -= share.job.gpus
            heapq.heappush(claims, claim(index))
    are_gpus_given = any(
        share.job.gpus and count for share, count in zip(shares, given, strict=True)
    )
    for share, count in zip(shares, given, strict=True):
        had_gpus = share.keeps_gpus or bool(share.job.gpus and share.slots)
        share.slots = count
        share.keeps_gpus = had_gpus and not are_gpus_given
    _lend_gpus([share for share in shares if share.job.gpu_group], slots, gpus)


def _lend_gpus(shares: Sequence[JobShare], free_slots: float, free_gpus: int) -> None:
    """Let each loop without a slot borrow its group's GPUs, and give it a slot if one is left."""
    group_gpus: Counter[str] = Counter()
    for share in shares:
        group_gpus[share.job.gpu_group] += share.job.gpus * share.slots
    for share in shares:
        gpus = group_gpus[share.job.gpu_group]
        share.borrows_gpus = not share.slots and gpus > 0 and share.job.gpus <= gpus + free_gpus
        if share.borrows_gpus and free_slots:
            share.slots = 1
            free_slots -= 1
