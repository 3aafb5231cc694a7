"""Runs attempts in a worker process, one at a time, and supervises them.

Only a slot's thread touches its worker: it enforces deadlines, kills the worker and reaps it. Other
threads update shared state under the pool's lock and then write to the slot's wake-up pipe, which
the thread polls together with the worker's socket. This avoids races on pids, and lets the thread
wait for all events in one place: a message, the worker's exit, a deadline, a new attempt, a
cancellation, or the pool's shutdown.

While attempts are short and many are queued, a worker receives its next attempt before the current
one finishes. Only one attempt is sent ahead, and the pool can recall it, so that no attempt is
stuck behind a long one.

A worker is replaced after an attempt that crashed it, timed out, was cancelled, or left it
unusable. It is also replaced after a fixed number of attempts, unless it holds ``per_worker``
values. While a ``per_worker`` function runs, its own timeout applies instead of the record's.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from map_reduce.errors import ProtocolError
from map_reduce.messages.local_files import OPEN_JOURNAL_FILE
from map_reduce.messages.work import (
    ChildKilled,
    Failed,
    MapOutput,
    Outcome,
    ReduceOutput,
    Rest,
    SecondTryEnded,
    WorkerChoice,
    WrittenLine,
    is_part_run,
)
from map_reduce.system.files import discard_file, replace_file
from map_reduce.system.machine import read_process_tree_memory
from map_reduce.system.processes import READABLE, WRITABLE, Wakeup, awake_s, new_poller
from map_reduce.workers.call_channel import CallStreamLink
from map_reduce.workers.capture import EVERYTHING
from map_reduce.workers.frames import (
    REPORT_INTERVAL_S,
    CacheEntryWritten,
    CallResultsReady,
    ConnectToGpu,
    EarlyResultsReady,
    Ended,
    FeedItems,
    FromWorker,
    GpuConnection,
    LookUp,
    LookupReply,
    Preempt,
    Recall,
    Recalled,
    Report,
    ReturnRecords,
    Run,
    SetQuota,
    SetUpFailed,
    SlotsIdle,
)
from map_reduce.workers.interface import (
    Assignment,
    OutputData,
    entry_path,
    output_path,
    trace_file_path,
)
from map_reduce.workers.launch import LaunchSettings
from map_reduce.workers.pool.fair_queue import FairQueue
from map_reduce.workers.pool.forkserver_client import IMPORT_WAIT_S
from map_reduce.workers.pool.handle import WorkerHandle
from map_reduce.workers.pool.idle import IdleWorkers

if TYPE_CHECKING:
    from map_reduce.workers import crashes
    from map_reduce.workers.pool.child_kills import ChildKillHandler
    from map_reduce.workers.pool.gpu_processes import GpuProcesses
    from map_reduce.workers.pool.memory_pressure import Kill

log = logging.getLogger(__name__)

START_TRIES = 3
START_WAIT_S = 60.0

FAST_ATTEMPT_S = 0.02
"""If an attempt finishes within this time, the worker's next attempt can be sent ahead."""

CALLS_START_S = 5.0
"""Extra time for the first progress report of an attempt with call limits.

Such an attempt enforces each call's timeout itself, but must first import modules and start
threads.
"""

SLOW_ATTEMPT_S = 0.05
"""If an attempt runs longer than this, the attempt that was sent ahead is recalled."""

UNUSED_S = 10.0
"""Idle time after which a worker of a job without tasks yields its memory to a competing job."""

LAST_CHARACTERS_MAX = 2000
"""Maximum number of output characters to include in a failed attempt's error message."""

Finished = Callable[[Assignment, Outcome | None, OutputData], None]
"""Callback that a slot runs after each attempt. The outcome is None if the attempt was stopped."""


