"""Sends an executor's calls to a run, and delivers their outcomes to the callers.

    add ──▶ a queue for each function ──sender──▶ run ──receiver──▶ futures, and callbacks

A future is *running* from the moment its batch is sent. Only a few batches are in flight, so all
other calls can still be cancelled. A batch takes only the calls that are already queued, so no call
is delayed to fill a batch. If a call in a batch is slow, its worker sends the results of the
earlier calls and returns the later calls to the scheduler (``scheduling/loops/batches.py``).

If a call kills its worker or times out, the run skips it and its future gets the reason. If the
workers cannot load a function, the run fails once all earlier calls have finished. The calls of
that function get the error, and the others move to a new run. Any other failure is set on all
running futures, and the next batch starts a new run. Only a failing initializer breaks the
executor.

An idle run can also stop unnoticed, if its job is cancelled or its cluster is restarted. Batches
that were added after the run's last contact with a node are then moved to a new run.

A ``Pool`` differs in one respect: cancelling its job fails all its calls, including later ones.
"""

from __future__ import annotations

import contextlib
import math
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Hashable, Iterator
from concurrent.futures import BrokenExecutor
from typing import Any

from map_reduce.client.executors import interrupts
from map_reduce.client.executors.pool_arguments import PoolArguments
from map_reduce.client.executors.queued_calls import BaseDispatcher, CallRange
from map_reduce.client.inputs.items.chunking import CHUNK_BYTES_TARGET
from map_reduce.client.loops.batch_sizing import LoopBatchSizer, choose_batch_s
from map_reduce.client.loops.context import LoopContext
from map_reduce.client.loops.dependencies import BatchDependencies
from map_reduce.client.loops.run import LoopRun
from map_reduce.client.progress import extrapolate_progress
from map_reduce.client.reporting.job_warnings import skipped_warning_subject
from map_reduce.client.reporting.progress_bar import ProgressBar
from map_reduce.errors import FunctionError, JobCancelledError, JobLostError, TaskTimeoutError
from map_reduce.execution.loops.submitted_calls import count_call_bytes
from map_reduce.job import Job
from map_reduce.messages.jobs import ItemProgress
from map_reduce.messages.tally import BadRecord
from map_reduce.scheduling.loops.ledger import ItemOutcomes
from map_reduce.session.cluster import Session
from map_reduce.system import processes, signals
from map_reduce.util.deferred_signals import deferred_signals
from map_reduce.util.user_warnings import prepare_warning

BATCHES_PER_SLOT = 2
"""Number of batches in flight per slot: one running, and one waiting for the slot."""

BATCH_S = 0.01
"""Target duration of a batch of fast calls that each have their own future."""

SIZERS_MAX = 256

TURN_S = 0.1
"""Polling interval at which the receiver checks for an abort and the progress bar is redrawn."""


class _CallQueue:
    """The queued calls of one kind. Each range is stored with its submission sequence number."""

    def __init__(self) -> None:
        self.ranges: deque[tuple[int, CallRange, BatchDependencies]] = deque()
        self.calls = 0
        # The sizes of the next batches. They are equal, so that the slots finish together.
        self.shares: list[int] = []


class _SentCalls:
    """A batch of calls in flight. ``missing`` is the number of calls that have no outcome yet."""

    def __init__(
        self, ranges: list[CallRange], needs: BatchDependencies, sizer: LoopBatchSizer
    ) -> None:
        self.ranges = ranges
        self.needs = needs
        self.sizer = sizer
        self.count = self.missing = sum(len(call_range.calls) for call_range in ranges)
        self.answered: list[tuple[int, int]] = []
        self.sent_s = time.monotonic()

    def select(self, start: int, end: int) -> Iterator[CallRange]:
        """Yield the batch's calls from index ``start`` up to, but not including, ``end``."""
        offset = 0
        for call_range in self.ranges:
            if offset < end and start < offset + len(call_range.calls):
                yield call_range.slice(max(0, start - offset), end - offset)
            offset += len(call_range.calls)

    def list_unfinished_calls(self) -> list[CallRange]:
        ranges = list[CallRange]()
        start = 0
        for first, end in (*sorted(self.answered), (self.count, self.count)):
            if start < first:
                ranges += self.select(start, first)
            start = end
        return ranges


