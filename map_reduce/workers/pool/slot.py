"""Supervises one attempt after another in a worker process.

Only a slot's thread uses the process that it feeds: it enforces deadlines, kills the process and reaps it. Other threads leave messages under the pool's
lock and write to the slot's wake-up pipe, which its thread polls together with the process's socket.
So there are no races about process numbers, and the thread waits for everything in one place:
messages or the end of a process, a deadline, a new attempt, a stop, the end of the pool.

While attempts are short and many wait, a process gets the next attempt before the current one ends.
It gets only one, and the pool can take it back, so no attempt waits behind a long one.

A process is replaced after an attempt that killed it, ran out of time, was stopped, or left it
unusable, and after a fixed number of attempts.
"""

from __future__ import annotations

import contextlib
import math
import os
import select
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from map_reduce.errors import ProtocolError
from map_reduce.messages.work import Failed, Outcome, Rest, WrittenLine
from map_reduce.util.lazy import Late, Log
from map_reduce.workers.capture import EVERYTHING
from map_reduce.workers.frames import (
    REPORT_INTERVAL_S,
    Ended,
    FromWorker,
    GaveBack,
    Recall,
    Recalled,
    Report,
    Run,
)
from map_reduce.workers.launch import Launch
from map_reduce.workers.pool.fair_queue import FairQueue
from map_reduce.workers.pool.forkserver_client import IMPORT_WAIT_S
from map_reduce.workers.pool.handle import Child
from map_reduce.workers.pool.idle import Reserve
from map_reduce.workers.protocol import Assignment, Made, note_in, output_in

if TYPE_CHECKING:
    from map_reduce.workers import crashes, trace_file
else:  # only for attempts that fail
    crashes = Late("map_reduce.workers.crashes")
    trace_file = Late("map_reduce.workers.trace_file")


class Doorbell:
    """A pipe that wakes a thread from its poll. :meth:`wake` never waits."""

    def __init__(self) -> None:
        self._hear, self._ring = os.pipe()
        os.set_blocking(self._hear, False)
        os.set_blocking(self._ring, False)

    def fileno(self) -> int:
        return self._hear

    def ring(self) -> None:
        with contextlib.suppress(BlockingIOError):  # full: the thread will wake anyway
            os.write(self._ring, b"!")

    def clear(self) -> None:
        with contextlib.suppress(BlockingIOError):
            os.read(self._hear, 1 << 16)

    def close(self) -> None:
        os.close(self._hear)
        os.close(self._ring)


log = Log(__name__)

START_TRIES = 3
START_WAIT_S = 60.0

BRISK_S = 0.02
"""After an attempt shorter than this, the process can get its next attempts ahead."""

LONG_S = 0.05
"""If an attempt takes longer than this, no other waits behind it."""

LAST_CHARACTERS_MAX = 2000
"""How much of an attempt's output is added to the message of its failure."""

