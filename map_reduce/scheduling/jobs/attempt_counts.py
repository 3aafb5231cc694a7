"""Counts the attempts at a job's tasks over all its masters.

Each master numbers its attempts at a task from 0. So a number tells how many there were at least,
and the same attempt counts once, however many sources name it: the wins and counts in the ledger,
the attempts that nodes run, and those that restarted nodes have noted on their disks. An attempt
stays unknown only if it was lost together with its master and its node's notes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from map_reduce.messages import AttemptId, AttemptsBegun
from map_reduce.scheduling.jobs.tasks import Task


class AttemptCounts:
    """The attempts of earlier masters. Those of this master are counted in the tasks.

    Args:
        epoch: this master's.
    """

    def __init__(self, epoch: int) -> None:
        self._epoch = epoch
        # By phase and task, then by first input record and epoch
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
        """Return how many attempts at these tasks were begun, and how many of them are repeats."""
        attempts = begun_tasks = 0
        for task in tasks:
            begun = task.attempts_begun - task.withdrawn
            attempts += begun
            known = self._earlier.get((task.phase, task.index), {})
            if not task.place[1]:  # the first task of a split stands for all its parts
                attempts += sum(known.values())
            was_begun = begun or task.winner or task.attempts
            begun_tasks += bool(was_begun or any(first == task.place[1] for first, _ in known))
        return attempts, max(0, attempts - begun_tasks)

    def to_write(self, tasks: Iterable[Task]) -> tuple[AttemptsBegun, ...]:
        """Return the counts for the shard of these tasks, without those that its wins imply."""
        counts: list[AttemptsBegun] = []
        implied = set()
        for task in tasks:
            counts += self._counts_of(task)
            if (id_ := task.winner) is not None:
                implied.add(AttemptsBegun(task.phase, *task.place, id_.epoch, id_.number + 1))
        return tuple(begun for begun in counts if begun not in implied)

    def _counts_of(self, task: Task) -> Iterator[AttemptsBegun]:
        if task.attempts_begun:
            yield AttemptsBegun(task.phase, *task.place, self._epoch, task.attempts_begun)
        if not task.place[1]:
            for key, count in self._earlier.get((task.phase, task.index), {}).items():
                yield AttemptsBegun(task.phase, task.index, *key, count)