class CallDispatcher(BaseDispatcher):
    """Queues, batches and sends the calls of one executor, and delivers their outcomes.

    The sender and receiver threads start with the first call, and run until after ``close``.

    Args:
        job: provides the name and options for the dispatcher's runs.
    """

    def __init__(self, context: LoopContext, job: Job, pool: PoolArguments) -> None:
        super().__init__()
        self.session = context.session
        self._context = context
        # Capture the user's source line now, because the receiver thread's stack has no user
        # frames.
        self._warn = prepare_warning()
        self._job = job
        self._workers_max = pool.workers_max
        self._prints_here = pool.prints_here
        self._sends_singly = pool.preparation is not None and bool(pool.preparation.calls_max)
        self._bar = ProgressBar(job.name, context.show_progress)
        self._threads: list[threading.Thread] = []
        self._start_s = self._busy_since_s = 0.0
        self._slots = 1
        self._round_trip_s = 0.0

        # The sender holds this lock until the batch that it sends is recorded in ``_running``.
        self._run_lock = threading.Lock()
        self._run: LoopRun | None = None

        # This lock guards the attributes below. Never acquire ``_run_lock`` while holding it.
        lock = threading.RLock()
        self._can_send = signals.Condition(lock)
        self._can_receive = signals.Condition(lock)
        self._queues: dict[Hashable, _CallQueue] = {}
        self._sizers: dict[Hashable, LoopBatchSizer] = {}  # same keys as _queues
        self._running: dict[int, _SentCalls] = {}  # keyed by the number of the first item
        self._added = self._ended = 0
        self._is_all_sent = self._is_interrupted = False
        # After an abort, the error to set on all running calls.
        self._abort_error: Exception | None = None
        # The number of Ctrl-C presses at the time when the latest call was added.
        self._ctrl_c_count = math.inf
        _DISPATCHERS.add(self)

    @property
    def was_interrupted(self) -> bool:
        """Whether Ctrl-C was pressed after the latest call was added."""
        return interrupts.CTRL_C.count() > self._ctrl_c_count and interrupts.has_default_handler()

    @property
    def has_calls(self) -> bool:
        """Whether any calls are unfinished.

        A call is counted as finished before its outcome is delivered to the caller.
        """
        return self._ended < self._added and self._abort_error is None

    def add(self, calls: CallRange, needs: BatchDependencies, kind: str) -> None:
        """Queue calls. Calls of the same ``kind`` are expected to take about equally long."""
        with self._can_send:
            self.check_open()
            self._ctrl_c_count = interrupts.CTRL_C.count(BATCH_S if self._queues else 0.0)
            if not (self._queues or self._running):
                self._busy_since_s = time.monotonic()
            if not self._threads:
                self._start_threads()
            # Notify first, so that Ctrl-C cannot leave the sender asleep with calls in the queue.
            if self._has_capacity():
                self._can_send.notify()
            key = needs.code.name, kind
            queue = self._queues.get(key) or _CallQueue()
            count = len(calls.calls)
            entry = self._added, calls, needs
            self.submitted.add(kind, count, calls.chunk_length)
            # Ctrl-C can follow any call, so the only call among these updates comes last.
            self._queues[key] = queue
            self._added += count
            queue.calls += count
            queue.ranges.append(entry)

    def _start_threads(self) -> None:
        if not self.serves_pool:
            interrupts.CTRL_C.watch()
        self._start_s = time.monotonic()
        with deferred_signals:
            for work in (self._send_all, self._receive_all):
                thread = threading.Thread(target=work, name="map-reduce-executor", daemon=True)
                self._threads.append(thread)
                thread.start()

    def close(self, *, cancels: bool = False) -> None:
        """Stop accepting calls. If ``cancels`` is true, also cancel the calls still queued."""
        dropped: list[CallRange] = []
        with self._can_send, deferred_signals:
            self.is_open = False
            while cancels and self._queues:
                queue = self._queues.popitem()[1]
                dropped += (calls for _, calls, _ in queue.ranges)
            self._record_dropped(*dropped)
            self._can_send.notify()
        if not any(dispatcher.is_open and dispatcher._threads for dispatcher in [*_DISPATCHERS]):
            interrupts.CTRL_C.unwatch()
        for calls in dropped:
            if self._broken is None:
                calls.recipient.cancel(calls.first, len(calls.calls))
            elif calls.recipient.mark_running():
                calls.fail(self._broken)

    def abort(self, error: Exception | None = None) -> None:
        """Close the dispatcher, and fail running calls with ``error`` or a cancellation error."""
        self._abort_error = self._abort_error or error or _describe_stop()
        self.close(cancels=True)

    def interrupt(self) -> None:
        """Abort the call that each worker is currently running. All other calls still run."""
        self._is_interrupted = bool(self._running)

    def wait(self) -> None:
        """After ``close``, wait until all futures are done and the run has finished."""
        try:
            with self._bar as bar:
                for thread in self._threads:
                    while thread.is_alive():
                        elapsed_s = time.monotonic() - self._start_s
                        items = ItemProgress(self._ended, self._added)
                        bar.show(extrapolate_progress(items, elapsed_s))
                        thread.join(TURN_S)
        except KeyboardInterrupt:
            self.abort()
            raise

    def _has_capacity(self) -> bool:
        return len(self._running) < BATCHES_PER_SLOT * self._slots

    def _send_all(self) -> None:
        while True:
            with self._can_send:
                self._can_send.wait_for(
                    lambda: self._has_capacity() if self._queues else not self.is_open
                )
                if not self._queues:
                    self._is_all_sent = True
                    self._can_receive.notify()
                    return
                batch = self._take_batch()
            if batch.count:
                self._send(batch)
            # Free the batch, which can be large, before waiting for the next one.
            del batch

    def _take_batch(self) -> _SentCalls:
        """Build a batch from the oldest call and the calls behind it. The caller holds the lock."""
        key, queue = min(self._queues.items(), key=lambda pair: pair[1].ranges[0][0])
        if len(self._sizers) > SIZERS_MAX:
            self._sizers.clear()
        sizer = self._sizers.setdefault(key, LoopBatchSizer())
        _, first, needs = queue.ranges[0]
        batch_s = BATCH_S
        if first.recipient.allows_long_batches:
            batch_s = choose_batch_s(time.monotonic() - self._busy_since_s)
        # Spread the queue over all slots, so that a small number of calls is sent one at a time.
        share = queue.calls // (BATCHES_PER_SLOT * self._slots)
        if first.recipient.waits_for_all:
            queue.shares = queue.shares or [sizer.share(queue.calls, self._slots)] * self._slots
            share = queue.shares.pop()
        capacity = max(1, min(sizer.size(max(batch_s, 2 * self._round_trip_s)), share))
        if self._sends_singly:
            capacity = 1
        ranges = list[CallRange]()
        size_bytes = 0
        end = self._added
        # A single worker must run the calls in submission order, so stop at the oldest call of any
        # other queue.
        if self._workers_max == 1:
            others = (other.ranges[0][0] for other in self._queues.values() if other is not queue)
            end = min(others, default=end)
        while (
            capacity and queue.ranges and queue.ranges[0][2] == needs and queue.ranges[0][0] < end
        ):
            if (
                first.recipient.waits_for_all
                and queue.ranges[0][1].recipient is not first.recipient
            ):
                break
            number, calls, _ = queue.ranges.popleft()
            if not calls.recipient.mark_running():
                queue.calls -= len(calls.calls)
                self._record_dropped(calls)
                continue
            if len(calls.calls) > capacity:
                queue.ranges.appendleft((number + capacity, calls.slice(capacity), needs))
                calls = calls.slice(0, capacity)
            ranges.append(calls)
            capacity -= len(calls.calls)
            queue.calls -= len(calls.calls)
            size_bytes += count_call_bytes(calls.calls[0]) * len(calls.calls)
            if size_bytes > CHUNK_BYTES_TARGET:
                break
        if not queue.ranges:
            del self._queues[key]
        return _SentCalls(ranges, needs, sizer)

    def _send(self, batch: _SentCalls) -> None:
        try:
            self._add_to_run(batch)
        except Exception as error:  # noqa: BLE001  every future must be completed
            self._fail(batch.ranges, error)

    def _add_to_run(self, batch: _SentCalls) -> None:
        self.session.check_usable()
        calls = [call for call_range in batch.ranges for call in call_range.calls]
        with self._run_lock:
            # A batch that was taken just before an abort must not start a new job.
            if self._abort_error is not None:
                raise self._abort_error
            run = self._run or LoopRun(
                self.session,
                self._job,
                workers_max=self._workers_max,
                prints_here=self._prints_here,
                sends_early_results=True,
                takes_any_function=True,
                submitted=self.submitted,
            )
            self._run = run
            first = run.items_added
            batch.sizer.record_sent(len(calls), run.add(calls, batch.needs, batch.sizer.item_s))
            with self._can_receive:
                self._running[first] = batch
                self._can_receive.notify()

    def _receive_all(self) -> None:
        while True:
            with self._can_receive:
                self._can_receive.wait_for(lambda: self._running or self._is_all_sent)
                run = self._run
                if run is None or not self._running:
                    break
            try:
                if self._abort_error is not None:
                    raise self._abort_error
                if self._is_interrupted:
                    self._interrupt_run(run)
                else:
                    self._receive(run)
            except Exception as error:  # noqa: BLE001  every future must be completed
                self._abort_run(run, error)
        if run is not None and (state := self._finish(run)) is not None:
            # Do not warn about skipped calls, because their futures already hold the errors.
            self._context.report_end(state, {skipped_warning_subject(run.id)}, self._warn)

    def _receive(self, run: LoopRun) -> None:
        received = run.receive(TURN_S)
        with self._can_send:
            self._slots = min(run.latest.slots, self._workers_max or run.latest.slots)
            self._round_trip_s = run.latest.round_trip_s
            if self._queues and self._has_capacity():
                self._can_send.notify()
        for outcomes in received:
            values = run.unpickle(outcomes)
            # This result means that the initializer has failed (``workers/preparation.py``).
            if values and isinstance(values[0], BrokenExecutor):
                self._broken = values[0]
                self.abort(values[0])
                return
            self._complete(outcomes, values)

    def _close_run(self, run: LoopRun) -> list[_SentCalls]:
        """Close a run, and return its unfinished batches, oldest first."""
        with self._run_lock, self._can_send:
            run.close()
            batches = [*self._running.values()]
            self._run = None
            self._running = {}
            self._can_send.notify()
        return batches

    def _interrupt_run(self, run: LoopRun) -> None:
        self._is_interrupted = False
        for index, batch in enumerate(self._close_run(run)):
            first, *others = batch.list_unfinished_calls()
            # Only one batch per slot was running. The later ones were still waiting for a worker.
            interrupted = int(index < self._slots)
            if interrupted:
                self._fail([first.slice(0, 1)], _describe_stop())
            if rest := [calls for calls in (first.slice(interrupted), *others) if calls.calls]:
                self._send(_SentCalls(rest, batch.needs, batch.sizer))

    def _abort_run(self, run: LoopRun, error: Exception) -> None:
        if self.serves_pool and isinstance(error, JobCancelledError) and not self._abort_error:
            self._broken = error
            self.abort(error)
        batches = self._close_run(run)
        is_gone = isinstance(error, JobCancelledError | JobLostError) and not self._abort_error
        for batch in batches:
            has_other_code = batch.needs.code is not batches[0].needs.code
            came_later = is_gone and run.lost_contact_before(batch.sent_s)
            if came_later or (isinstance(error, FunctionError) and has_other_code):
                self._send(_SentCalls(batch.list_unfinished_calls(), batch.needs, batch.sizer))
            else:
                self._fail(batch.list_unfinished_calls(), error)

    def _complete(self, outcomes: ItemOutcomes, values: list[Any]) -> None:
        # Take ``_run_lock`` too, because the sender may not have recorded this batch yet.
        with self._run_lock, self._can_send:
            first = max(first for first in self._running if first <= outcomes.first)
            batch = self._running[first]
            batch.sizer.record_outcomes(outcomes)
            batch.answered.append(span := (outcomes.first - first, outcomes.end - first))
            batch.missing -= outcomes.end - outcomes.first
            self._ended += outcomes.end - outcomes.first
            ranges = [*batch.select(*span)]
            self.submitted.done += sum(calls.items for calls in ranges)
            if not batch.missing:
                del self._running[first]
                if self._queues:
                    self._can_send.notify()
        for index, number in enumerate(outcomes.left_out):
            bad = outcomes.bad[index] if index < len(outcomes.bad) else None
            values.insert(number - outcomes.first, _describe_skipped(bad))
        taken = 0
        for calls in ranges:
            calls.recipient.take(calls.first, values[taken : taken + len(calls.calls)])
            taken += len(calls.calls)

    def _fail(self, ranges: list[CallRange], error: BaseException) -> None:
        for calls in ranges:
            with self._can_send:
                self._record_dropped(calls)
            calls.fail(error)

    def _record_dropped(self, *ranges: CallRange) -> None:
        """Count calls that end without an outcome from a worker. The caller holds the lock."""
        for calls in ranges:
            self._ended += len(calls.calls)
            # An aborted job keeps its total, which shows how far it got.
            if self._abort_error is None:
                self.submitted.total -= calls.items


