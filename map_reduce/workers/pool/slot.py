"""Supervises one attempt after another in a worker process.

Only a slot's thread uses the process that it feeds: it enforces deadlines, kills the process and
reaps it. Other threads leave messages under the pool's lock and write to the slot's wake-up pipe,
which its thread polls together with the process's socket. So there are no races about process ids,
and the thread waits for everything in one place: messages or the end of a process, a deadline, a
new attempt, a stop, the end of the pool.

While attempts are short and many wait, a process gets the next attempt before the current one ends.
It gets only one, and the pool can take it back, so no attempt waits behind a long one.

A process is replaced after an attempt that killed it, ran out of time, was stopped, or left it
unusable, and after a fixed number of attempts unless it holds values of ``per_worker`` functions.
While such a function runs, its own time limit holds in place of the record's.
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
from map_reduce.messages.work import Failed, Outcome, Rest, WrittenLine
from map_reduce.system.files import discard_file, replace_file
from map_reduce.system.processes import READABLE, WRITABLE, Wakeup, awake_s, new_poller
from map_reduce.workers.call_channel import LaneLink
from map_reduce.workers.capture import EVERYTHING
from map_reduce.workers.frames import (
    REPORT_INTERVAL_S,
    Answered,
    Ended,
    EntryMade,
    FeedItems,
    FromWorker,
    GaveBack,
    LookUp,
    LookupReply,
    Preempt,
    Progressed,
    Recall,
    Recalled,
    Report,
    Run,
    SetAllowance,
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

log = logging.getLogger(__name__)

START_TRIES = 3
START_WAIT_S = 60.0

FAST_ATTEMPT_S = 0.02
"""After an attempt shorter than this, the process can get its next attempts ahead."""

CALLS_START_S = 5.0
"""Extra time for the first report of an attempt with limits on calls.

Such an attempt times each call itself, but it imports modules and starts threads before the first.
"""

SLOW_ATTEMPT_S = 0.05
"""If an attempt takes longer than this, no other waits behind it."""

LAST_CHARACTERS_MAX = 2000
"""How much of an attempt's output is added to the message of its failure."""

Finished = Callable[[Assignment, Outcome | None, OutputData], None]
"""Called by a slot's thread when an attempt is over. The outcome is None if it was stopped."""


