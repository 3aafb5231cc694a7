"""Finds the slow tasks, slow nodes and idle slots of a job or a loop, for display."""

from __future__ import annotations

import heapq
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable, Collection
from typing import NamedTuple

from map_reduce.messages.identifiers import Address
from map_reduce.messages.timeline import SLOW_TASKS_MAX, JobTasks, SlowTask
from map_reduce.scheduling.jobs.tasks import Attempt, NodeState
from map_reduce.scheduling.jobs.timeline import TimelineRecorder

SIZES_KEPT_MAX = 501
LAG_WEIGHT = 0.5
LATENCY_S = 0.1

LATE_TASKS_MIN = 3
"""Minimum number of late tasks on a slow node. Fewer are more likely to have slow records."""

OVERDUE_S_MIN = 1.0
"""Minimum time until a running task counts against its node, whose workers may be starting."""


class TaskTimes:
    """Estimates the duration of a phase's tasks from its most recently committed tasks."""

    def __init__(self) -> None:
        self._last: deque[tuple[float, float]] = deque()  # (seconds, seconds per byte)
        # The same values as in _last, but sorted, so that the medians are cheap to compute.
        self._seconds: list[float] = []
        self._rates: list[float] = []

    def record_duration(self, node: NodeState, seconds: float, size_bytes: int) -> None:
        """Record the duration of a committed task, and update its node's slowness estimate."""
        expected_s = self.expected_s(size_bytes)
        if expected_s:
            node.lag += LAG_WEIGHT * (seconds / expected_s - node.lag)
            node.tasks_timed += 1
            node.tasks_late += is_late(seconds, expected_s)
        if len(self._last) == SIZES_KEPT_MAX:
            for kept, old in zip((self._seconds, self._rates), self._last.popleft(), strict=True):
                del kept[bisect_left(kept, old)]
        rate = seconds / max(1, size_bytes)
        self._last.append((seconds, rate))
        insort(self._seconds, seconds)
        insort(self._rates, rate)

    def expected_s(self, size_bytes: int) -> float | None:
        """Return the expected duration for this input size, or None before the first commit."""
        if not self._last:
            return None
        return max(_median(self._seconds), _median(self._rates) * size_bytes)


def is_late(seconds: float, expected_s: float) -> bool:
    """Return whether a task has taken over twice as long as expected, allowing for latency."""
    return seconds > 2 * expected_s + LATENCY_S


def _median(ordered: list[float]) -> float:
    half = len(ordered) // 2
    return ordered[half] if len(ordered) % 2 else (ordered[half - 1] + ordered[half]) / 2


class RunningWork(NamedTuple):
    """The state of a job's or a loop's scheduler, as far as it shows how the work is balanced.

    Attributes:
        slots: the number of slots that the work can use.
        can_idle: whether free slots count as idle. They do not while tasks are waiting, or if the
            calls are limited on purpose.
        expected_s: returns an attempt's expected duration, or None if it is unknown.
        explain: returns a reason for an attempt's delay that only this scheduler knows, or "".
    """

    nodes: Collection[NodeState]
    attempts: Collection[Attempt]
    timeline: TimelineRecorder
    slots: int
    can_idle: bool
    expected_s: Callable[[Attempt], float | None]
    explain: Callable[[Attempt], str] = lambda attempt: ""

    def describe(self, job_id: str, epoch: int, now_s: float) -> JobTasks:
        """Describe the tasks. Takes linear time in the number of attempts and nodes."""
        slowest = heapq.nsmallest(
            SLOW_TASKS_MAX, self.attempts, key=lambda attempt: (attempt.is_queued, attempt.since_s)
        )
        running = [attempt for attempt in self.attempts if not attempt.is_queued]
        return JobTasks(
            job_id=job_id,
            epoch=epoch,
            now_ms=round(1000 * (now_s - self.timeline.began_s)),
            timeline=self.timeline.snapshot(running, now_s),
            slow=tuple(self._describe_attempt(attempt, now_s) for attempt in slowest),
            slots=self.slots,
            idle_slots=max(0, self.slots - len(self.attempts)) if self.can_idle else 0,
            slow_nodes=self._find_slow_nodes(now_s),
        )

    def _find_slow_nodes(self, now_s: float) -> tuple[Address, ...]:
        """Return the nodes on which most of the finished and overdue tasks are late."""
        slow = []
        for node in self.nodes:
            overdue = sum(self._is_overdue(attempt, now_s) for attempt in node.attempts.values())
            late = node.tasks_late + overdue
            if late >= LATE_TASKS_MIN and 2 * late > node.tasks_timed + overdue:
                slow.append(node.member.address)
        # If most nodes seem slow, the cause is in the data.
        return tuple(slow) if 2 * len(slow) <= len(self.nodes) else ()

    def _is_overdue(self, attempt: Attempt, now_s: float) -> bool:
        expected_s = self.expected_s(attempt)
        for_s = now_s - attempt.since_s
        if attempt.is_queued or not expected_s or for_s < OVERDUE_S_MIN:
            return False
        return is_late(for_s, expected_s)

    def _describe_attempt(self, attempt: Attempt, now_s: float) -> SlowTask:
        for_s = now_s - attempt.since_s
        expected_s = self.expected_s(attempt)
        size_bytes = attempt.size_bytes
        why = "runs"
        if attempt.waits:
            why = "waiting for a free slot on its node"
        elif expected_s and is_late(for_s, expected_s):
            why = f"takes {for_s / expected_s:,.1f} times as long as others of its size"
        index, first = attempt.task.place
        return SlowTask(
            phase=attempt.task.phase,
            task=index,
            first=first,
            node=attempt.node.member.address,
            for_s=for_s,
            expected_s=expected_s,
            done=min(1.0, attempt.bytes_done / size_bytes) if size_bytes else None,
            why=self.explain(attempt) or why,
        )