def _describe_stop() -> Exception:
    return JobCancelledError("the call was cancelled because its executor was stopped")


def _describe_skipped(bad: BadRecord | None) -> Exception:
    from map_reduce.client.executors.worker_death import CallWorkerDiedError

    if bad is None:
        return CallWorkerDiedError("the call crashed its worker process or timed out")
    kind = TaskTimeoutError if bad.kind == TaskTimeoutError.__name__ else CallWorkerDiedError
    return kind(f"the call failed: {bad.error}")


def finish_executors(session: Session | None = None, *, aborts: bool = False) -> bool:
    """Shut down the remaining executors, and return whether any of them had unfinished calls.

    With a ``session``, this applies to its executors and pools. Otherwise, it applies to the
    executors of all sessions, but not to pools.
    """
    dispatchers = [
        dispatcher
        for dispatcher in [*_DISPATCHERS]
        if (dispatcher.session is session if session else not dispatcher.serves_pool)
    ]
    had_calls = any(dispatcher.has_calls for dispatcher in dispatchers)
    for dispatcher in dispatchers:
        (dispatcher.abort if aborts else dispatcher.close)()
    for dispatcher in dispatchers:
        dispatcher.wait()
    return had_calls


def _finish_at_exit() -> None:
    finish_executors(aborts=isinstance(getattr(sys, "last_value", None), KeyboardInterrupt))


_DISPATCHERS: weakref.WeakSet[CallDispatcher] = weakref.WeakSet()
processes.at_fork(after_in_child=_DISPATCHERS.clear)

# Use the same hook as the standard pools, because an atexit handler runs too late to start threads.
# Registration raises a RuntimeError if the interpreter is already exiting.
with contextlib.suppress(RuntimeError):
    threading._register_atexit(_finish_at_exit)  # type: ignore[attr-defined]