class Slot:
    """Runs attempts one at a time, each in a process of its job.

    While attempts are short and many wait, the process gets the job's next attempt *ahead*, before
    the current one ends, so that it need not wait for this thread. If the process ends before the
    next attempt has begun, that attempt goes to the next process. If the current attempt takes long
    after all, the process is asked to give back the next one, which then returns to the queue or to
    a free slot. The current attempt can end while the question is under way. Until the answer
    comes, it is unknown whether the next attempt has begun, so nothing more is sent. A process
    whose code holds the interpreter's lock answers only after it releases it; until then the next
    attempt waits.

    The pool's lock guards the public attributes. Only the slot's thread uses the others.

    Args:
        backlog_min: how many attempts must wait before one is sent ahead.
        requeue: called with the lock held, for a task that has to wait again.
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
        attempts_max: int,
        backlog_min: int,
    ) -> None:
        self.task: Assignment | None = None
        self.ahead: Assignment | None = None  # the next task, if the process already has it
        self.closing = False
        self._launch = launch
        self._idle = idle
        self._lock = lock
        self._queue = queue
        self._gave_back = gave_back
        self._wrote = wrote
        self._finished = finished
        self._requeue = requeue
        self._attempts_max = attempts_max
        self._backlog_min = backlog_min
        self._sent_ahead: Assignment | None = None  # the attempt that the process got ahead
        self._wakeup = Wakeup()
        self._worker: WorkerHandle | None = None
        self._polled: tuple[WorkerHandle | None, bool] = (None, False)  # and whether it gets data
        self._poller = self._poller_for(None)
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def wake(self) -> None:
        """Make the thread check for new messages. Call with the lock held."""
        self._wakeup.wake()

    def join(self, within_s: float) -> bool:
        """Wait for the thread to end after ``closing``. False if it has not ended in time."""
        self._thread.join(within_s)
        return not self._thread.is_alive()

    def _run(self) -> None:
        try:
            while self._step():
                pass
        finally:
            self._end_worker()
            with self._lock:
                self.closing = True
                self._wakeup.close()

    def _step(self) -> bool:
        """Do the next piece of work, or wait for it. Returns False when the pool closes."""
        with self._lock:
            if self.closing:
                return False
            task = self.task
        if task is None:
            self._wait(None)
            return True
        with task.supervised():
            outcome, output = self._attempt(task)
            # After a crash or a timeout, the search for bad records can go on in a new process.
            while task.next_order is not None:
                with self._lock:
                    task.order = task.next_order
                    task.next_order = None
                    if self.ahead is not None:
                        ahead = self.ahead
                        self.ahead = None
                        self._requeue(ahead)
                outcome, output = self._attempt(task)
        if isinstance(outcome, Failed) and task.last_lines:
            outcome = _with_last_lines(outcome, task)
        with self._lock:
            self._queue.end(task)
            self.task = self.ahead
            self.ahead = None
            if self.task is None:
                self.task = self._queue.take(task.job)
            else:
                self._queue.begin(self.task)
            if self.task is None or self.task.job != task.job:
                self._release_worker()
        self._finished(task, outcome, output)
        return True

    def _attempt(self, task: Assignment) -> tuple[Outcome | None, OutputData]:
        """Run the task and return its outcome, or None if it was stopped or the pool closes."""
        try:
            if task is self._sent_ahead:
                self._sent_ahead = None
                if self._is_unwanted(task):  # its wake-up may have been cleared before
                    self._rescue_journals(task)
                    self._end_worker()
                    return None, None
            else:
                failed = self._acquire_worker(task)
                if failed is not None or self._is_unwanted(task):
                    return failed, None
                self._send_run(task)
            return self._supervise(task)
        except Exception as error:  # noqa: BLE001  the attempt needs an outcome
            from map_reduce.workers import crashes

            self._end_worker()
            failure = crashes.describe_exception(error, task.order.shown_attempt, self._launch.node)
            return failure, None

    def _send_run(self, task: Assignment) -> None:
        """Send the task to the process, which is ready, to run now or next."""
        assert self._worker is not None
        folder = self._worker.folder_for(task)
        if task.calls is not None:
            task.calls.connect(self._wake_unless_closing)
            self._send_allowance(task)
        share = self._worker.threads, self._worker.gpus, self._worker.number
        self._worker.send(Run(task.number, task.order, task.local, folder, *share))

    def _send_allowance(self, task: Assignment) -> None:
        """Send the process the task's allowance, if there is a new one."""
        assert self._worker is not None
        if task.calls is not None and (latest := task.calls.take()) is not None:
            self._worker.send(SetAllowance(task.number, *latest))

    def _send_feeds(self, task: Assignment, link: LaneLink) -> None:
        """Send a lane its items. One without any ends if another job waits, which is checked with
        each of its reports."""
        assert self._worker is not None
        if link.idle_feed is not None:
            with self._lock:
                is_needed = self._queue.keeps_others_waiting(task.job)
            if is_needed:
                link.end_if_idle()
        while link.feeds:
            self._worker.send(FeedItems(task.number, *link.feeds.popleft()))

    def _wake_unless_closing(self) -> None:
        with self._lock:
            if not self.closing:
                self.wake()

    def _send_ahead(self, current: Assignment) -> None:
        """Send the next attempt to the process ahead, if that is useful."""
        worker = self._worker
        if worker is None or worker.job is None or current.is_last:
            return
        if isinstance(current.calls, LaneLink):  # it does not end soon
            return
        if not worker.was_fast or self._is_worn_out(worker):
            return
        with self._lock:
            if self.closing or len(self._queue) < self._backlog_min:
                return
            ahead = self._queue.take_ahead(worker.job)
            self.ahead = ahead
        if ahead is None:
            return
        try:
            self._send_run(ahead)
        except ProtocolError:  # reported when it is the attempt's turn
            with self._lock:
                self.ahead = None
                self._requeue(ahead)
        else:
            self._sent_ahead = ahead

    def _is_worn_out(self, worker: WorkerHandle) -> bool:
        return worker.attempts >= self._attempts_max and not worker.holds_values

    def _recall(self, is_long: bool) -> None:
        """Ask the process to give back the next attempt if it has to wait or is unwanted."""
        if self._sent_ahead is None or self._worker is None or self._worker.recalling:
            return
        if is_long or self._is_unwanted(self._sent_ahead):
            self._worker.send(Recall(self._sent_ahead.number))

    def _handle_recalled(self, answer: Recalled, task: Assignment) -> bool:
        """Handle the answer to a recall. Returns whether the current attempt was given back: the
        previous one ended while the question was under way."""
        assert self._worker is not None
        self._worker.recalling = False
        if (ahead := self._sent_ahead) is None:
            return answer.given_back and answer.number == task.number
        if answer.given_back:
            self._sent_ahead = None
            with self._lock:
                self.ahead = None
                self._requeue(ahead)
        return False

    def _supervise(self, task: Assignment) -> tuple[Outcome | None, OutputData]:
        """Supervise a task that the process received, until it ends."""
        worker = self._worker
        assert worker is not None
        folder = worker.folder_for(task)
        worker.attempts += 1
        worker.pass_on_rest = partial(worker.output.pass_on_records, task.order, task.wrote)
        began_s = awake_s()
        deadline_s = _first_deadline_s(task, began_s)
        if not worker.recalling:
            self._send_ahead(task)
        is_preempted = False  # as far as the process knows
        has_idle_slots = False  # likewise
        while True:
            self._send_allowance(task)
            if isinstance(task.calls, LaneLink):
                self._send_feeds(task, task.calls)
            while task.calls is not None and task.calls.reply_parts:
                worker.send(LookupReply(task.number, task.calls.reply_parts.popleft()))
            if task.is_preempted != is_preempted:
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
                self._recycle_after(task, message)
                return message.outcome, output
            if isinstance(message, Report):
                if message.number == task.number:
                    self._read_output(task, message.written)
                # The time limit is for one record, so progress renews it. One interval is added,
                # because the next progress can be reported that much later.
                if self._note_progress(task, message):
                    deadline_s = awake_s() + task.order.rules.timeout_s + REPORT_INTERVAL_S
            elif isinstance(message, GaveBack):
                if message.number == task.number:
                    task.rest = message.rest
                    self._gave_back(task, message.rest)
            elif isinstance(message, Progressed) and message.number == task.number:
                self._read_output(task, message.written)
                task.progressed(message.event)
            elif isinstance(message, EntryMade):
                self._take_entry(task, folder, message.name)
            elif isinstance(message, Answered) and isinstance(task.calls, LaneLink):
                self._read_output(task, message.written)
                task.calls.on_answers(message.answers)
            elif isinstance(message, LookUp):
                task.look_up(message.request)
            elif isinstance(message, SetUpFailed):
                return self._fail_set_up(task, message), None
            elif isinstance(message, Recalled):
                is_late = self._sent_ahead is None
                if self._handle_recalled(message, task):
                    if self._is_unwanted(task):
                        return None, None
                    self._send_run(task)
                    began_s = awake_s()
                    deadline_s = _first_deadline_s(task, began_s)
                if is_late and awake_s() - began_s < SLOW_ATTEMPT_S:
                    self._send_ahead(task)
            # Read all messages first: a process that has ended can have sent its outcome.
            if worker.inbox:
                continue
            self._recall(is_long=awake_s() - began_s >= SLOW_ATTEMPT_S)
            if self._is_unwanted(task):
                self._interrupt(task)
                return None, None
            if worker.closed:
                from map_reduce.workers import crashes

                position = _last_position(task, folder)
                self._read_output(task, EVERYTHING, last=True)
                self._rescue_journals(task)
                cause_of_exit = self._end_worker()
                task.next_order = crashes.plan_search(task.order, position, task.rest)
                return crashes.describe_crash(
                    task.order, self._launch.node, cause_of_exit, worker.killed, position
                ), None
            if awake_s() >= _deadline_s(worker, task, deadline_s):
                if worker.set_ups:
                    _, overdue = min(worker.set_ups.values(), key=itemgetter(0))
                    return self._fail_set_up(task, SetUpFailed(overdue.describe_timeout())), None
                from map_reduce.workers import crashes

                position = _last_position(task, folder)
                now_s = awake_s()
                self._interrupt(task)
                task.next_order = crashes.plan_search(task.order, position, task.rest)
                return crashes.describe_timeout(
                    task.order, self._launch.node, position, now_s
                ), None

    def _fail_set_up(self, task: Assignment, failed: SetUpFailed) -> Failed:
        from map_reduce.execution.failures import describe_set_up_failure

        self._interrupt(task)
        attempt = task.order.shown_attempt
        node = self._launch.node
        return describe_set_up_failure(attempt, node, failed.text, failed.is_local)

    def _interrupt(self, task: Assignment) -> None:
        """End the process in the middle of an attempt."""
        assert self._worker is not None
        if not self._worker.needs_clean_up:
            self._worker.kill()  # or reading might never catch up with its output
            self._read_output(task, EVERYTHING, last=True)
        self._rescue_journals(task)
        self._end_worker()

    def _rescue_journals(self, task: Assignment) -> None:
        """Take the outcomes of calls that are still in the folder of a process that ends."""
        assert self._worker is not None
        if task.calls is None:
            return
        folder = self._worker.folder_for(task)
        prefix = entry_path(folder, task.number, "").name
        with suppress(FileNotFoundError):  # it has none, or has just handed them over
            self._take_entry(task, folder, OPEN_JOURNAL_FILE)
        for path in list(folder.glob(f"{prefix}[0-9]*")):
            self._take_entry(task, folder, path.name.removeprefix(prefix))

    def _take_entry(self, task: Assignment, folder: Path, name: str) -> None:
        if task.order.search is not None and name in task.entries:  # from its previous process
            discard_file(entry_path(folder, task.number, name))
            return
        if task.order.careful:
            task.entries.add(name)
        path = entry_path(self._launch.scratch, task.number, name)
        task.made_entry(name, self._take_file(entry_path(folder, task.number, name), path))

    def _read_output(self, task: Assignment, upto: int, *, last: bool = False) -> None:
        """Pass on what user code has printed in this attempt."""
        assert self._worker is not None
        for lines in self._worker.output.lines(task.order, upto, last=last):
            task.last_lines.extend(line.text for line in lines if line.is_printed)
            self._wrote(task, lines)

    def _deliver(self, task: Assignment, ended: Ended, folder: Path) -> OutputData:
        """Move the complete output out of the process's reach."""
        if ended.small is not None:
            return ended.small
        if not ended.output:
            if isinstance(ended.outcome, Failed):
                discard_file(output_path(folder, task.number))
            return None
        return self._take_file(
            output_path(folder, task.number), task.delivery(self._launch.scratch)
        )

    def _take_file(self, written: Path, path: Path) -> Path:
        replace_file(written, path)
        if self._launch.user is not None:
            self._launch.user.take_back(path)
        return path

    def _note_progress(self, task: Assignment, report: Report) -> bool:
        """Note a report. Returns whether the attempt has reached another record or key, has
        given a sign of life, or waits for calls, whose time limits it watches itself."""
        if report.number != task.number:
            return False
        with self._lock:
            moved = report.is_alive or report.records != task.records
            task.records = report.records
            task.bytes_in = report.bytes_in
            task.current = report.current
            task.failures = report.failures
        if task.calls is not None and report.calls is not None:
            moved |= task.calls.note(report.calls)
        return moved

    def _is_unwanted(self, task: Assignment) -> bool:
        with self._lock:
            return task.stopped or self.closing

    def _next_message(self, timeout_s: float) -> FromWorker | None:
        """The next message of the process, or None if something else happened or time is over."""
        assert self._worker is not None
        if not self._worker.inbox:
            self._wait(timeout_s)
        return self._worker.inbox.popleft() if self._worker.inbox else None

    def _wait(self, timeout_s: float | None) -> None:
        """Wait until the slot is woken, the process sends or ends, or the time is over."""
        worker = self._worker
        watched = worker if worker is not None and not worker.closed else None
        wanted = watched, watched is not None and watched.sending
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
            writing = WRITABLE if worker.sending else 0
            poller.register(worker.socket, READABLE | writing)
        return poller

    def _acquire_worker(self, task: Assignment) -> Failed | None:
        """Get a process that can run the attempt. Returns a failure if none starts."""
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
                if self._is_unwanted(task):
                    return None
                self._wait(deadline_s - awake_s())
            if worker.ready and not worker.closed:
                return None
            late = "" if worker.closed else f"it was not ready within {wait_s:g} s; "
            reason = late + worker.startup_output()
            reason += f" ({self._end_worker()})"
        from map_reduce.workers import crashes

        return crashes.describe_start_failure(task.order, self._launch.node, START_TRIES, reason)

    @property
    def pid(self) -> int | None:
        """The number of its process, or None if it has none now."""
        worker = self._worker
        return None if worker is None else worker.pid

    def _take_worker(self, task: Assignment) -> WorkerHandle:
        with self._lock:
            self._worker = self._idle.take(task.job)
        if self._worker is None:
            self._worker = self._idle.start(task.job)
        return self._worker

    def _release_worker(self) -> None:
        """Return the process to the idle workers: there is no attempt for it here, but its job may
        have more. Call with the lock held."""
        if self._worker is not None:
            self._idle.give_back(self._worker)
            self._worker = None

    def _end_worker(self) -> str:
        """Kill and reap the process, if there is one. Returns how it has ended, in words; or
        "" if it has to clean up first, which this slot does not wait for."""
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
            self._idle.free_share(worker)
        return cause_of_exit

    def _recycle_after(self, task: Assignment, last: Ended) -> None:
        """Discard the process if the ended attempt must be its last."""
        assert self._worker is not None
        if last.recycle:
            log.info("worker process %d is replaced: %s", self._worker.pid, last.recycle)
        is_worn_out = self._is_worn_out(self._worker) or self._worker.output.is_long
        if last.recycle or is_worn_out or task.is_last:
            with self._lock:
                self._idle.discard(self._worker)
            self._worker = None
            self._sent_ahead = None