class Slot:
    """Runs attempts one at a time, each in a worker that is dedicated to the attempt's job.

    While attempts are short and many are queued, the job's next attempt is sent *ahead*, before the
    current one finishes, so that the worker does not have to wait for this thread. If the worker
    exits before it starts that attempt, the attempt is passed to the next worker.

    If the current attempt turns out to be slow, the slot recalls the next one, which then returns
    to the queue or moves to a free slot. The current attempt can finish while the recall is in
    flight. Until the reply is received, the slot does not know whether the next attempt has
    started, so it sends no further attempts. If user code holds the GIL, the worker cannot reply,
    and the next attempt waits until the GIL is released.

    The pool's lock guards the public attributes. Only the slot's thread uses the private ones.

    Args:
        backlog_min: the minimum number of queued attempts for sending one ahead.
        requeue: returns a task to the queue. Called with the lock held.
        gpu_processes: returns the pool's GPU processes. Called with the lock held.
    """

    def __init__(
        self,
        name: str,
        launch: LaunchSettings,
        idle: IdleWorkers,
        *,
        lock: threading.Lock,
        queue: FairQueue,
        gave_back: Callable[[Assignment, Rest], None],
        wrote: Callable[[Assignment, Sequence[WrittenLine]], None],
        finished: Finished,
        requeue: Callable[[Assignment], None],
        gpu_processes: Callable[[], GpuProcesses],
        attempts_max: int,
        backlog_min: int,
    ) -> None:
        self.task: Assignment | None = None
        self.ahead: Assignment | None = None  # the next task, if it was sent ahead
        self.closing = False
        self._launch = launch
        self._idle = idle
        self._lock = lock
        self._queue = queue
        self._on_records_returned = gave_back
        self._on_output = wrote
        self._finished = finished
        self._requeue = requeue
        self._gpu_processes = gpu_processes
        self._attempts_max = attempts_max
        self._backlog_min = backlog_min
        # The attempt that was sent ahead to the current worker. Unlike ``ahead``, this is reset
        # when the worker is replaced.
        self._sent_ahead: Assignment | None = None
        self._wakeup = Wakeup()
        self._worker: WorkerHandle | None = None
        # The worker that the poller watches, and whether it also polls for writability.
        self._polled: tuple[WorkerHandle | None, bool] = (None, False)
        self._poller = self._poller_for(None)
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def wake(self) -> None:
        """Wake the slot's thread, so that it checks for changes. Call with the lock held."""
        self._wakeup.wake()

    def join(self, within_s: float) -> bool:
        """Wait for the thread to exit after ``closing`` was set. Return False on timeout."""
        self._thread.join(within_s)
        return not self._thread.is_alive()

    def _run(self) -> None:
        try:
            while self._step():
                pass
        finally:
            self._terminate_worker()
            with self._lock:
                self.closing = True
                self._wakeup.close()

    def _step(self) -> bool:
        """Run the assigned attempt, or wait for one. Return False when the pool is closing."""
        with self._lock:
            if self.closing:
                return False
            task = self.task
        if task is None:
            self._wait(None)
            return True
        with task.supervised():
            outcome, output = self._attempt(task)
            # After a crash or timeout, a new worker may have to search for the bad record.
            while task.next_order is not None:
                with self._lock:
                    task.order = task.next_order
                    task.next_order = None
                    self._queue.forget_second_tries(task)
                    self._requeue_ahead()
                outcome, output = self._attempt(task)
        if isinstance(outcome, Failed) and task.last_lines:
            outcome = _append_last_lines(outcome, task)
        with self._lock:
            # Like its worker, a sample's GPU processes can retain state from the sample.
            if task.is_last:
                self._gpu_processes().end_jobs(task.job.job_id)
            self._queue.end(task)
            self.task = self.ahead
            self.ahead = None
            if self.task is None:
                self.task = self._queue.take(task.job)
            else:
                self._queue.mark_running(self.task)
            if self.task is None or self.task.job != task.job:
                self._release_worker()
        self._finished(task, outcome, output)
        return True

    def _attempt(self, task: Assignment) -> tuple[Outcome | None, OutputData]:
        """Run an attempt. Return its outcome (None if it was stopped) and its output."""
        try:
            if task is self._sent_ahead:
                self._sent_ahead = None
                # Check for cancellation now, because the previous attempt may have consumed the
                # wake-up.
                if self._is_stopped_or_closing(task):
                    self._rescue_journals(task)
                    self._terminate_worker()
                    return None, None
            else:
                failed = self._acquire_worker(task)
                if failed is not None or self._is_stopped_or_closing(task):
                    return failed, None
                self._send_run(task)
            return self._supervise(task)
        except Exception as error:  # noqa: BLE001  every attempt must report an outcome
            from map_reduce.workers import crashes

            self._terminate_worker()
            failure = crashes.describe_exception(
                error, task.order.display_attempt_id, self._launch.node
            )
            return failure, None

    def _send_run(self, task: Assignment) -> None:
        """Send an attempt to the ready worker, to run immediately or after its current attempt."""
        assert self._worker is not None
        folder = self._worker.folder_for(task)
        if (link := task.calls or task.replies) is not None:
            link.connect(self._wake_unless_closing)
            self._send_quota(task)
        self._worker.send(
            Run(
                task.number,
                task.order,
                task.local,
                folder,
                self._worker.threads,
                self._worker.gpus,
                self._worker.number,
            )
        )

    def _send_quota(self, task: Assignment) -> None:
        """Send the attempt's quota to the worker, if it was changed or renewed."""
        assert self._worker is not None
        if task.calls is not None and (latest := task.calls.take()) is not None:
            self._worker.send(SetQuota(task.number, *latest))

    def _send_pending_items(self, task: Assignment, link: CallStreamLink) -> None:
        """Send pending items to a call stream, or close an idle stream if another job is waiting.

        This check is repeated after each of the stream's progress reports.
        """
        assert self._worker is not None
        if link.idle_feed is not None:
            with self._lock:
                is_needed = self._queue.are_other_jobs_waiting(task.job)
            if is_needed:
                link.end_if_idle()
        while link.feeds:
            self._worker.send(FeedItems(task.number, *link.feeds.popleft()))

    def _wake_unless_closing(self) -> None:
        with self._lock:
            if not self.closing:
                self.wake()

    def _send_ahead(self, current: Assignment) -> None:
        """Send the job's next attempt ahead, if attempts are short and enough are queued."""
        worker = self._worker
        if worker is None or worker.job is None or current.is_last:
            return
        # A call stream runs for a long time, so nothing should wait behind it.
        if isinstance(current.calls, CallStreamLink):
            return
        if not worker.was_fast or self._has_reached_attempt_limit(worker):
            return
        with self._lock:
            if self.closing or len(self._queue) < self._backlog_min:
                return
            ahead = self._queue.reserve_next_task(worker.job)
            if ahead is not None and ahead.order.worker is WorkerChoice.NEW:
                self._requeue(ahead)
                return
            self.ahead = ahead
        if ahead is None:
            return
        try:
            self._send_run(ahead)
        except ProtocolError:
            # The error recurs and is reported when the attempt runs normally.
            with self._lock:
                self.ahead = None
                self._requeue(ahead)
        else:
            self._sent_ahead = ahead

    def _has_reached_attempt_limit(self, worker: WorkerHandle) -> bool:
        return worker.attempts >= self._attempts_max and not worker.holds_values

    def _recall(self, is_long: bool) -> None:
        """Recall the next attempt if it was cancelled, or if the current attempt is slow."""
        if self._sent_ahead is None or self._worker is None or self._worker.recalling:
            return
        if is_long or self._is_stopped_or_closing(self._sent_ahead):
            self._worker.send(Recall(self._sent_ahead.number))

    def _handle_recalled(self, answer: Recalled, task: Assignment) -> bool:
        """Handle the reply to a recall, and return whether it applies to the current attempt.

        That happens if the previous attempt finished while the recall was in flight, and the worker
        returned the recalled attempt without starting it.
        """
        assert self._worker is not None
        self._worker.recalling = False
        if (ahead := self._sent_ahead) is None:
            return answer.returned and answer.number == task.number
        if answer.returned:
            self._sent_ahead = None
            with self._lock:
                self.ahead = None
                self._requeue(ahead)
        return False

    def _supervise(self, task: Assignment) -> tuple[Outcome | None, OutputData]:
        """Exchange messages with the worker until the attempt finishes, fails or is cancelled."""
        worker = self._worker
        assert worker is not None
        folder = worker.folder_for(task)
        worker.attempts += 1
        worker.forward_remaining_output = partial(
            worker.output.forward_log_records, task.order, task.wrote
        )
        began_s = awake_s()
        deadline_s = _first_deadline_s(task, began_s)
        if not worker.recalling:
            self._send_ahead(task)
        # These two flags track what the worker has been told so far.
        is_preempted = False
        has_idle_slots = False
        child_kills: ChildKillHandler | None = None
        link = task.calls or task.replies
        while True:
            self._send_quota(task)
            if isinstance(task.calls, CallStreamLink):
                self._send_pending_items(task, task.calls)
            while link is not None and link.reply_parts:
                worker.send(LookupReply(task.number, link.reply_parts.popleft()))
            if (task.is_preempted or task.makes_room) != is_preempted:
                is_preempted = not is_preempted
                worker.send(Preempt(task.number, is_preempted))
            if not has_idle_slots and (has_idle_slots := task.has_idle_slots()):
                worker.send(SlotsIdle(task.number))
            until_s = _deadline_s(worker, task, deadline_s)
            if self._sent_ahead is not None and not worker.recalling:
                until_s = min(until_s, began_s + SLOW_ATTEMPT_S)
            message = self._next_message(until_s - awake_s())
            if isinstance(message, Ended):
                if message.number != task.number:
                    raise ProtocolError(
                        f"the worker process answered for attempt {message.number} instead of "
                        f"{task.number}"
                    )
                self._read_output(task, message.written, last=True)
                worker.was_fast = awake_s() - began_s < FAST_ATTEMPT_S
                output = self._deliver(task, message, folder)
                if task.order.careful:
                    discard_file(trace_file_path(folder, task.number))
                outcome = message.outcome
                if isinstance(outcome, MapOutput | ReduceOutput):
                    outcome = worker.mark_results(outcome)
                self._recycle_worker_if_needed(task, message)
                if child_kills is not None and isinstance(outcome, Failed):
                    return child_kills.explain(outcome), output
                return outcome, output
            if isinstance(message, Report):
                if message.number == task.number:
                    self._read_output(task, message.written)
                # The timeout applies per record, so progress resets it. One report interval is
                # added, because the next progress report can be delayed by that much.
                has_waited = child_kills is not None and child_kills.poll(message)
                if self._record_progress(task, message) or has_waited:
                    deadline_s = awake_s() + task.order.rules.timeout_s + REPORT_INTERVAL_S
            elif isinstance(message, ReturnRecords):
                if message.number == task.number:
                    task.rest = message.rest
                    self._on_records_returned(task, message.rest)
            elif isinstance(message, EarlyResultsReady) and message.number == task.number:
                self._read_output(task, message.written)
                task.progressed(message.event)
            elif isinstance(message, CacheEntryWritten):
                self._take_entry(task, folder, message.name)
            elif isinstance(message, CallResultsReady) and isinstance(task.calls, CallStreamLink):
                self._read_output(task, message.written)
                task.calls.on_results(worker.mark_results(message.results))
            elif isinstance(message, LookUp):
                task.look_up(message.request)
            elif isinstance(message, ChildKilled | SecondTryEnded):
                child_kills = child_kills or self._create_child_kill_handler(task, worker)
                child_kills.handle(message)
            elif isinstance(message, ConnectToGpu):
                self._connect_to_gpu(task, worker, message.lost)
            elif isinstance(message, SetUpFailed):
                return self._fail_set_up(task, message), None
            elif isinstance(message, Recalled):
                is_late = self._sent_ahead is None
                if self._handle_recalled(message, task):
                    if self._is_stopped_or_closing(task):
                        return None, None
                    self._send_run(task)
                    began_s = awake_s()
                    deadline_s = _first_deadline_s(task, began_s)
                if is_late and awake_s() - began_s < SLOW_ATTEMPT_S:
                    self._send_ahead(task)
            # Drain the inbox first, because a worker may have sent its outcome before it exited.
            if worker.inbox:
                continue
            self._recall(is_long=awake_s() - began_s >= SLOW_ATTEMPT_S)
            if self._is_stopped_or_closing(task):
                self._interrupt(task)
                return None, None
            if worker.closed:
                return self._handle_crash(task, worker, folder), None
            if awake_s() >= _deadline_s(worker, task, deadline_s):
                if worker.set_ups:
                    _, overdue = min(worker.set_ups.values(), key=itemgetter(0))
                    return self._fail_set_up(task, SetUpFailed(overdue.describe_timeout())), None
                from map_reduce.workers import crashes

                position = _last_position(task, folder)
                now_s = awake_s()
                self._interrupt(task)
                task.next_order = crashes.plan_bad_record_search(task.order, position, task.rest)
                return crashes.describe_timeout(
                    task.order, self._launch.node, position, now_s
                ), None

    def _connect_to_gpu(self, task: Assignment, worker: WorkerHandle, lost: int) -> None:
        with self._lock:
            if task.stopped or self.closing:
                return
            connection = self._gpu_processes().connect(task, worker.number, lost)
        worker.uses_gpu_process = True
        with connection:
            worker.send(GpuConnection(), connection)

    def _create_child_kill_handler(
        self, task: Assignment, worker: WorkerHandle
    ) -> ChildKillHandler:
        from map_reduce.workers.pool.child_kills import ChildKillHandler

        return ChildKillHandler(task, worker, self._queue, self._idle, self._lock)

    def _handle_crash(self, task: Assignment, worker: WorkerHandle, folder: Path) -> Failed:
        """Clean up after a worker that died during an attempt, and return the attempt's outcome."""
        from map_reduce.workers import crashes
        from map_reduce.workers.pool.memory_pressure import blame_leak

        # Measure first, because the other workers can soon free their memory or be killed too.
        kill = self._measure_other_workers(task, worker)
        position = _last_position(task, folder)
        self._read_output(task, EVERYTHING, last=True)
        self._rescue_journals(task)
        cause_of_exit = self._terminate_worker()
        failed = crashes.describe_crash(
            task.order, self._launch.node, cause_of_exit, worker.killed, position
        )
        if worker.killed and not (task.is_check or task.stopped):
            kill = kill._replace(
                killed_bytes=worker.killed_bytes, is_certain=worker.killed_bytes > 0
            )
            failed = self._handle_kill(task, failed, kill)
            if entry := position.trace_entry:
                failed = blame_leak(failed, entry.leaked_bytes, entry.used_bytes, kill.limit_bytes)
        if not failed.cause.is_crowding:
            task.next_order = crashes.plan_bad_record_search(task.order, position, task.rest)
        return failed

    def _measure_other_workers(self, task: Assignment, worker: WorkerHandle) -> Kill:
        from map_reduce.workers.pool.kills import measure_workers

        with self._lock:
            pids = self._idle.list_other_pids(worker)
        return measure_workers(task.job.job_id, pids)

    def _handle_kill(self, task: Assignment, failed: Failed, kill: Kill) -> Failed:
        """Make room for a killed attempt's retry, and add the circumstances to its outcome."""
        from map_reduce.workers.pool.kills import charge_kill

        with self._lock:
            failed = charge_kill(self._queue, task, failed, kill)
            if failed.cause.is_crowding and self._queue.is_short_of_memory(task.job):
                self._idle.retire_assigned(task.job.job_id)
                self._requeue_ahead()
        return failed

    def _requeue_ahead(self) -> None:
        """Requeue the attempt that was sent ahead to a dead worker. Call with the lock held."""
        if self.ahead is not None:
            ahead = self.ahead
            self.ahead = None
            self._requeue(ahead)

    def _fail_set_up(self, task: Assignment, failed: SetUpFailed) -> Failed:
        from map_reduce.execution.failures import describe_set_up_failure

        self._interrupt(task)
        attempt = task.order.display_attempt_id
        node = self._launch.node
        return describe_set_up_failure(attempt, node, failed.text, failed.is_local)

    def _interrupt(self, task: Assignment) -> None:
        """Terminate the worker in the middle of an attempt, and salvage its output and journals."""
        assert self._worker is not None
        if not self._worker.needs_clean_up:
            # Kill the worker first. Otherwise it could print faster than its output is read.
            self._worker.kill()
            self._read_output(task, EVERYTHING, last=True)
        self._rescue_journals(task)
        self._terminate_worker()

    def _rescue_journals(self, task: Assignment) -> None:
        """Collect the journals from the folder of a worker that is being terminated."""
        assert self._worker is not None
        if task.calls is None and (task.stopped or not is_part_run(task.order.work)):
            return
        folder = self._worker.folder_for(task)
        prefix = entry_path(folder, task.number, "").name
        # The worker may have no open journal, or may have just handed it over.
        with suppress(FileNotFoundError):
            self._take_entry(task, folder, OPEN_JOURNAL_FILE)
        for path in list(folder.glob(f"{prefix}[0-9]*")):
            self._take_entry(task, folder, path.name.removeprefix(prefix))

    def _take_entry(self, task: Assignment, folder: Path, name: str) -> None:
        # A search for a bad record can repeat entries that the previous worker already delivered.
        if task.order.search is not None and name in task.entries:
            discard_file(entry_path(folder, task.number, name))
            return
        if task.order.careful:
            task.entries.add(name)
        path = entry_path(self._launch.scratch, task.number, name)
        task.made_entry(name, self._take_file(entry_path(folder, task.number, name), path))

    def _read_output(self, task: Assignment, upto: int, *, last: bool = False) -> None:
        """Forward the lines that user code has printed during this attempt."""
        assert self._worker is not None
        for lines in self._worker.output.lines(task.order, upto, last=last):
            task.last_lines.extend(line.text for line in lines if line.is_printed)
            self._on_output(task, lines)

    def _deliver(self, task: Assignment, ended: Ended, folder: Path) -> OutputData:
        """Return a finished attempt's output, moving its file out of the worker's folder."""
        if ended.small is not None:
            return ended.small
        if not ended.output:
            if isinstance(ended.outcome, Failed):
                discard_file(output_path(folder, task.number))
            return None
        return self._take_file(
            output_path(folder, task.number), task.delivery_path(self._launch.scratch)
        )

    def _take_file(self, written: Path, path: Path) -> Path:
        replace_file(written, path)
        if self._launch.user is not None:
            self._launch.user.reclaim(path)
        return path

    def _record_progress(self, task: Assignment, report: Report) -> bool:
        """Record a progress report, and return whether it resets the attempt's timeout.

        It does if the attempt has advanced to another record or key, has signalled liveness, or is
        waiting for calls, whose timeouts it enforces itself.
        """
        if report.number != task.number:
            return False
        if task.order.careful and report.records != task.records and self.pid:
            task.memory_samples.append(read_process_tree_memory(self.pid))
        with self._lock:
            moved = report.is_alive or report.records != task.records
            task.records = report.records
            task.bytes_in = report.bytes_in
            task.current = report.current
            task.failures = report.failures
        if task.calls is not None and report.calls is not None:
            moved |= task.calls.record_status(report.calls)
        return moved

    def _is_stopped_or_closing(self, task: Assignment) -> bool:
        with self._lock:
            return task.stopped or self.closing

    def _next_message(self, timeout_s: float) -> FromWorker | None:
        """Wait for the worker's next message. Return None on timeout, wake-up or disconnect."""
        assert self._worker is not None
        if not self._worker.inbox:
            self._wait(timeout_s)
        return self._worker.inbox.popleft() if self._worker.inbox else None

    def _wait(self, timeout_s: float | None) -> None:
        """Block until the slot is woken, the worker's socket is ready, or the timeout expires."""
        worker = self._worker
        watched = worker if worker is not None and not worker.closed else None
        wanted = watched, watched is not None and watched.is_sending
        if wanted != self._polled:
            self._poller = self._poller_for(watched)
            self._polled = wanted
        ready = dict(self._poller.poll(None if timeout_s is None else _poll_timeout_ms(timeout_s)))
        if ready.pop(self._wakeup.fileno(), 0):
            self._wakeup.clear()
        if worker is not None and ready:
            worker.pump()

    def _poller_for(self, worker: WorkerHandle | None) -> Any:
        poller = new_poller()
        poller.register(self._wakeup, READABLE)
        if worker is not None:
            writing = WRITABLE if worker.is_sending else 0
            poller.register(worker.socket, READABLE | writing)
        return poller

    def _acquire_worker(self, task: Assignment) -> Failed | None:
        """Acquire a ready worker for the attempt. Return a ``Failed`` outcome if none can start."""
        with self._lock:
            if task.order.rules.starts_gpu_processes and not (task.stopped or self.closing):
                self._gpu_processes().start(task)
            if self._queue.needs_new_worker(task):
                self._release_worker()
                self._idle.retire_assigned(task.job.job_id)
                for rival in self._queue.list_idle_rivals(task.job):
                    self._idle.retire_assigned(rival, UNUSED_S)
            elif task.order.worker is WorkerChoice.NEW and self._worker is not None:
                self._idle.discard(self._worker)
                self._worker = None
        reason = ""
        for _ in range(START_TRIES):
            try:
                worker = self._worker or self._take_worker(task)
            except OSError as error:
                reason = str(error)
                continue
            wait_s = IMPORT_WAIT_S if worker.awaits_packages else START_WAIT_S
            deadline_s = awake_s() + wait_s
            while not (worker.ready or worker.closed or awake_s() >= deadline_s):
                if self._is_stopped_or_closing(task):
                    return None
                self._wait(deadline_s - awake_s())
            if worker.ready and not worker.closed:
                return None
            late = "" if worker.closed else f"it was not ready within {wait_s:g} s; "
            reason = late + worker.startup_output()
            reason += f" ({self._terminate_worker()})"
        from map_reduce.workers import crashes

        return crashes.describe_start_failure(task.order, self._launch.node, START_TRIES, reason)

    @property
    def pid(self) -> int | None:
        """The pid of the slot's worker, or None if the slot has no worker."""
        worker = self._worker
        return None if worker is None else worker.pid

    def _take_worker(self, task: Assignment) -> WorkerHandle:
        can_reuse = task.order.worker is not WorkerChoice.NEW
        with self._lock:
            self._worker = self._idle.take(task.job, can_reuse=can_reuse)
        if self._worker is None:
            self._worker = self._idle.start(task.job, can_reuse=can_reuse)
        return self._worker

    def _release_worker(self) -> None:
        """Return the slot's worker to the idle list. Call with the lock held."""
        if self._worker is not None:
            self._idle.release(self._worker)
            self._worker = None

    def _terminate_worker(self) -> str:
        """Kill and reap the worker, if there is one, and return a description of how it exited.

        If the worker has to clean up first, retire it in the background and return "".
        """
        if self._worker is None:
            return ""
        worker = self._worker
        self._worker = None
        self._sent_ahead = None
        if worker.needs_clean_up:
            with self._lock:
                self._idle.discard(worker)
            return ""
        cause_of_exit = worker.end()
        with self._lock:
            self._idle.has_ended(worker)
            self._idle.release_reservation(worker)
        return cause_of_exit

    def _recycle_worker_if_needed(self, task: Assignment, last: Ended) -> None:
        """Retire the worker if it must not be reused after this attempt."""
        assert self._worker is not None
        if last.recycle:
            log.info("replacing worker process %d: %s", self._worker.pid, last.recycle)
        is_worn_out = self._has_reached_attempt_limit(self._worker) or self._worker.output.is_long
        if last.recycle or is_worn_out or task.is_last:
            with self._lock:
                self._idle.discard(self._worker)
            self._worker = None
            self._sent_ahead = None


