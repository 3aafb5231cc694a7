"""Runs attempts in a node's worker processes, with a queue and a thread for each slot.

Parts::

    submit ──▶ queue ──▶ slot thread ◀── socket ──▶ worker process of the job
                             │   ▲
                             │   └── takes it, gives it back ──▶ idle workers
                             └──▶ ended(outcome, path)

A worker process belongs to one job, from its first attempt to its end. Spare processes stand ready
for new jobs (``idle.py``). ``slot.py`` supervises the attempts.

A client that submits a job waits for the check of its functions and for its sample. These have
their own slots, so they begin at once even if other jobs' tasks run for hours.

Callbacks run in the slot's thread, which does nothing else meanwhile. So they must leave slow work
to other threads. Leaving all work to them would cost a short task more than its callback does.
"""

from __future__ import annotations

import itertools
import os
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from pathlib import Path

from map_reduce.errors import Refused
from map_reduce.messages.work import Outcome, Rest, Running, WrittenLine
from map_reduce.util.lazy import LazyLogger
from map_reduce.util.machine import read_process_memory
from map_reduce.workers.interface import Assignment, OutputData, matches
from map_reduce.workers.pool.fair_queue import FairQueue
from map_reduce.workers.pool.idle import HOLDING_IDLE_S_MAX, IdleWorkers
from map_reduce.workers.pool.slot import Slot
from map_reduce.workers.pool.spawner import WorkerSpawner

log = LazyLogger(__name__)
JOIN_WAIT_S = 10.0

CHECKS_MAX = 4
"""Checks and samples that run at the same time, besides the tasks in the slots."""