def _first_deadline_s(task: Assignment, began_s: float) -> float:
    return began_s + task.order.rules.timeout_s + (0.0 if task.calls is None else CALLS_START_S)


def _deadline_s(worker: WorkerHandle, task: Assignment, record_deadline_s: float) -> float:
    """When the attempt is out of time. After a set-up or imports, the timeout starts again."""
    if worker.set_ups:
        return min(deadline_s for deadline_s, _ in worker.set_ups.values())
    return max(record_deadline_s, _first_deadline_s(task, worker.set_up_ended_s))


def _with_last_lines(failed: Failed, task: Assignment) -> Failed:
    text = "\n".join(task.last_lines)[-LAST_CHARACTERS_MAX:]
    failure = msgspec.structs.replace(failed.failure, output=text)
    return msgspec.structs.replace(failed, failure=failure)


def _poll_timeout_ms(timeout_s: float) -> int:
    """Convert a time for poll: rounded up, and at most a day, since its range is limited."""
    return math.ceil(1000 * min(max(timeout_s, 0.0), 86400.0))


def _last_position(task: Assignment, folder: Path) -> crashes.AttemptPosition:
    from map_reduce.workers import crashes, trace_file

    entry = trace_file.TraceEntry.parse(trace_file.read_trace(trace_file_path(folder, task.number)))
    return crashes.AttemptPosition(entry, task.current, task.records)
