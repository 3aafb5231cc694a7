"""Gives a call a second try if its child process was killed for lack of memory.

The kernel kills the largest process, which can be a converter that a function has started. The
worker survives, so it repeats only that call, and keeps the results of its other calls::

    worker                                node
      ── ChildKilled ───────────────────▶   weighs the evidence, and can reject the request;
                                            otherwise holds back and preempts the job's tasks
      ◀─ SecondTryReply ─────────────────   when the job's other calls on this node have finished
      ── SecondTryEnded ────────────────▶   lowers the job's limit, if the call did fit

A second try runs without the job's other calls, so its failure is conclusive, and a record costs at
most one extra call. Other jobs are never held back.

Programs also kill their own children, and tools exit with status 137 for other reasons. So a second
try needs evidence. It is *certain* if the kernel's counter of OOM kills has risen. That counter
misses killers such as earlyoom, so it also suffices that the worker has had a large child while
other large children are running. That guess is abandoned once it has been wrong more often than
right.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from map_reduce.workers.interface import Assignment
from map_reduce.workers.pool.memory_pressure import HOLD_S_MIN


class Evidence(NamedTuple):
    """The signs that a child process was killed for lack of memory.

    Attributes:
        is_certain: whether the kernel has counted an OOM kill.
        was_large: as in ``ChildKilled``.
        has_large_peers: whether other children of the job's workers hold significant memory.
    """

    is_certain: bool
    was_large: bool
    has_large_peers: bool


class _Request(NamedTuple):
    task: Assignment
    number: int
    wait_s_max: float


class SecondTries:
    """A job's waiting and running second tries on one node. The pool's lock guards them.

    Attributes:
        tasks_that_fit: the number of tasks that kept their children during the latest kills.
    """

    def __init__(self) -> None:
        # The requests in order of arrival. Only the first one can be running.
        self._requests: list[_Request] = []
        self._is_running = False
        self._since_s = 0.0
        # The tasks with a request that have no call in flight.
        self._paused: set[Assignment] = set()
        self._successes = 0
        self._failures = 0
        self.tasks_that_fit = 0

    @property
    def is_busy(self) -> bool:
        """Whether a second try is waiting or running."""
        return bool(self._requests)

    def is_waiting(self, task: Assignment) -> bool:
        """Return whether a task has a request, and is not making its second try."""
        if self._is_running and self._requests[0].task is task:
            return False
        return any(request.task is task for request in self._requests)

    def is_convincing(self, evidence: Evidence) -> bool:
        """Return whether a lack of memory is likely enough to justify a second try."""
        if evidence.is_certain:
            return True
        if not evidence.was_large or self._failures > self._successes:
            return False
        # The other children can have finished or been killed just before they were measured.
        return evidence.has_large_peers or self._successes > 0 or self.is_busy

    def add(
        self, task: Assignment, number: int, running: int, now_s: float, *, is_certain: bool
    ) -> None:
        """Queue a request, given the number of the job's running tasks."""
        if not self._requests:
            self._since_s = now_s
            self.tasks_that_fit = running
        # A mere guess must not stall the job for the length of its longest call.
        wait_s_max = task.order.rules.timeout_s if is_certain or self._successes else HOLD_S_MIN
        self._requests.append(_Request(task, number, wait_s_max))
        survivors = running - len({request.task for request in self._requests})
        self.tasks_that_fit = min(self.tasks_that_fit, survivors)

    def grant(self, task: Assignment, running: Collection[Assignment], now_s: float) -> int:
        """Record that a task with a request has no call in flight.

        Returns the number of its request that can run now, or 0.
        """
        self._paused.add(task)
        first = self._requests[0]
        if self._is_running or first.task is not task:
            return 0
        self._is_running = (
            self._paused.issuperset(running) or now_s >= self._since_s + first.wait_s_max
        )
        return first.number if self._is_running else 0

    def end(self, task: Assignment, now_s: float, *, was_killed: bool) -> bool:
        """Record the outcome of a task's second try. Return whether it has proved crowding."""
        if not (self._is_running and self._requests[0].task is task):
            return False
        del self._requests[0]
        self._is_running = False
        self._since_s = now_s
        self._paused.discard(task)
        self._failures += was_killed
        self._successes += not was_killed
        return not was_killed

    def forget(self, task: Assignment) -> None:
        """Discard the requests of a task that has left its slot."""
        if self._requests and self._requests[0].task is task:
            self._is_running = False
        self._requests = [request for request in self._requests if request.task is not task]
        self._paused.discard(task)
