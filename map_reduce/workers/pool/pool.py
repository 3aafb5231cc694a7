"""Runs attempts in a node's worker processes, using a queue and one thread per slot.

The components interact like this::

    submit ──▶ queue ──▶ slot thread ◀── socket ──▶ worker process of the job
                             │   ▲
                             │   └── acquires and releases workers ──▶ idle workers
                             └──▶ ended(outcome, path)

A worker is dedicated to one job, from its first attempt until it exits. Spare workers are started
in advance for new jobs (``idle.py``). ``slot.py`` supervises the attempts.

A client that submits a job waits while its functions are checked and its input is sampled. These
attempts have separate slots, so they start immediately even if other jobs' tasks run for hours.

While several jobs compete for slots, an additional thread enforces their fair shares by opening
extra slots and preempting long tasks (``fair_queue.py``).

Callbacks run in the slot's thread and block it, so they must hand slow work to other threads.
They are not all dispatched to another thread, because for a short task the handoff would cost more
than the callback itself.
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
from typing import TYPE_CHECKING

from map_reduce.errors import Refused
from map_reduce.messages.work import AttemptId, Failed, Outcome, Rest, Running, WrittenLine
from map_reduce.system import processes
from map_reduce.system.files import discard_file, remove_tree
from map_reduce.system.machine import CgroupMemory, has_memory_for, read_process_memory
from map_reduce.workers.interface import Assignment, OutputData, downloads_folder, matches
from map_reduce.workers.pool.fair_queue import FairQueue
from map_reduce.workers.pool.idle import HOLDING_IDLE_S_MAX, IdleWorkers
from map_reduce.workers.pool.slot import Slot
from map_reduce.workers.pool.spawner import WorkerSpawner

if TYPE_CHECKING:
    from map_reduce.workers.pool.gpu_processes import GpuProcesses

log = logging.getLogger(__name__)
JOIN_WAIT_S = 10.0

CHECKS_MAX = 4
"""Maximum number of concurrent checks and samples. They do not occupy task slots."""

SHARES_CHECK_S = 0.1
"""Interval at which slots are rebalanced while several jobs compete for them."""


class ProcessWorkerPool:
    """A ``WorkerPool`` that runs each job's attempts in worker processes dedicated to that job.

    Args:
        slots: the maximum number of concurrent attempts.
        spawner: starts the workers, and is closed with the pool. The attempts' files are stored in
            its scratch folder, and are deleted on close unless they were passed to a callback.
        tasks_per_worker_max: the number of attempts after which a worker is replaced.
        warm: the number of workers to start immediately. The rest start on demand.
        gpus: the node's GPUs.
        holding_idle_s_max: the idle timeout for workers that hold ``per_worker`` values.
        extra_slots: whether a job can run in extra slots while other jobs' long tasks occupy its
            share.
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
        # Attempts whose outcomes still have to be reported. stop() can race with an attempt
        # finishing, so membership in this set decides whether the callback runs.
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
        self._gpus = gpus
        self._holding_idle_s_max = holding_idle_s_max
        self._gpu_processes: GpuProcesses | None = None
        self._closing = threading.Condition(self._lock)
        self._shares_watcher: threading.Thread | None = None
        self._checks = _SlotGroup("check", CHECKS_MAX)
        processes.at_fork(after_in_child=_disown_after_fork(self))

    def submit(self, task: Assignment) -> None:
        """Run an attempt as soon as a slot is free. See ``WorkerPool.submit``."""
        with self._lock:
            if self._closed:
                raise Refused("the node is stopping and accepts no more tasks")
            task.number = next(self._numbers)
            self._unreported.add(task)
            group = self._group_for(task)
            if not self._assign_slot(group, task):
                group.queue.put(task)
            self._watch_shares()
            was_held_back = group.queue.is_short_of_memory(task.job)
        if was_held_back:
            self._fill_slots(group)

    def _watch_shares(self) -> None:
        """Start the rebalancing thread if jobs compete for slots. Call with the lock held."""
        if self._shares_watcher is None and not self._closed and self._tasks.queue.is_contested:
            self._shares_watcher = threading.Thread(
                target=self._enforce_shares, name="map-reduce-shares", daemon=True
            )
            self._shares_watcher.start()

    def _enforce_shares(self) -> None:
        """Rebalance the slots periodically, until jobs no longer compete for them."""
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
        """Return whether there is enough memory for another worker of the task's job.

        The estimated size is the job's memory limit or its largest running worker, whichever is
        larger.
        """
        slots = self._tasks.slots
        pids = [slot.pid for slot in slots if slot.task is not None and slot.task.job == task.job]
        sizes = [read_process_memory(pid) for pid in pids if pid is not None]
        return has_memory_for(max([task.order.rules.memory_mb_max << 20, *sizes]), room)

    def _group_for(self, task: Assignment) -> _SlotGroup:
        return self._checks if task.is_check else self._tasks

    def _assign_slot(self, group: _SlotGroup, task: Assignment) -> bool:
        """Assign the attempt to a free slot, or return False. Call with the lock held."""
        if not (group.has_free_slot() and group.queue.can_bypass(task.job)):
            return False
        group.queue.mark_running(task)
        self._occupy_slot(group, task)
        return True

    def _occupy_slot(self, group: _SlotGroup, task: Assignment) -> None:
        free = (slot for slot in group.slots if slot.task is None)
        slot = next(free, None) or self._open_slot(group)
        slot.task = task
        slot.wake()

    def _fill_slots(self, group: _SlotGroup) -> None:
        """Start queued attempts that were blocked only by a worker limit, GPUs or memory."""
        with self._lock:
            while group.has_free_slot() and (task := group.queue.take()) is not None:
                self._occupy_slot(group, task)
            self._watch_shares()

    def _open_slot(self, group: _SlotGroup) -> Slot:
        """Create a slot and start its thread. Call with the lock held."""
        slot = Slot(
            f"map-reduce-{group.name}-{len(group.slots)}",
            self._spawner.launch,
            self._idle,
            lock=self._lock,
            queue=group.queue,
            gave_back=self._on_records_returned,
            wrote=self._on_output,
            finished=self._finished,
            requeue=self._requeue,
            gpu_processes=self._get_gpu_processes,
            attempts_max=self._attempts_max,
            backlog_min=group.slots_max,
        )
        group.slots.append(slot)
        slot.start()
        return slot

    def _get_gpu_processes(self) -> GpuProcesses:
        if self._gpu_processes is None:
            # Imported lazily, because few jobs have on_gpu functions.
            from map_reduce.workers.pool.gpu_processes import GpuProcesses

            self._gpu_processes = GpuProcesses(self._spawner, self._gpus, self._holding_idle_s_max)
        return self._gpu_processes

    def _requeue(self, task: Assignment) -> None:
        """Requeue an attempt that was reserved as a slot's next one. Call with the lock held."""
        group = self._group_for(task)
        if task.stopped or self._closed:
            group.queue.forget(task)
        elif not self._assign_slot(group, task):
            group.queue.put_back(task)
            self._watch_shares()

    def forget_outputs(self, prefixes: Sequence[str]) -> None:
        """Do nothing, because the node stores the outputs."""

    def expect(self, tasks: int | None = None) -> None:
        """Start spare workers for ``tasks`` upcoming tasks. None means one task per slot."""
        with self._lock:
            if not self._closed:
                self._idle.expect(self.slots if tasks is None else min(tasks, self.slots))

    def expect_pipelines(self) -> None:
        """Make the fork server import the pipeline modules, while the script is importing them."""
        with self._lock:
            if not self._closed and self._spawner.preload_pipelines():
                self._idle.renew_spares()

    def stop(self, job_id: str, *further: str | int) -> None:
        """Cancel the matching attempts, without waiting for callbacks that are already running.

        If only ``job_id`` is given, the job is finished, and its workers are terminated too.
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
                if self._gpu_processes is not None:
                    self._gpu_processes.end_jobs(job_id)
        if not further:
            remove_tree(downloads_folder(self._spawner.launch.scratch, job_id))

    def withdraw(self, attempt: AttemptId) -> bool:
        """Cancel an attempt if it is still queued, and return whether it was cancelled."""

        def is_unstarted(task: Assignment) -> bool:
            # The replay of a failed run is queued too, but its attempt has called user code.
            return task.order.attempt == attempt and not task.local.run_journal

        with self._lock:
            dropped = self._tasks.queue.drop(is_unstarted)
            self._unreported.difference_update(dropped)
        return bool(dropped)

    def running(self) -> tuple[Running, ...]:
        """Return the task attempts that occupy a slot, with their last reported progress."""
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
        """Return the number of running and queued attempts."""
        with self._lock:
            return self._tasks.busy() + self._checks.busy()

    def close(self) -> None:
        """Kill all worker processes, and wait for them and the pool's threads to exit.

        Unreported attempts are discarded along with their files. Closing twice is harmless. Do not
        call this method from an ``ended`` callback.

        Raises:
            RuntimeError: a slot's thread was blocked for 10 s in an ``ended`` callback or in the
                kernel.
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
                if self._gpu_processes is not None:
                    self._gpu_processes.end_jobs()
        deadline_s = time.monotonic() + JOIN_WAIT_S
        # Join without holding the lock, because a slot's thread needs it in order to exit.
        ended = [slot.join(max(0.0, deadline_s - time.monotonic())) for slot in slots]
        if watcher is not None:
            watcher.join()
        self._idle.close()
        if self._gpu_processes is not None:
            self._gpu_processes.join()
        self._spawner.close()
        if not all(ended):
            raise RuntimeError("a worker process could not be stopped: it is stuck in the kernel")

    def disown(self) -> None:
        """Close the inherited connections to the workers. Call in a forked child of the node."""
        self._closed = True
        self._idle.disown()
        if self._gpu_processes is not None:
            self._gpu_processes.disown()
        self._spawner.disown()

    def _on_records_returned(self, task: Assignment, rest: Rest) -> None:
        """Report an attempt's returned records. Runs in a slot's thread, without the lock."""
        try:
            task.gave_back(rest)
        except Exception:
            log.exception("the callback of %s failed", task.order.attempt)

    def _on_output(self, task: Assignment, lines: Sequence[WrittenLine]) -> None:
        """Forward an attempt's printed lines. Runs in a slot's thread, without the lock."""
        try:
            task.wrote(lines)
        except Exception:
            log.exception("the callback of %s failed", task.order.attempt)

    def _finished(self, task: Assignment, outcome: Outcome | None, output: OutputData) -> None:
        """Report an attempt's outcome, unless the attempt was stopped.

        Runs in a slot's thread, without the lock.
        """
        group = self._group_for(task)
        is_limited = task.job.is_limited or group.queue.has_had_kill(task.job.job_id)
        if is_limited or isinstance(outcome, Failed):
            self._fill_slots(group)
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
    """A set of slots and their queue of waiting attempts. Guarded by the pool's lock."""

    def __init__(self, name: str, slots_max: int, gpus: int = 0, extra_slots_max: int = 0) -> None:
        self.name = name
        self.slots_max = slots_max
        self.slots: list[Slot] = []  # created on demand
        self.queue = FairQueue(time.monotonic, gpus, slots_max, extra_slots_max)

    def has_free_slot(self) -> bool:
        return self.queue.running < self.slots_max

    def busy(self) -> int:
        """Return the number of running and queued attempts."""
        taken = [task for slot in self.slots for task in (slot.task, slot.ahead)]
        running = sum(task is not None and not task.stopped for task in taken)
        return running + len(self.queue)


def _disown_after_fork(pool: ProcessWorkerPool) -> Callable[[], None]:
    """Return a fork handler that closes the child's copies of the pool's pipes and sockets.

    Workers must notice the node's exit immediately, even if a fork of the node is still running,
    such as one created by ``multiprocessing``.
    """
    # Fork handlers cannot be unregistered, so a strong reference would keep the pool alive forever.
    weak = weakref.ref(pool)

    def disown() -> None:
        forked = weak()
        if forked is not None:
            forked.disown()

    return disown
