"""Counts the attempts at a job's tasks across all of its masters.

Each master numbers its attempts at a task from 0, so an attempt's number gives a lower bound on the
count. An attempt is counted only once, however many sources mention it: the winners and counts in
the ledger, the attempts that nodes are running, and those that restarted nodes had logged on disk.
An attempt is missed only if both its master and its node's log are lost.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from map_reduce.messages import AttemptId, AttemptsBegun
from map_reduce.scheduling.jobs.tasks import Task


class AttemptCounts:
    """Counts the attempts that a job's earlier masters started.

    The current master's attempts are counted in the tasks themselves.

    Args:
        epoch: the current master's epoch.
    """

    def __init__(self, epoch: int) -> None:
        self._epoch = epoch
        # (phase, task) -> (first input record, epoch) -> number of attempts
        self._earlier: dict[tuple[str, int], dict[tuple[int, int], int]] = {}

    def add(self, counts: Iterable[AttemptsBegun]) -> None:
        for begun in counts:
            if begun.epoch < self._epoch:
                known = self._earlier.setdefault((begun.phase, begun.task), {})
                key = begun.first, begun.epoch
                known[key] = max(known.get(key, 0), begun.count)

    def add_attempts(self, attempts: Iterable[AttemptId]) -> None:
        self.add(
            AttemptsBegun(id_.phase, id_.task, id_.first, id_.epoch, id_.number + 1)
            for id_ in attempts
        )

    def total(self, tasks: Iterable[Task]) -> tuple[int, int]:
        """Return the number of attempts started for these tasks, and how many were repeats."""
        attempts = begun_tasks = 0
        for task in tasks:
            begun = task.attempts_begun - task.withdrawn
            attempts += begun
            known = self._earlier.get((task.phase, task.index), {})
            # Attribute a split's earlier attempts to its first task, so that they are counted only
            # once.
            if not task.place[1]:
                attempts += sum(known.values())
            was_begun = begun or task.winner or task.attempts
            begun_tasks += bool(was_begun or any(first == task.place[1] for first, _ in known))
        return attempts, max(0, attempts - begun_tasks)

    def counts_for_shard(self, tasks: Iterable[Task]) -> tuple[AttemptsBegun, ...]:
        """Return the attempt counts to store in the ledger shard for these tasks.

        A count is omitted if it can be derived from the id of the task's winning attempt.
        """
        counts: list[AttemptsBegun] = []
        implied = set()
        for task in tasks:
            counts += self._get_task_counts(task)
            if (id_ := task.winner) is not None:
                implied.add(AttemptsBegun(task.phase, *task.place, id_.epoch, id_.number + 1))
        return tuple(begun for begun in counts if begun not in implied)

    def _get_task_counts(self, task: Task) -> Iterator[AttemptsBegun]:
        if task.attempts_begun:
            yield AttemptsBegun(task.phase, *task.place, self._epoch, task.attempts_begun)
        if not task.place[1]:
            for key, count in self._earlier.get((task.phase, task.index), {}).items():
                yield AttemptsBegun(task.phase, task.index, *key, count)
