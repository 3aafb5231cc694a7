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

While several jobs compete for the slots, one more thread sees to it that each gets its share: it
opens extra slots, and preempts long tasks (``fair_queue.py``).

Callbacks run in the slot's thread, which does nothing else meanwhile. So they must leave slow work
to other threads. Leaving all work to them would cost a short task more than its callback does.
"""

from __future__ import annotations

import itertools
import logging
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from map_reduce.errors import Refused
from map_reduce.messages.work import AttemptId, Outcome, Rest, Running, WrittenLine
from map_reduce.system import processes
from map_reduce.system.files import discard_file, remove_tree
from map_reduce.system.machine import CgroupMemory, has_memory_for, read_process_memory
from map_reduce.workers.interface import Assignment, OutputData, downloads_folder, matches
from map_reduce.workers.pool.fair_queue import FairQueue
from map_reduce.workers.pool.idle import HOLDING_IDLE_S_MAX, IdleWorkers
from map_reduce.workers.pool.slot import Slot
from map_reduce.workers.pool.spawner import WorkerSpawner

log = logging.getLogger(__name__)
JOIN_WAIT_S = 10.0

CHECKS_MAX = 4
"""Checks and samples that run at the same time, besides the tasks in the slots."""

SHARES_CHECK_S = 0.1
"""How often the slots are divided anew, while several jobs compete for them."""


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
        extra_slots: whether a job that long tasks keep from its share runs beside them.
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
        extra_slots: bool = True,
    ) -> None:
        self.slots = slots
        self._lock = threading.Lock()
        # The attempts whose outcomes are still wanted. stop() can race with the end of an attempt,
        # so this set decides whether its callback runs.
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
        self._tasks = _SlotGroup("slot", slots, len(gpus), slots + 1 if extra_slots else 0)
        self._closing = threading.Condition(self._lock)
        self._shares_watcher: threading.Thread | None = None
        self._checks = _SlotGroup("check", CHECKS_MAX)
        processes.at_fork(after_in_child=_disown_after_fork(self))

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
            self._watch_shares()

    def _watch_shares(self) -> None:
        """Start the thread that enforces shares, if it is needed. Call with the lock held."""
        if self._shares_watcher is None and self._tasks.queue.is_contested:
            self._shares_watcher = threading.Thread(
                target=self._enforce_shares, name="map-reduce-shares", daemon=True
            )
            self._shares_watcher.start()

    def _enforce_shares(self) -> None:
        """Divide the slots between jobs again and again, until they no longer compete."""
        queue = self._tasks.queue
        fits = partial(self._has_memory_for, CgroupMemory())
        with self._lock:
            try:
                while not self._closed:
                    changed = queue.rebalance()
                    for slot in self._tasks.slots:
                        if slot.task in changed and not slot.closing:
                            slot.wake()
                    while (task := queue.take(fits=fits)) is not None:
                        self._occupy_slot(self._tasks, task)
                    if not queue.is_contested:
                        return
                    self._closing.wait(SHARES_CHECK_S)
            finally:
                self._shares_watcher = None

    def _has_memory_for(self, room: CgroupMemory, task: Assignment) -> bool:
        """Whether another process fits, as large as the job's limit or its other processes."""
        slots = self._tasks.slots
        pids = [slot.pid for slot in slots if slot.task is not None and slot.task.job == task.job]
        sizes = [read_process_memory(pid) for pid in pids if pid is not None]
        return has_memory_for(max([task.order.rules.memory_mb_max << 20, *sizes]), room)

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
            self._watch_shares()

    def forget_outputs(self, prefixes: Sequence[str]) -> None:
        """Do nothing: the node keeps the outputs."""

    def expect(self, tasks: int | None = None) -> None:
        """Start spare processes for ``tasks`` tasks. None means a task for each slot."""
        with self._lock:
            if not self._closed:
                self._idle.expect(self.slots if tasks is None else min(tasks, self.slots))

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
                self._tasks.queue.end_job(job_id)
                self._idle.end_job(job_id)
        if not further:
            remove_tree(downloads_folder(self._spawner.launch.scratch, job_id))

    def withdraw(self, attempt: AttemptId) -> bool:
        """Stop an attempt if it still waits in the queue. Returns whether it was stopped."""
        with self._lock:
            dropped = self._tasks.queue.drop(lambda task: task.order.attempt == attempt)
            self._unreported.difference_update(dropped)
        return bool(dropped)

    def running(self) -> tuple[Running, ...]:
        """The tasks' attempts in slots, with their last reported progress."""
        with self._lock:
            running = [
                (slot.task, slot.pid)
                for slot in self._tasks.slots
                if slot.task is not None and not slot.task.stopped
            ]
        return tuple(
            Running(
                task.order.attempt,
                task.records,
                task.bytes_in,
                0 if pid is None else read_process_memory(pid),
                failures=task.failures,
            )
            for task, pid in running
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
            first = not self._closed
            self._closed = True
            slots = (*self._tasks.slots, *self._checks.slots)
            watcher = self._shares_watcher
            self._closing.notify()
            if first:
                self._unreported.clear()
                for group in (self._tasks, self._checks):
                    group.queue.drop(lambda candidate: True)
                for slot in slots:
                    slot.closing = True
                    slot.wake()
        deadline_s = time.monotonic() + JOIN_WAIT_S
        # Wait without the lock, because a slot's thread needs it to end.
        ended = [slot.join(max(0.0, deadline_s - time.monotonic())) for slot in slots]
        if watcher is not None:
            watcher.join()
        self._idle.close()
        self._spawner.close()
        if not all(ended):
            raise RuntimeError("a worker process could not be stopped: it is stuck in the kernel")

    def disown(self) -> None:
        """Release the worker processes in a forked copy of this process."""
        self._closed = True
        self._idle.disown()
        self._spawner.disown()

    def _gave_back(self, task: Assignment, rest: Rest) -> None:
        """Report records that an attempt gave back. Runs in a slot's thread, without the lock."""
        try:
            task.gave_back(rest)
        except Exception:
            log.exception("the callback of %s failed", task.order.attempt)

    def _wrote(self, task: Assignment, lines: Sequence[WrittenLine]) -> None:
        """Pass on an attempt's printed lines. Runs in a slot's thread, without the lock."""
        try:
            task.wrote(lines)
        except Exception:
            log.exception("the callback of %s failed", task.order.attempt)

    def _finished(self, task: Assignment, outcome: Outcome | None, output: OutputData) -> None:
        """Report an outcome, if it is still wanted. Runs in a slot's thread, without the lock."""
        if task.job.is_limited:
            self._fill_slots(self._group_for(task))
        if outcome is None:
            return
        with self._lock:
            wanted = task in self._unreported
            self._unreported.discard(task)
        if not wanted:
            if isinstance(output, Path):
                discard_file(output)
            return
        try:
            task.ended(outcome, output)
        except Exception:
            log.exception("the callback of %s failed", task.order.attempt)


class _SlotGroup:
    """Slots, and the attempts that wait for them. Guarded by the pool's lock."""

    def __init__(self, name: str, slots_max: int, gpus: int = 0, extra_slots_max: int = 0) -> None:
        self.name = name
        self.slots_max = slots_max
        self.slots: list[Slot] = []  # opened when there is work for them
        self.queue = FairQueue(time.monotonic, gpus, slots_max, extra_slots_max)

    def has_free_slot(self) -> bool:
        return self.queue.running < self.slots_max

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
    # A fork handler cannot be removed, so a strong reference would keep the pool alive for ever.
    weak = weakref.ref(pool)

    def disown() -> None:
        forked = weak()
        if forked is not None:
            forked.disown()

    return disown
