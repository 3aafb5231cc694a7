"""A simulated node that runs the real lender and slot queue, with simulated workers."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import count
from pathlib import Path
from typing import NoReturn, cast

from map_reduce.messages.base import Message
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.loops import GetLoopEvents
from map_reduce.messages.splits import InlineItems
from map_reduce.messages.work import (
    AttemptId,
    Failed,
    Failure,
    Functions,
    LaneWork,
    MapWork,
    Outcome,
    StartAttempt,
    TaskRules,
)
from map_reduce.scheduling.loops.lender import Lender, LenderHooks
from map_reduce.scheduling.loops.scheduler import NO_MASTER
from map_reduce.server.health import INTERVAL_S as HEALTH_INTERVAL_S
from map_reduce.testing.virtual_cluster.world import VirtualTime
from map_reduce.workers.interface import Assignment, WorkerPool, matches
from map_reduce.workers.pool.fair_queue import FairQueue
from map_reduce.workers.pool.kills import charge_kill
from map_reduce.workers.pool.memory_pressure import Kill
from map_reduce.workers.pool.pool import SHARES_CHECK_S
from simulation.loops.workers import (
    LoopWorker,
    SimulatedBatch,
    SimulatedCallStream,
    SimulatedWorker,
    WorkerObserver,
)

HOLD_S = 10.0

WORKER_BYTES = 1 << 30
"""The size of each worker while a node has memory for only one."""


class LendingPool:
    """A simulated worker pool with the parts of ``workers/pool/pool.py`` that a lender uses.

    Attributes:
        jobs: the jobs that have processes on this node. Those processes keep their models loaded.
        is_disconnected: whether all calls on this node fail with connection errors.
    """

    def __init__(self, time: VirtualTime, slots: int, judges: Mapping[str, WorkerObserver]) -> None:
        self.time = time
        self.slots = slots
        self.is_disconnected = False
        self.queue = FairQueue(time.now_s, 0, slots, slots + 1)
        self.workers: list[SimulatedWorker] = []
        self.jobs: set[str] = set()
        # Waiting tasks are tracked separately, so that the judge does not depend on the queue.
        self._waiting: set[Assignment] = set()
        self._judges = judges
        self._numbers = count()
        self._is_watched = False

    def submit(self, task: Assignment) -> None:
        task.number = next(self._numbers)
        self.jobs.add(task.order.attempt.job_id)
        if self.queue.running < self.slots and self.queue.can_bypass(task.job):
            self.queue.mark_running(task)
            self._start(task)
        else:
            self.queue.put(task)
            self._waiting.add(task)
        if not self._is_watched and self.queue.is_contested:
            self._enforce_shares()

    def stop(self, job_id: str, *further: str | int) -> None:
        self._drop(lambda task: matches(task.order.attempt, job_id, *further))
        for worker in [*self.workers]:
            if matches(worker.order.attempt, job_id, *further):
                worker.task.stopped = True
                self._free(worker)
        if not further:
            self.queue.end_job(job_id)
            self.jobs.discard(job_id)

    def withdraw(self, attempt: AttemptId) -> bool:
        return self._drop(lambda task: task.order.attempt == attempt)

    def _drop(self, is_unwanted: Callable[[Assignment], bool]) -> bool:
        dropped = self.queue.drop(is_unwanted)
        self._waiting.difference_update(dropped)
        return bool(dropped)

    def end(self, worker: SimulatedWorker, outcome: Outcome) -> None:
        self._free(worker)
        worker.task.ended(outcome, None)

    @property
    def waiting_jobs(self) -> set[str]:
        return {task.order.attempt.job_id for task in self._waiting}

    @property
    def running_jobs(self) -> set[str]:
        return {worker.order.attempt.job_id for worker in self.workers}

    def add_other_job(self, job_id: str, tasks: int) -> None:
        """Submit tasks of a competing job, which run until they are stopped."""
        for number in range(tasks):
            id_ = AttemptId(job_id, "map", number, 0)
            functions = Functions(b"", None, b"")
            work = MapWork(InlineItems(b"", 1, 0, keyed=False), 1)
            order = StartAttempt(id_, 1, NO_MASTER, functions, work, TaskRules(), careful=False)
            self.submit(Assignment(order, LocalInput(), _ignore))

    def kill_crowded_worker(self) -> None:
        """Kill a loop's worker, as the OOM guard does, if several are running."""
        workers = [worker for worker in self.workers if isinstance(worker, LoopWorker)]
        if len(workers) > 1:
            victim = workers.pop()
            sizes: dict[str, list[int]] = {}
            for worker in workers:
                sizes.setdefault(worker.task.job.job_id, []).append(WORKER_BYTES)
            siblings = sizes.pop(victim.task.job.job_id, [])
            kill = Kill(WORKER_BYTES, siblings, sizes, 2 * WORKER_BYTES, is_certain=True)
            failed = charge_kill(self.queue, victim.task, Failed(Failure("", ""), retry=True), kill)
            victim.crash(is_killed=True, cause=failed.cause)
            if not self._is_watched:
                self._enforce_shares()

    def close(self) -> None:
        for job_id in sorted(self.jobs):
            self.stop(job_id)

    def _free(self, worker: SimulatedWorker) -> None:
        worker.up = False
        self.workers.remove(worker)
        self.queue.end(worker.task)
        if (task := self.queue.take(worker.task.job)) is not None:
            self._start(task)

    def _start(self, task: Assignment) -> None:
        self._waiting.discard(task)
        if (judge := self._judges.get(task.order.attempt.job_id)) is None:
            self.workers.append(SimulatedWorker(self, task))
        else:
            kind = SimulatedCallStream if isinstance(task.order.work, LaneWork) else SimulatedBatch
            self.workers.append(kind(self, task, judge))

    def _enforce_shares(self) -> None:
        self.queue.rebalance()
        while (task := self.queue.take()) is not None:
            self._start(task)
        self._is_watched = self.queue.is_contested
        if self._is_watched:
            self.time.after(SHARES_CHECK_S, self._enforce_shares)


