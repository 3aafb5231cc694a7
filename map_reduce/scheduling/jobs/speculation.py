"""Decides when a slow attempt gets a backup on another node.

A task on a slow node delays the whole job once all others are done. So nodes with free
slots that no task waits for get *backup attempts* at tasks that lag (Dean and Ghemawat 2004,
section 3.6). As in LATE (Zaharia et al. 2008), an attempt is judged by the time that it still
needs, not by its progress::

    expected    the time for a task of this size, from the last committed tasks: their
                median time, or median time per byte times the size, whichever is longer
    left        elapsed * (1 - progress) / progress, progress being the share of bytes that is
                done; if it has not grown for a while, half of the elapsed time

An attempt lags if ``left`` is well over ``expected``: then a new attempt will probably end first.
If no task is committed yet, as in a job with a single task, an attempt lags after half of its time
limit.

An attempt that still waits for a slot of its node is not backed up but moved. If other jobs have
these slots, the node says so. Then the attempt goes on to the next node that may be idle, first a
few times at once, later less and less often. A backup runs on another node than the first attempt,
and never on a node that has been slow itself. A task has at most two attempts at a time, and
backups use at most a quarter of the slots.
"""

from __future__ import annotations

import math
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from map_reduce.messages import AttemptId
from map_reduce.scheduling.jobs.tasks import Attempt, NodeState, Task

BACKUP_AFTER_S_MIN = 1.0
"""Shorter attempts get no backup: it would not be worth it."""

MOVE_AFTER_S = 1.0
"""How long an attempt waits for a slot of its node before it moves to an idle node."""

MOVES_AT_ONCE = 4

MOVE_AFTER_S_MAX = 16.0
"""Behind other jobs, an attempt moves this often without a pause, then after at most this pause."""

MARGIN = 1.2
"""An attempt lags if it needs this many times the time of a new one, including its start."""

START_S = 0.5

PROGRESS_MIN = 0.05
"""Smaller progress predicts nothing."""

SLOTS_SHARE = 0.25
"""The largest share of all slots for backups, but at least two slots."""

TIMEOUT_SHARE = 0.5
SIZES_KEPT_MAX = 501
LAG_WEIGHT = 0.5


class TaskTimes:
    """How long the tasks of one phase take, from the last committed ones."""

    def __init__(self) -> None:
        self._last: deque[tuple[float, float]] = deque()  # s, s per byte
        self._seconds: list[float] = []  # of the last ones, kept sorted for the median
        self._rates: list[float] = []

    def note(self, node: NodeState, seconds: float, size_bytes: int) -> None:
        """Note how long a committed task of this size has taken on the node."""
        expected_s = self.expected_s(size_bytes)
        if expected_s:
            node.lag += LAG_WEIGHT * (seconds / expected_s - node.lag)
        if len(self._last) == SIZES_KEPT_MAX:
            for kept, old in zip((self._seconds, self._rates), self._last.popleft(), strict=True):
                del kept[bisect_left(kept, old)]
        rate = seconds / max(1, size_bytes)
        self._last.append((seconds, rate))
        insort(self._seconds, seconds)
        insort(self._rates, rate)

    def expected_s(self, size_bytes: int) -> float | None:
        """The expected time for a task of this size, or None if no task is committed."""
        if not self._last:
            return None
        return max(_median(self._seconds), _median(self._rates) * size_bytes)


def _median(ordered: list[float]) -> float:
    half = len(ordered) // 2
    return ordered[half] if len(ordered) % 2 else (ordered[half - 1] + ordered[half]) / 2


class IdleNodes(NamedTuple):
    """Nodes with a free slot that no task waits for, and the number of all nodes' slots."""

    nodes: list[NodeState]
    slots_total: int


