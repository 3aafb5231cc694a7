"""Decides when a slow attempt gets a backup on another node.

Once all other tasks are done, a task on a slow node delays the whole job. Idle slots therefore run
*backup attempts* for such stragglers (Dean and Ghemawat 2004, section 3.6). As in LATE (Zaharia et
al. 2008), an attempt is judged by its estimated remaining time, not by its progress::

    expected    the duration of a task of this size, based on recently committed tasks: their
                median duration, or the size times their median time per byte if that is longer
    left        elapsed * (1 - progress) / progress, where progress is the fraction of bytes
                processed; half of the elapsed time if progress has stalled

An attempt is a straggler if ``left`` is well above ``expected``, so that a new attempt would
probably finish first. If no task has been committed yet, as in a job with a single task, an attempt
becomes a straggler after half of its timeout.

An attempt that is still queued on its node is moved rather than backed up. A node reports when
other jobs occupy its slots. The attempt then moves to the next node that may be idle: immediately
for the first few moves, and then with exponential backoff. A backup never runs on the same node as
the original attempt, or on a node that has been slow itself. A task has at most two concurrent
attempts, and backups use at most a quarter of the slots.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from map_reduce.messages import AttemptId
from map_reduce.scheduling.jobs.stragglers import TaskTimes
from map_reduce.scheduling.jobs.tasks import Attempt, NodeState, Task

BACKUP_AFTER_S_MIN = 1.0
"""Minimum time that an attempt must run before a backup is worthwhile."""

MOVE_AFTER_S = 1.0
"""Time that an attempt stays queued on a busy node before it is moved to an idle node."""

IMMEDIATE_MOVES = 4
"""Number of times that a task queued behind other jobs is moved before delays apply."""

MOVE_AFTER_S_MAX = 16.0
"""Maximum delay before moving a task that is queued behind other jobs."""

MARGIN = 1.2
"""Safety factor for detecting stragglers.

An attempt is a straggler if its remaining time exceeds the time needed to start and run a new
attempt by this factor.
"""

START_S = 0.5

PROGRESS_MIN = 0.05
"""Minimum progress from which an attempt's remaining time can be extrapolated."""

BACKUP_SLOTS_FRACTION = 0.25
"""Maximum fraction of the slots that backups can use. Two backups are always allowed."""

TIMEOUT_FRACTION = 0.5


class IdleNodes(NamedTuple):
    """The nodes with a free slot that no waiting task can use, and the job's total slot count."""

    nodes: list[NodeState]
    slots_total: int


class BackupPolicy:
    """Chooses which attempts to back up or move to an idle node.

    Args:
        timeout_s: the timeout of an attempt.
        on: whether backups are enabled.
    """

    def __init__(self, timeout_s: float, on: bool) -> None:
        self.on = on
        self._timeout_s = timeout_s
        self._times: dict[str, TaskTimes] = {}

    def record_duration(self, attempt: Attempt, now_s: float) -> None:
        times = self._times.setdefault(attempt.task.phase, TaskTimes())
        times.record_duration(attempt.node, now_s - attempt.since_s, attempt.size_bytes)

    def expected_s(self, attempt: Attempt) -> float | None:
        """Return an attempt's expected duration, or None if its phase has no commits yet."""
        times = self._times.get(attempt.task.phase)
        return None if times is None else times.expected_s(attempt.size_bytes)

    def wanted(
        self, attempts: Mapping[AttemptId, Attempt], kind: type[Task], idle: IdleNodes, now_s: float
    ) -> Iterator[tuple[Task, NodeState]]:
        """Yield a (task, node) pair for each backup to start, for tasks of type ``kind``.

        The caller must start each backup before requesting the next one.
        """
        capacity = backups_max(idle.slots_total) - sum(other.backup for other in attempts.values())
        if not self.on or capacity <= 0:
            return
        without_backup = [
            other
            for other in attempts.values()
            if len(other.task.attempts) == 1 and isinstance(other.task, kind)
        ]
        for attempt in self._find_stragglers(without_backup, now_s):
            node = choose_backup_node(attempt, idle.nodes)
            if node is not None:
                yield attempt.task, node
                capacity -= 1
                if not capacity:
                    return

    def choose_attempts_to_move(
        self, attempts: Mapping[AttemptId, Attempt], kind: type[Task], idle: IdleNodes, now_s: float
    ) -> Iterator[tuple[Attempt, NodeState]]:
        """Yield an (attempt, node) pair for each queued attempt that should move to an idle node.

        The caller must handle each pair before requesting the next one.
        """
        for attempt in [other for other in attempts.values() if other.is_queued]:
            too_early = now_s - attempt.since_s < move_after_s(attempt, now_s)
            if too_early or len(attempt.task.attempts) > 1 or not isinstance(attempt.task, kind):
                continue
            node = choose_new_node(attempt, idle.nodes, now_s)
            if node is not None:
                yield attempt, node

    def _find_stragglers(self, attempts: list[Attempt], now_s: float) -> list[Attempt]:
        """Return the stragglers among the attempts, longest remaining time first."""
        lags = []
        for attempt in attempts:
            if lag := lag_s(attempt, self.expected_s(attempt), self._timeout_s, now_s):
                lags.append((lag, attempt))
        lags.sort(key=lambda pair: pair[0], reverse=True)
        return [attempt for _, attempt in lags]


def backups_max(slots: int) -> int:
    """Return the maximum number of concurrent backup attempts."""
    return max(2, int(slots * BACKUP_SLOTS_FRACTION))


def move_after_s(attempt: Attempt, now_s: float) -> float:
    """Return how long an attempt should stay queued before it moves to another node."""
    if not attempt.behind_others_s:
        return MOVE_AFTER_S
    if attempt.behind_others_s < now_s:
        # The node's report is not current, so the attempt may have started since.
        return math.inf
    pauses = attempt.task.moves - IMMEDIATE_MOVES
    return 0.0 if pauses < 0 else min(MOVE_AFTER_S_MAX, MOVE_AFTER_S * 2.0 ** min(pauses, 16))


def lag_s(attempt: Attempt, expected_s: float | None, timeout_s: float, now_s: float) -> float:
    """Return a straggler's estimated remaining time, or 0.0 if the attempt is not a straggler."""
    elapsed_s = now_s - attempt.since_s
    if elapsed_s < BACKUP_AFTER_S_MIN:
        return 0.0
    if expected_s is None:
        return elapsed_s if elapsed_s >= TIMEOUT_FRACTION * timeout_s else 0.0
    size_bytes = attempt.size_bytes
    progress = min(1.0, attempt.bytes_done / size_bytes) if size_bytes else 0.0
    advances = now_s - attempt.progressed_s <= max(BACKUP_AFTER_S_MIN, expected_s)
    if progress >= PROGRESS_MIN and advances:
        left_s = elapsed_s * (1 - progress) / progress
    else:
        left_s = elapsed_s / 2
    return left_s if left_s > MARGIN * (expected_s + START_S) else 0.0


def choose_new_node(attempt: Attempt, free: Iterable[NodeState], now_s: float) -> NodeState | None:
    """Return the idle node to which a queued attempt should move, or None."""
    return choose_backup_node(attempt, (node for node in free if node.taken_until_s <= now_s))


def choose_backup_node(attempt: Attempt, free: Iterable[NodeState]) -> NodeState | None:
    """Return the idle node that should run a backup of an attempt, or None."""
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
