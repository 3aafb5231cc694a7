"""Decides how many of a node's slots each job should have.

Slots are divided by the jobs' weights, and rounded as the seats of a parliament are (Sainte-Laguë).
No job gets more than it has tasks, workers or GPUs for. If a job's part rounds to nothing, jobs
take turns, so that their time in slots follows their weights. A new job has the first turn, unless
a stream of small jobs has just had it.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Sequence
from enum import IntEnum

import msgspec

from map_reduce.workers.interface import Assignment, JobKey

LONG_TASK_S = 1.0
"""Other jobs do not wait for the end of a task that has run for this long."""

FIRST_TURN_S_MIN = 1.0
"""The first turn of a job with a low weight is not shorter than this."""

NEXT_TASK_S = 0.25
"""For this long after a task's end, its master is expected to send another."""

NEXT_GPU_TASK_S = 10.0
"""The same for a job with GPUs. It keeps them from one stage to the next, with its model."""

TURN_S = 5.0
"""A job without a slot gets one when others have used this much more time, divided by weights."""

GPU_TURN_S = 300.0
"""The same among jobs that need GPUs: a change can mean that a model is loaded again."""


class JobShare(msgspec.Struct, eq=False):
    """One job's tasks on a node, and its share of the slots."""

    job: JobKey
    weight: float
    since_s: float = 0.0  # when it came
    level_s: float = 0.0  # counts as used, so that it has no claim for the time before it came
    ended_s: float = 0.0  # the time of its tasks that have ended
    waiting: deque[Assignment] = msgspec.field(default_factory=deque)
    running: dict[Assignment, float] = msgspec.field(default_factory=dict)  # since when
    ahead: set[Assignment] = msgspec.field(default_factory=set)  # neither waiting nor running
    unreplaced: deque[float] = msgspec.field(default_factory=deque)  # when tasks have ended
    slots: int = 0  # how many it should have
    keeps_gpus: bool = False  # it has no slot, but no other job has had GPUs since it had one
    first_turn_s: float = 0.0
    was_preempted: bool = False

    @property
    def slots_missing(self) -> int:
        return max(0, self.slots - len(self.running))

    @property
    def is_unserved(self) -> bool:
        """Whether its first task still waits."""
        return bool(self.waiting) and not (self.running or self.ended_s or self.was_preempted)

    def set_first_turn(self, others: Sequence[JobShare], debt_s: float) -> None:
        """Give a job that has just come its first turn, which is shorter beside higher weights.

        Args:
            debt_s: how far the new jobs before it have got ahead. It starts there, and has no first
                turn if that is a turn or more. Otherwise small jobs could starve a long one.
        """
        turn_s = _turns_s([self, *others])[0]
        self.level_s += min(max(0.0, debt_s), 2 * turn_s)
        if debt_s < turn_s:
            weight_max = max(share.weight for share in (self, *others))
            self.first_turn_s = max(FIRST_TURN_S_MIN, turn_s * self.weight / weight_max)

    def count_tasks(self, now_s: float) -> int:
        """How many tasks it has here, with those that are expected in place of ended ones."""
        wait_s = NEXT_GPU_TASK_S if self.job.gpus else NEXT_TASK_S
        while self.unreplaced and now_s - self.unreplaced[0] > wait_s:
            self.unreplaced.popleft()
        return len(self.waiting) + len(self.running) + len(self.ahead) + len(self.unreplaced)

    def is_new(self, now_s: float) -> bool:
        """Whether it is in its first turn."""
        return self.run_s(now_s) < self.first_turn_s

    def run_s(self, now_s: float) -> float:
        """How long its tasks have run."""
        return self.ended_s + sum(now_s - since_s for since_s in self.running.values())

    def used_s(self, now_s: float) -> float:
        """How much time it has used, divided by its weight, for comparing it with others."""
        return self.level_s + self.run_s(now_s) / self.weight

    def long_tasks(self, now_s: float) -> list[Assignment]:
        """Its tasks that others do not wait for, the oldest first."""
        return [task for task, since_s in self.running.items() if now_s - since_s >= LONG_TASK_S]

    def quotient(self, slots: int) -> float:
        """The job with the lowest quotient gets the next slot. ``slots``: those that it has."""
        return (slots + 0.5) / self.weight


class _Precedence(IntEnum):
    """The reasons for which a job gets a slot, the strongest first."""

    NEW = 0
    BEHIND = 1
    WEIGHT = 2


_Claim = tuple[_Precedence, float, float, float]
"""A job's claim to one more slot. The lowest one wins."""


def least_used_s(shares: Sequence[JobShare], now_s: float) -> float:
    """The time of the job that has used least."""
    return min((share.used_s(now_s) for share in shares), default=0.0)


def compete_for_gpus(shares: Sequence[JobShare]) -> bool:
    """Whether several of the jobs need GPUs."""
    return sum(share.job.gpus > 0 for share in shares) > 1


def _turns_s(shares: Sequence[JobShare]) -> list[float]:
    gpu_turn_s = GPU_TURN_S if compete_for_gpus(shares) else TURN_S
    return [gpu_turn_s if share.job.gpus else TURN_S for share in shares]


def limit_lags(shares: Sequence[JobShare], now_s: float) -> None:
    """Let no job be more than two turns behind those that wait for theirs. A new job starts level
    with the one that has used least, which can be hours behind if it has few tasks."""
    passed_over = [share for share in shares if share.waiting and not share.slots]
    next_s = min((share.used_s(now_s) for share in passed_over), default=-math.inf)
    for share, turn_s in zip(shares, _turns_s(shares), strict=True):
        share.level_s += max(0.0, next_s - 2 * turn_s - share.used_s(now_s))


def divide_slots(shares: Sequence[JobShare], slots: float, gpus: int, now_s: float) -> None:
    """Set how many slots each job should have. Among equal claims, the previous division holds,
    and then the order of the jobs."""
    used_s = [share.used_s(now_s) for share in shares]
    most_s = max(used_s, default=0.0)
    turns_s = _turns_s(shares)
    given = [0] * len(shares)

    def claim(index: int) -> tuple[_Claim, int]:
        share = shares[index]
        count = given[index]
        is_change = count >= max(share.slots, share.keeps_gpus)
        if not count:
            if share.is_new(now_s):
                # Those that have hardly begun come first, in order; of the others, the latest.
                run_s = min(share.run_s(now_s), FIRST_TURN_S_MIN)
                age_s = now_s - share.since_s if run_s == FIRST_TURN_S_MIN else 0.0
                return (_Precedence.NEW, run_s, age_s, is_change), index
            if (due_s := used_s[index] + turns_s[index] * is_change) < most_s:
                return (_Precedence.BEHIND, due_s, is_change, 0.0), index
        return (_Precedence.WEIGHT, share.quotient(count), is_change, used_s[index]), index

    claims = sorted(map(claim, range(len(shares))))
    while claims and slots:
        _, index = heapq.heappop(claims)
        share = shares[index]
        wanted = min(share.count_tasks(now_s), share.job.workers_max or math.inf)
        if given[index] < wanted and share.job.gpus <= gpus:
            given[index] += 1
            slots = slots - 1
            gpus = gpus - share.job.gpus
            heapq.heappush(claims, claim(index))
    are_gpus_given = any(
        share.job.gpus and count for share, count in zip(shares, given, strict=True)
    )
    for share, count in zip(shares, given, strict=True):
        had_gpus = share.keeps_gpus or bool(share.job.gpus and share.slots)
        share.slots, share.keeps_gpus = count, had_gpus and not are_gpus_given