class LendingNode:
    """One incarnation of a simulated node that runs attempts for loops.

    Attributes:
        attendances: for each request by which a script shows that it is present, a function that
            returns whether the request's connection is still open.
    """

    def __init__(self, pool: LendingPool, folder: Path) -> None:
        self.pool = pool
        self.folder = folder
        self.is_alive = self.is_reachable = True
        self.attendances: dict[str, Callable[[], bool]] = {}
        hooks = LenderHooks(self._on_events, str, _ignore, _ignore, _ignore, _no_cache, _no_cache)
        self.lender = Lender(cast(WorkerPool, pool), 0, folder, hooks)
        self._handlers = self.lender.answers()
        self._held: dict[GetLoopEvents, Callable[[Message], None]] = {}
        self._clear_absent()

    def ask(self, message: Message, reply: Callable[[Message], None]) -> None:
        if isinstance(message, GetLoopEvents) and not self.lender.has_events(message):
            self._held[message] = reply
            self.pool.time.after(HOLD_S, self._release, message, reply)
        else:
            reply(self._handlers[type(message)](message))

    def die(self) -> None:
        self.is_alive = self.is_reachable = False
        self.pool.close()
        for message, reply in [*self._held.items()]:
            # The node is already unreachable, so this reply is never delivered.
            self._release(message, reply)

    def list_holdings(self, job_id: str) -> Sequence[str]:
        """Return the resources that the node still holds for a loop.

        A simulated loop's code file can be recognized because it contains the loop's id.
        """
        files = [path.name for path in self.folder.glob("*") if path.read_text() == job_id]
        return files + ["slots or processes"] * (job_id in self.pool.jobs)

    def _on_events(self, job_id: str) -> None:
        self.pool.time.after(0, self._release_ready, job_id)

    def _release_ready(self, job_id: str) -> None:
        for message, reply in [*self._held.items()]:
            if message.job_id == job_id and self.lender.has_events(message):
                self._release(message, reply)

    def _release(self, message: GetLoopEvents, reply: Callable[[Message], None]) -> None:
        if self._held.get(message) is reply:
            del self._held[message]
            reply(self._handlers[GetLoopEvents](message))

    def _clear_absent(self) -> None:
        if self.is_alive:
            self.lender.clear_disconnected_clients(lambda name: self.attendances.get(name, bool)())
            self.pool.time.after(HEALTH_INTERVAL_S, self._clear_absent)


def _ignore(*_: object) -> None:
    """Discard the output and history events of a simulated node."""


def _no_cache(*_: object) -> NoReturn:
    raise AssertionError("simulated loops have no cache")