Finished = Callable[[Assignment, Outcome | None, Made], None]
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
        plenty: how many attempts must wait before one is sent ahead.
        again: called with the lock held, for a task that has to wait again.
    """

    def __init__(
        self,
        name: str,
        launch: Launch,
        reserve: Reserve,
        *,
        lock: threading.Lock,
        queue: FairQueue,
        gave_back: Callable[[Assignment, Rest], None],
        wrote: Callable[[Assignment, Sequence[WrittenLine]], None],
        finished: Finished,
        again: Callable[[Assignment], None],
        attempts_max: int,
        plenty: int,
    ) -> None:
        self.task: Assignment | None = None
        self.ahead: Assignment | None = None  # the next task, if the process already has it
        self.closing = False
        self._launch = launch
        self._reserve = reserve
        self._lock = lock
        self._queue = queue
        self._gave_back = gave_back
        self._wrote = wrote
        self._finished = finished
        self._again = again
        self._attempts_max = attempts_max
        self._plenty = plenty
        self._told: Assignment | None = None  # the attempt that the process got ahead
        self._doorbell = Doorbell()
        self._child: Child | None = None
        self._polled: tuple[Child | None, bool] = (None, False)  # and whether it gets data
        self._poller = self._poller_for(None)
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def ring(self) -> None:
        """Make the thread check for new messages. Call with the lock held."""
        self._doorbell.ring()

    def join(self, within_s: float) -> bool:
        """Wait for the thread to end after ``closing``. False if it has not ended in time."""
        self._thread.join(within_s)
        return not self._thread.is_alive()

    def _run(self) -> None:
        try:
            while self._step():
                pass
        finally:
            self._end_child()
            with self._lock:
                self.closing = True
                self._doorbell.close()

    def _step(self) -> bool:
        """Do the next piece of work, or wait for it. Returns False when the pool closes."""
        with self._lock:
            if self.closing:
                return False
            task = self.task
        if task is None:
            self._wait(None)
            return True
        outcome, made = self._attempt(task)
        if isinstance(outcome, Failed) and task.last_lines:
            outcome = _with_last_lines(outcome, task)
        with self._lock:
            self._queue.end(task)
            self.task, self.ahead = self.ahead, None
            if self.task is None:
                self.task = self._queue.take(task.job)
            else:
                self._queue.begin(self.task)
            if self.task is None or self.task.job != task.job:
                self._give_back()
        self._finished(task, outcome, made)
        return True

    def _attempt(self, task: Assignment) -> tuple[Outcome | None, Made]:
        """Run the task and return its outcome, or None if it was stopped or the pool closes."""
        try:
            if task is self._told:
                self._told = None
                if self._is_unwanted(task):  # its wake-up may have been cleared before
                    self._end_child()
                    return None, None
            else:
                failed = self._make_ready(task)
                if failed is not None or self._is_unwanted(task):
                    return failed, None
                self._tell(task)
            return self._supervise(task)
        except Exception as error:  # noqa: BLE001  the attempt needs an outcome
            self._end_child()
            return crashes.escaped(error, task.order.attempt, self._launch.node), None

    def _tell(self, task: Assignment) -> None:
        """Send the task to the process, which is ready, to run now or next."""
        assert self._child is not None
        folder = self._child.folder_for(task)
        self._child.send(Run(task.number, task.order, task.local, folder))

    def _look_ahead(self, present: Assignment) -> None:
        """Send the next attempt to the process ahead, if that is useful."""
        child = self._child
        if child is None or child.job is None or present.is_last:
            return
        if not child.brisk or child.attempts >= self._attempts_max:
            return
        with self._lock:
            if self.closing or len(self._queue) < self._plenty:
                return
            self.ahead = ahead = self._queue.take_ahead(child.job)
        if ahead is None:
            return
        try:
            self._tell(ahead)
        except ProtocolError:  # reported when it is the attempt's turn
            with self._lock:
                self.ahead = None
                self._again(ahead)
        else:
            self._told = ahead

    def _recall(self, is_long: bool) -> None:
        """Ask the process to give back the next attempt if it has to wait or is unwanted."""
        if self._told is None or self._child is None or self._child.recalling:
            return
        if is_long or self._is_unwanted(self._told):
            self._child.send(Recall(self._told.number))

    def _hear_answer(self, answer: Recalled, task: Assignment) -> bool:
        """Handle the answer to a recall. Returns whether the current attempt was given back: the
        previous one ended while the question was under way."""
        assert self._child is not None
        self._child.recalling = False
        if (ahead := self._told) is None:
            return answer.given_back and answer.number == task.number
        if answer.given_back:
            self._told = None
            with self._lock:
                self.ahead = None
                self._again(ahead)
        return False

    def _supervise(self, task: Assignment) -> tuple[Outcome | None, Made]:
        """Supervise a task that the process has got, until it ends."""
        child = self._child
        assert child is not None
        folder = child.folder_for(task)
        child.attempts += 1
        began_s = time.monotonic()
        deadline_s = began_s + task.order.timeout_s
        if not child.recalling:
            self._look_ahead(task)
        while True:
            until_s = deadline_s
            if self._told is not None and not child.recalling:
                until_s = min(deadline_s, began_s + LONG_S)
            message = self._next_message(until_s - time.monotonic())
            if isinstance(message, Ended):
                if message.number != task.number:
                    raise ProtocolError(
                        f"the worker process answered for attempt {message.number} instead of "
                        f"{task.number}"
                    )
                self._read_output(task, message.written, last=True)
                child.brisk = time.monotonic() - began_s < BRISK_S
                made = self._deliver(task, message, folder)
                if task.order.careful:
                    note_in(folder, task.number).unlink(missing_ok=True)
                self._recycle_after(task, message)
                return message.outcome, made
            if isinstance(message, Report):
                if message.number == task.number:
                    self._read_output(task, message.written)
                if self._note_progress(task, message):
                    deadline_s = time.monotonic() + task.order.timeout_s + REPORT_INTERVAL_S
            elif isinstance(message, GaveBack):
                if message.number == task.number:
                    self._gave_back(task, message.rest)
            elif isinstance(message, Recalled):
                is_late = self._told is None
                if self._hear_answer(message, task):
                    if self._is_unwanted(task):
                        return None, None
                    self._tell(task)
                    began_s = time.monotonic()
                    deadline_s = began_s + task.order.timeout_s
                if is_late and time.monotonic() - began_s < LONG_S:
                    self._look_ahead(task)
            if child.said:
                continue
            self._recall(is_long=time.monotonic() - began_s >= LONG_S)
            if self._is_unwanted(task):
                child.kill()
                self._read_output(task, EVERYTHING, last=True)
                self._end_child()
                return None, None
            if child.closed:
                place = _place(task, folder)
                self._read_output(task, EVERYTHING, last=True)
                how = self._end_child()
                return crashes.died(task.order, self._launch.node, how, child.killed, place), None
            if time.monotonic() >= deadline_s:
                place = _place(task, folder)
                now_s = time.monotonic()
                child.kill()  # or reading might never catch up with its output
                self._read_output(task, EVERYTHING, last=True)
                self._end_child()
                return crashes.timed_out(task.order, self._launch.node, place, now_s), None

    def _read_output(self, task: Assignment, upto: int, *, last: bool = False) -> None:
        """Pass on what user code has printed in this attempt."""
        assert self._child is not None
        for lines in self._child.output.lines(task.order, upto, last=last):
            task.last_lines.extend(line.text for line in lines)
            self._wrote(task, lines)

    def _deliver(self, task: Assignment, ended: Ended, folder: Path) -> Made:
        """Move the complete output out of the process's reach."""
        if ended.small is not None:
            return ended.small
        if not ended.output:
            if isinstance(ended.outcome, Failed):
                output_in(folder, task.number).unlink(missing_ok=True)
            return None
        path = task.delivery(self._launch.scratch)
        os.replace(output_in(folder, task.number), path)
        if self._launch.user is not None:
            self._launch.user.take_back(path)
        return path

    def _note_progress(self, task: Assignment, report: Report) -> bool:
        """Note a report. Returns whether the attempt has reached another record or key."""
        if report.number != task.number:
            return False
        with self._lock:
            moved = report.records != task.records
            task.records, task.bytes_in = report.records, report.bytes_in
            task.current = report.current
        return moved

    def _is_unwanted(self, task: Assignment) -> bool:
        with self._lock:
            return task.stopped or self.closing

    def _next_message(self, timeout_s: float) -> FromWorker | None:
        """The next message of the process, or None if something else happened or time is over."""
        assert self._child is not None
        if not self._child.said:
            self._wait(timeout_s)
        return self._child.said.popleft() if self._child.said else None

    def _wait(self, timeout_s: float | None) -> None:
        """Wait until the slot is woken, the process sends or ends, or the time is over."""
        child = self._child
        heard = child if child is not None and not child.closed else None
        wanted = heard, heard is not None and heard.sending
        if wanted != self._polled:
            self._polled, self._poller = wanted, self._poller_for(heard)
        ready = dict(self._poller.poll(None if timeout_s is None else _milliseconds(timeout_s)))
        if ready.pop(self._doorbell.fileno(), 0):
            self._doorbell.clear()
        if child is not None and ready:
            child.pump()

    def _poller_for(self, child: Child | None) -> select.poll:
        poller = select.poll()
        poller.register(self._doorbell, select.POLLIN)
        if child is not None:
            writing = select.POLLOUT if child.sending else 0
            poller.register(child.socket, select.POLLIN | writing)
        return poller

    def _make_ready(self, task: Assignment) -> Failed | None:
        """Get a process that can run the attempt. Returns a failure if none starts."""
        why = ""
        for _ in range(START_TRIES):
            try:
                child = self._child or self._take_child(task)
            except OSError as error:
                why = str(error)
                continue
            wait_s = IMPORT_WAIT_S if child.awaits_packages else START_WAIT_S
            deadline_s = time.monotonic() + wait_s
            while not (child.ready or child.closed or time.monotonic() >= deadline_s):
                if self._is_unwanted(task):
                    return None
                self._wait(deadline_s - time.monotonic())
            if child.ready and not child.closed:
                return None
            late = "" if child.closed else f"it was not ready within {wait_s:g} s; "
            why = late + child.first_words()
            why += f" ({self._end_child()})"
        return crashes.not_started(task.order, self._launch.node, START_TRIES, why)

    @property
    def pid(self) -> int | None:
        """The number of its process, or None if it has none now."""
        child = self._child
        return None if child is None else child.pid

    def _take_child(self, task: Assignment) -> Child:
        with self._lock:
            self._child = self._reserve.take(task.job)
        if self._child is None:
            self._child = self._reserve.start(task.job)
        return self._child

    def _give_back(self) -> None:
        """Return the process to the idle workers: there is no attempt for it here, but its job may have
        more. Call with the lock held."""
        if self._child is not None:
            self._reserve.give_back(self._child)
            self._child = None

    def _end_child(self) -> str:
        """Kill and reap the process, if there is one. Returns how it has ended, in words."""
        if self._child is None:
            return ""
        child, self._child, self._told = self._child, None, None
        how = child.end()
        with self._lock:
            self._reserve.has_ended(child)
        return how

    def _recycle_after(self, task: Assignment, last: Ended) -> None:
        """Discard the process if the ended attempt must be its last."""
        assert self._child is not None
        if last.recycle:
            log.info("worker process %d is replaced: %s", self._child.pid, last.recycle)
        worn = self._child.attempts >= self._attempts_max or self._child.output.is_long
        if last.recycle or worn or task.is_last:
            with self._lock:
                self._reserve.discard(self._child)
            self._child = self._told = None


def _with_last_lines(failed: Failed, task: Assignment) -> Failed:
    text = "\n".join(task.last_lines)[-LAST_CHARACTERS_MAX:]
    failure = msgspec.structs.replace(failed.failure, output=text)
    return msgspec.structs.replace(failed, failure=failure)


def _milliseconds(timeout_s: float) -> int:
    """Convert a time for poll: rounded up, and at most a day, since its range is limited."""
    return math.ceil(1000 * min(max(timeout_s, 0.0), 86400.0))


def _place(task: Assignment, folder: Path) -> crashes.AttemptPosition:
    noted = trace_file.Noted.parse(trace_file.read_note(note_in(folder, task.number)))
    return crashes.AttemptPosition(noted, task.current, task.records)