def _first_deadline_s(task: Assignment, began_s: float) -> float:
    return began_s + task.order.rules.timeout_s + (0.0 if task.calls is None else CALLS_START_S)


def _deadline_s(worker: WorkerHandle, task: Assignment, record_deadline_s: float) -> float:
    """Return the attempt's current deadline.

    A running set-up has its own deadline. The record's timeout restarts after a set-up or imports.
    """
    if worker.set_ups:
        return min(deadline_s for deadline_s, _ in worker.set_ups.values())
    return max(record_deadline_s, _first_deadline_s(task, worker.set_up_ended_s))


def _append_last_lines(failed: Failed, task: Assignment) -> Failed:
    text = "\n".join(task.last_lines)[-LAST_CHARACTERS_MAX:]
    failure = msgspec.structs.replace(failed.failure, output=text)
    return msgspec.structs.replace(failed, failure=failure)


def _poll_timeout_ms(timeout_s: float) -> int:
    """Convert a timeout to milliseconds for ``poll``, rounded up and capped to avoid overflow."""
    return math.ceil(1000 * min(max(timeout_s, 0.0), 86400.0))


def _last_position(task: Assignment, folder: Path) -> crashes.AttemptPosition:
    from map_reduce.workers import crashes, trace_file

    entry = trace_file.TraceEntry.parse(trace_file.read_trace(trace_file_path(folder, task.number)))
    return crashes.AttemptPosition(entry, task.current, task.records)
