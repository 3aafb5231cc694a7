"""Handles a worker's messages about killed child processes (see ``second_tries.py``)."""

from __future__ import annotations

import threading
import time

from msgspec.structs import replace

from map_reduce.messages.work import Cause, ChildKilled, Failed, SecondTryEnded, SecondTryReply
from map_reduce.system.machine import read_descendants_memory
from map_reduce.workers.frames import Report
from map_reduce.workers.interface import Assignment
from map_reduce.workers.pool.fair_queue import FairQueue
from map_reduce.workers.pool.handle import WorkerHandle
from map_reduce.workers.pool.idle import IdleWorkers
from map_reduce.workers.pool.kills import charge_kill, measure_workers
from map_reduce.workers.pool.memory_pressure import SMALL_WORKER_BYTES, Kill
from map_reduce.workers.pool.second_tries import Evidence


class ChildKillHandler:
    """Handles the killed children of one attempt, in its slot's thread.

    Args:
        lock: the pool's lock. Call all methods without it.
    """

    def __init__(
        self,
        task: Assignment,
        worker: WorkerHandle,
        queue: FairQueue,
        idle: IdleWorkers,
        lock: threading.Lock,
    ) -> None:
        self._task = task
        self._worker = worker
        self._queue = queue
        self._idle = idle
        self._lock = lock
        self._is_certain = False
        # The kill that is about to make the attempt fail.
        self._fatal: Kill | None = None
        with lock:
            self._tries = queue.get_second_tries(task.job)

    def handle(self, message: ChildKilled | SecondTryEnded) -> None:
        if isinstance(message, ChildKilled):
            self._handle_kill(message)
            return
        with self._lock:
            if self._tries.end(self._task, time.monotonic(), was_killed=message.was_killed):
                self._queue.lower_limit(self._task.job, self._tries.tasks_that_fit)

    def _handle_kill(self, message: ChildKilled) -> None:
        task = self._task
        with self._lock:
            pids = self._idle.list_other_pids(self._worker)
        own = [self._worker.pid, *pids.get(task.job.job_id, [])]
        has_large_peers = max(map(read_descendants_memory, own)) > SMALL_WORKER_BYTES
        is_certain = self._worker.claim_oom_kill()
        self._is_certain |= is_certain
        with self._lock:
            evidence = Evidence(is_certain, message.was_large, has_large_peers)
            is_convincing = not task.is_check and self._tries.is_convincing(evidence)
            if is_convincing and message.request:
                running = len(self._queue.list_running(task.job))
                now_s = time.monotonic()
                self._tries.add(task, message.request, running, now_s, is_certain=is_certain)
                self._make_room()
        if message.request and not is_convincing:
            self._worker.send(SecondTryReply(message.request, is_granted=False))
        elif is_convincing and not message.request:
            self._fatal = measure_workers(task.job.job_id, pids)._replace(is_certain=True)

    def _make_room(self) -> None:
        """Preempt the job's tasks. Call with the lock held."""
        for task in self._queue.list_running(self._task.job):
            task.makes_room = True
        # A guess is not worth repeating the set-up of these workers.
        if self._is_certain:
            self._idle.retire_assigned(self._task.job.job_id)

    def poll(self, report: Report) -> bool:
        """Start the attempt's next second try if possible. Return whether it was waiting."""
        task = self._task
        if report.calls is not None and report.calls.in_flight:
            return False
        with self._lock:
            if not self._tries.is_waiting(task):
                return False
            self._make_room()
            request = self._tries.grant(task, self._queue.list_running(task.job), time.monotonic())
        if request:
            self._worker.send(SecondTryReply(request, is_granted=True))
        return True

    def explain(self, failed: Failed) -> Failed:
        """If a killed child has made the attempt fail, add the cause and make room for a retry."""
        if self._fatal is None or self._task.stopped:
            return failed
        with self._lock:
            charged = charge_kill(self._queue, self._task, failed, self._fatal)
            if self._is_certain:
                self._idle.retire_assigned(self._task.job.job_id)
        # The policy retries any first failure, so a guess can make room at no cost in calls.
        is_excused = self._is_certain or self._task.order.careful
        return replace(failed, cause=charged.cause if is_excused else Cause.TASK)