class ProcessWorkerPool:
    """Runs attempts in processes of their jobs (a ``WorkerPool``).

    Args:
        slots: how many attempts run at the same time.
        spawner: starts the processes; the pool closes it. Attempts' files are in the scratch folder
            of its launch, and are deleted at close unless they were handed over.
        tasks_per_worker_max: a process is replaced after this many attempts.
        warm: how many processes to start now; the others start when there is work.
        gpus: those of the node.
        holding_idle_s_max: how long a process with values of ``per_worker`` waits for its job.
    """

    def __init__(
        self,
        slots: int,
        spawner: WorkerSpawner,
        *,
        tasks_per_worker_max: int,
        warm: int = 1,
        gpus: Sequence[str] = (),
        holding_idle_s_max: float = HOLDING_IDLE_S_MAX,
    ) -> None:
        self.slots = slots
        self._lock = threading.Lock()
        self._unreported: set[Assignment] = set()
        self._numbers = itertools.count()
        self._closed = False
        self._spawner = spawner
        self._attempts_max = tasks_per_worker_max
        self._idle = IdleWorkers(
            spawner,
            self._lock,
            slots=slots,
            spares=warm,
            gpus=gpus,
            holding_idle_s_max=holding_idle_s_max,
        )
        self._tasks = _SlotGroup("slot", slots, len(gpus))
        self._checks = _SlotGroup("check", CHECKS_MAX)
        os.register_at_fork(after_in_child=_disown_after_fork(self))

    def submit(self, task: Assignment) -> None:
        """Run an attempt when a slot is free; see
        :class:`map_reduce.workers.interface.WorkerPool`."""
        with self._lock:
            if self._closed:
                raise Refused("the node is stopping and accepts no more tasks")
            task.number = next(self._numbers)
            self._unreported.add(task)
            group = self._group_for(task)
            if not self._assign_slot(group, task):
                group.queue.put(task)

    def _group_for(self, task: Assignment) -> _SlotGroup:
        return self._checks if task.is_check else self._tasks

    def _assign_slot(self, group: _SlotGroup, task: Assignment) -> bool:
        """Give the attempt to a free slot, if there is one. Call with the lock held."""
        if not (group.has_free_slot() and group.queue.has_room(task.job)):
            return False
        group.queue.begin(task)
        self._occupy_slot(group, task)
        return True

    def _occupy_slot(self, group: _SlotGroup, task: Assignment) -> None:
        free = (slot for slot in group.slots if slot.task is None)
        slot = next(free, None) or self._open_slot(group)
        slot.task = task
        slot.wake()

    def _fill_slots(self, group: _SlotGroup) -> None:
        """Start the attempts that have waited only for a worker of their job, or for GPUs."""
        with self._lock:
            while group.has_free_slot() and (task := group.queue.take()) is not None:
                self._occupy_slot(group, task)

    def _open_slot(self, group: _SlotGroup) -> Slot:
        """Open a new slot. Call with the lock held."""
        slot = Slot(
            f"map-reduce-{group.name}-{len(group.slots)}",
            self._spawner.launch,
            self._idle,
            lock=self._lock,
            queue=group.queue,
            gave_back=self._gave_back,
            wrote=self._wrote,
            finished=self._finished,
            requeue=self._requeue,
            attempts_max=self._attempts_max,
            backlog_min=group.slots_max,
        )
        group.slots.append(slot)
        slot.start()
        return slot

    def _requeue(self, task: Assignment) -> None:
        """Take back an attempt that a slot was to run next. Call with the lock held."""
        group = self._group_for(task)
        if task.stopped or self._closed:
            group.queue.forget(task)
        elif not self._assign_slot(group, task):
            group.queue.put_back(task)

    def forget_outputs(self, prefixes: Sequence[str]) -> None:
        """Do nothing: the node keeps the outputs."""

    def expect(self) -> None:
        """Start the missing processes: there will be work for every slot soon."""
        with self._lock:
            if not self._closed:
                self._idle.expect(self.slots)

    def stop(self, job_id: str, *further: str | int) -> None:
        """End matching attempts. Does not wait for callbacks that are running.

        If only the job is given, it is over, and its processes end too.
        """
        with self._lock:
            for candidate in self._unreported:
                if matches(candidate.order.attempt, job_id, *further):
                    candidate.stopped = True
            self._unreported = {task for task in self._unreported if not task.stopped}
            for group in (self._tasks, self._checks):
                group.queue.drop(lambda candidate: candidate.stopped)
                for slot in group.slots:
                    if not slot.closing and slot.task is not None:
                        slot.wake()
            if not further:
                self._idle.end_job(job_id)

    def running(self) -> tuple[Running, ...]:
        """The tasks' attempts in slots, with their last reported progress."""
        with self._lock:
            running = [
                (slot.task.order.attempt, slot.task.records, slot.task.bytes_in, slot.pid)
                for slot in self._tasks.slots
                if slot.task is not None and not slot.task.stopped
            ]
        return tuple(
            Running(attempt, records, bytes_in, 0 if pid is None else read_process_memory(pid))
            for attempt, records, bytes_in, pid in running
        )

    def busy(self) -> int:
        """How many attempts run or wait."""
        with self._lock:
            return self._tasks.busy() + self._checks.busy()

    def close(self) -> None:
        """Kill all worker processes and return when they and the pool's threads have ended.

        Unreported attempts are dropped with their files. Closing twice is harmless. Do not call
        this from within ``ended``.

        Raises:
            RuntimeError: an ``ended`` callback or the kernel has blocked a thread for 10 s.
        """
        with self._lock:
            first, self._closed = not self._closed, True
            slots = (*self._tasks.slots, *self._checks.slots)
            if first:
                self._unreported.clear()
                for group in (self._tasks, self._checks):
                    group.queue.drop(lambda candidate: True)
                for slot in slots:
                    slot.closing = True
                    slot.wake()
        deadline_s = time.monotonic() + JOIN_WAIT_S
        ended = [slot.join(max(0.0, deadline_s - time.monotonic())) for slot in slots]
        self._idle.close()
        self._spawner.close()
        if not all(ended):
            raise RuntimeError("a worker process could not be stopped: it hangs in the kernel")

    def disown(self) -> None:
        """Release the worker processes in a forked copy of this process."""
        self._closed = True
        self._idle.disown()
        self._spawner.disown()

    def _gave_back(self, task: Assignment, rest: Rest) -> None:
        """Called by a slot's thread, without its lock."""
        try:
            task.gave_back(rest)
        except Exception:
            log.exception("the callback of %s failed", task.order.attempt)

    def _wrote(self, task: Assignment, lines: Sequence[WrittenLine]) -> None:
        """Called by a slot's thread, without its lock."""
        try:
            task.wrote(lines)
        except Exception:
            log.exception("the callback of %s failed", task.order.attempt)

    def _finished(self, task: Assignment, outcome: Outcome | None, output: OutputData) -> None:
        """Called by a slot's thread, without its lock."""
        if task.job.is_limited:
            self._fill_slots(self._group_for(task))
        if outcome is None:
            return
        with self._lock:
            wanted = task in self._unreported
            self._unreported.discard(task)
        if not wanted:
            if isinstance(output, Path):
                output.unlink(missing_ok=True)
            return
        try:
            task.ended(outcome, output)
        except Exception:
            log.exception("the callback of %s failed", task.order.attempt)


class _SlotGroup:
    """Slots, and the attempts that wait for them. Guarded by the pool's lock."""

    def __init__(self, name: str, slots_max: int, gpus: int = 0) -> None:
        self.name = name
        self.slots_max = slots_max
        self.slots: list[Slot] = []  # opened when there is work for them
        self.queue = FairQueue(time.monotonic, gpus)

    def has_free_slot(self) -> bool:
        return len(self.slots) < self.slots_max or any(slot.task is None for slot in self.slots)

    def busy(self) -> int:
        """How many attempts run or wait."""
        taken = [task for slot in self.slots for task in (slot.task, slot.ahead)]
        running = sum(task is not None and not task.stopped for task in taken)
        return running + len(self.queue)


def _disown_after_fork(pool: ProcessWorkerPool) -> Callable[[], None]:
    """A function that every fork of this process must call first, such as one by multiprocessing.

    It closes the fork's copies of the pipes and sockets to the worker processes. They must see this
    process end when it ends, not when its last fork does.
    """
    weak = weakref.ref(pool)

    def disown() -> None:
        forked = weak()
        if forked is not None:
            forked.disown()

    return disown