class BackupPolicy:
    """Chooses which backups to start now.

    Args:
        timeout_s: the time limit of attempts.
        on: False: never start any.
    """

    def __init__(self, timeout_s: float, on: bool) -> None:
        self.on = on
        self._timeout_s = timeout_s
        self._times: dict[str, TaskTimes] = {}

    def note(self, attempt: Attempt, now_s: float) -> None:
        times = self._times.setdefault(attempt.task.phase, TaskTimes())
        times.note(attempt.node, now_s - attempt.since_s, attempt.size_bytes)

    def expected_s(self, attempt: Attempt) -> float | None:
        """The expected time for an attempt of its phase and size, or None if none was committed."""
        times = self._times.get(attempt.task.phase)
        return None if times is None else times.expected_s(attempt.size_bytes)

    def wanted(
        self, attempts: Mapping[AttemptId, Attempt], kind: type[Task], idle: IdleNodes, now_s: float
    ) -> Iterator[tuple[Task, NodeState]]:
        """Yield tasks of a kind to start a second time, each with its node. The caller must start
        each one before it asks for the next."""
        room = backups_max(idle.slots_total) - sum(other.backup for other in attempts.values())
        if not self.on or room <= 0:
            return
        without_backup = [
            other
            for other in attempts.values()
            if len(other.task.attempts) == 1 and isinstance(other.task, kind)
        ]
        for attempt in self._lagging(without_backup, now_s):
            node = choose_backup_node(attempt, idle.nodes)
            if node is not None:
                yield attempt.task, node
                room -= 1
                if not room:
                    return

    def to_move(
        self, attempts: Mapping[AttemptId, Attempt], kind: type[Task], idle: IdleNodes, now_s: float
    ) -> Iterator[tuple[Attempt, NodeState]]:
        """Yield attempts that wait for a slot while another node is idle, each with that node. As
        in :meth:`wanted`, one after another."""
        for attempt in [other for other in attempts.values() if other.is_queued]:
            too_early = now_s - attempt.since_s < move_after_s(attempt, now_s)
            if too_early or len(attempt.task.attempts) > 1 or not isinstance(attempt.task, kind):
                continue
            node = choose_new_node(attempt, idle.nodes, now_s)
            if node is not None:
                yield attempt, node

    def _lagging(self, attempts: list[Attempt], now_s: float) -> list[Attempt]:
        """The lagging attempts, the one that needs longest first."""
        lags = []
        for attempt in attempts:
            if lag := lag_s(attempt, self.expected_s(attempt), self._timeout_s, now_s):
                lags.append((lag, attempt))
        lags.sort(key=lambda pair: pair[0], reverse=True)
        return [attempt for _, attempt in lags]


def backups_max(slots: int) -> int:
    """How many backups can be in flight at a time."""
    return max(2, int(slots * SLOTS_SHARE))


def move_after_s(attempt: Attempt, now_s: float) -> float:
    """How long an attempt waits for a slot before it moves."""
    if not attempt.behind_others_s:
        return MOVE_AFTER_S
    if attempt.behind_others_s < now_s:
        return math.inf  # it may have started since
    pauses = attempt.task.moves - MOVES_AT_ONCE
    return 0.0 if pauses < 0 else min(MOVE_AFTER_S_MAX, MOVE_AFTER_S * 2.0 ** min(pauses, 16))


def lag_s(attempt: Attempt, expected_s: float | None, timeout_s: float, now_s: float) -> float:
    """The seconds that a lagging attempt still needs, or 0.0 if it does not lag."""
    elapsed_s = now_s - attempt.since_s
    if elapsed_s < BACKUP_AFTER_S_MIN:
        return 0.0
    if expected_s is None:
        return elapsed_s if elapsed_s >= TIMEOUT_SHARE * timeout_s else 0.0
    size_bytes = attempt.size_bytes
    progress = min(1.0, attempt.bytes_done / size_bytes) if size_bytes else 0.0
    advances = now_s - attempt.progressed_s <= max(BACKUP_AFTER_S_MIN, expected_s)
    if progress >= PROGRESS_MIN and advances:
        left_s = elapsed_s * (1 - progress) / progress
    else:
        left_s = elapsed_s / 2
    return left_s if left_s > MARGIN * (expected_s + START_S) else 0.0


def choose_new_node(attempt: Attempt, free: Iterable[NodeState], now_s: float) -> NodeState | None:
    """The node with a free slot to which this waiting attempt should move, or None."""
    return choose_backup_node(attempt, (node for node in free if node.taken_until_s <= now_s))


def choose_backup_node(attempt: Attempt, free: Iterable[NodeState]) -> NodeState | None:
    """The node with a free slot that should run a backup of this attempt, or None."""
    task = attempt.task
    fit = (
        node
        for node in free
        if node.queued < 0
        and node.member != attempt.node.member
        and node.member not in task.avoid
        and (node.reader or not task.readers_only)
        and not node.is_slow
    )
    return min(fit, key=lambda node: node.load, default=None)
