"""Runs a call stream, which receives items continuously and responds to each when its call ends.

    watcher ──▶ main thread: unpickle ──▶ event loop: admit, wait for the rate, call, retry
                                                 │
    node ◀── responses and journals ── outbox ◀──┘

A call stream closes if an item fails, if its worker retires, if another job needs its slot, or if
its quota has expired. It then releases the items that it has not admitted, and ends when the
admitted items have finished. An idle stream ends after a short timeout, or immediately if its node
needs the slot for another job. In inline mode, a stream ends after its first response, because the
same thread has to deliver the result to the user.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from queue import Empty
from typing import NoReturn

from msgspec.structs import replace

from map_reduce.counters import Origin, counting, providing_origins
from map_reduce.errors import ConfigError, FunctionError, MapReduceError
from map_reduce.execution.calls.caller import RECORDS_PER_ROUND, CallRunner
from map_reduce.execution.calls.function import ManagedFunction
from map_reduce.execution.calls.inline import ScriptInvoker, temporary_event_loop
from map_reduce.execution.calls.invocation import Invoker, get_event_loop
from map_reduce.execution.calls.journal import JournalRow
from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.execution.calls.printing import divert_streams
from map_reduce.execution.calls.rate_limiter import CHECK_S, Pacer
from map_reduce.execution.diagnostics.error_text import format_error, format_value
from map_reduce.execution.diagnostics.worker_health import HEALTH
from map_reduce.execution.loops.call_results import ReceivedItem, ResponseBuilder
from map_reduce.execution.loops.function import LoopFunction
from map_reduce.execution.loops.linked_calls import CallLinker, LinkedCall, read_item
from map_reduce.execution.loops.outbox import CallStreamOutbox
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.execution.user_code.task_view import TaskView
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.call_streams import CallStreamResults, FeedCallStream
from map_reduce.messages.calls import CallStatus
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.splits import InlineItems
from map_reduce.messages.work import Counts, Failed, LaneWork, MapOutput, StartAttempt
from map_reduce.util.deferred_signals import deferred_signals
from map_reduce.util.job_local import JobLocal, is_in_script
from map_reduce.util.running_task import running
from map_reduce.util.secret_values import reveal
from map_reduce.util.user_warnings import context_for_warnings, logged_warnings

IDLE_S_MAX = 1.0
"""Idle time after which a call stream frees its slot. Its process stays assigned to the loop."""

_ReadItem = tuple[ReceivedItem, RecordCall | MapReduceError]
"""An item together with its call, or with the error from unpickling it or looking it up."""

_pacer = JobLocal(Pacer)


def run_call_stream(
    order: StartAttempt,
    local: LocalInput,
    output: Path,
    tracker: ProgressTracker,
    functions: LoadedFunctions,
    node: str,
    answer: Callable[[CallStreamResults], None],
) -> MapOutput:
    """Process items until the call stream ends.

    ``answer`` sends a message to the node. ``run_attempt`` describes the other arguments.

    Raises:
        FunctionError: the calls cannot continue.
        OSError: a result or a journal cannot be written.
    """
    loop = functions.map
    assert isinstance(loop, LoopFunction)
    assert isinstance(order.work, LaneWork)
    concurrency = order.work.calls.limits.concurrency
    divert_streams()
    with ExitStack() as stack:
        counters = stack.enter_context(counting())
        stack.enter_context(logged_warnings(raises=False))
        stack.enter_context(running(TaskView(order, local, tracker)))
        if loop.seeder is not None and concurrency > 1:
            # Imported lazily, because few loops have a seed.
            from map_reduce.execution.seeding import seeders

            stack.enter_context(seeders.watch_concurrent_calls(loop.seeder, loop.function))
        if order.work.calls.limits.cache_key:
            # Imported lazily, because few loops have a cache.
            from map_reduce.execution.files.observer import observing

            stack.enter_context(observing())
        journal_path = output.with_name("journal") if order.work.calls.limits.cache_key else None
        outbox = CallStreamOutbox(order.attempt, tracker, journal_path, counters, answer)
        answerer = ResponseBuilder(loop, order, output, tracker, node)
        caller = _CallStreamRunner(loop, order, tracker, answerer, outbox)
        stack.enter_context(providing_origins(_reject_origin if concurrency else caller.origin))
        tracker.call_status = caller.status
        answer(CallStreamResults(order.attempt))
        events = stack.enter_context(temporary_event_loop()) if is_in_script() else get_event_loop()
        # In inline mode, Ctrl-C could otherwise leave the future locked.
        with deferred_signals:
            ended = context_for_warnings().run(
                asyncio.run_coroutine_threadsafe, caller.run(), events
            )
            ended.add_done_callback(lambda _: tracker.inbox.put(None))
            linker = CallLinker(
                loop, tracker, order.work.calls.limits, has_answers=order.work.has_answers
            )
            ended.add_done_callback(lambda _: linker.close())
            stack.callback(ended.result)
            stack.callback(events.call_soon_threadsafe, caller.abort)
        for feed, files in _await_feeds(tracker):
            caller.feeds_begun += 1
            calls = [*_read_feed(feed, files, loop, tracker, concurrency)]
            try:
                linker.link(feed, [call for _, call in calls if isinstance(call, LinkedCall)])
            except ConfigError as error:
                # Fail these items instead of the stream, so that its running calls can finish.
                calls = [(fed, error) for fed, _ in calls]
            outbox.file_change = linker.file_change
            events.call_soon_threadsafe(caller.take, feed, calls)
            del feed, calls
    status = caller.status()
    return MapOutput("", (), Counts(calls_started=status.started, calls_retried=status.retried))


@functools.cache
def _get_invoker(*, is_serial: bool) -> Invoker:
    """Return the invoker whose threads all call streams of this process share."""
    return Invoker(is_serial=is_serial)


def _reject_origin() -> NoReturn:
    raise FunctionError(
        "origin() was called in a thread that user code started, and several records are in "
        "flight: call it in the function itself, and pass it to the thread"
    )


def _await_feeds(tracker: ProgressTracker) -> Iterator[tuple[FeedCallStream, tuple[Path, ...]]]:
    while True:
        try:
            # Use a timeout, because signals cannot interrupt a blocking wait on Windows.
            event = tracker.inbox.get(timeout=CHECK_S)
        except Empty:
            continue
        if event is None:
            return
        # In inline mode, the event loop sends the calls to this thread.
        if callable(event):
            event()
        else:
            yield event


def _read_feed(
    feed: FeedCallStream,
    files: tuple[Path, ...],
    loop: LoopFunction,
    tracker: ProgressTracker,
    concurrency: int,
) -> Iterator[_ReadItem]:
    paths = iter(files)
    for item in feed.items:
        fed = ReceivedItem(item, None if isinstance(item.split, InlineItems) else next(paths))
        number = fed.number
        try:
            call = LinkedCall(number, Origin("", number), read_item(fed, loop), item.digest)
        except MapReduceError as error:
            yield fed, error
            continue
        call.is_moved = item.is_moved
        call.earlier_causes = item.causes
        call.resume(item.handover)
        if loop.seeder is not None and concurrency <= 1:
            call.set_seeds = partial(
                loop.seeder.prepare, loop.function, loop.find_seed_path(number, call.item)
            )
        elif loop.seeder is not None:
            call.check_draws = loop.seeder.find_concurrent_draw
        # A call stream that traces crashes receives only one item at a time.
        if tracker.note is not None:
            where = f"item {number}, in {loop.label.text}"
            tracker.note("map", number, where, format_value(call.item))
        if item.recovered:
            row = msgpack_decoder(JournalRow).decode(item.recovered)
            # If the row contains a secret that this node does not know, the item is called again.
            with suppress(ConfigError):
                call.restore(replace(row, pickled=reveal(row.pickled)))
        yield fed, call


class _CallStreamRunner(CallRunner):
    """Admits a call stream's items in order, and passes their outcomes to the stream's outbox.

    Attributes:
        feeds_begun: the number of ``FeedCallStream`` messages received. The main thread increments
            it before it unpickles a message's items.
    """

    def __init__(
        self,
        loop: LoopFunction,
        order: StartAttempt,
        tracker: ProgressTracker,
        answerer: ResponseBuilder,
        outbox: CallStreamOutbox,
    ) -> None:
        assert isinstance(order.work, LaneWork)
        calls = order.work.calls
        managed = ManagedFunction(loop.function, loop.retry)
        invoker = (
            ScriptInvoker(tracker.inbox.put)
            if is_in_script()
            else _get_invoker(is_serial=calls.limits.concurrency <= 1)
        )
        timeout_s = order.rules.timeout_s
        super().__init__(
            managed,
            calls.allowance,
            timeout_s,
            tracker,
            invoker,
            _pacer.get(),
            can_move=calls.can_move,
            skips=order.skipping is not None,
            limits=calls.limits,
        )
        self.feeds_begun = self._feeds_taken = 0
        self._is_single = is_in_script()
        self._answerer = answerer
        self._outbox = outbox
        self._outside_calls = contextvars.copy_context()
        self._queue: deque[RecordCall] = deque()
        # The items that have no response yet.
        self._items: dict[RecordCall, ReceivedItem] = {}
        self._latest: Origin | None = None
        self._worked_s = time.monotonic()
        self._is_aborted = False
        self._error: BaseException | None = None

    def origin(self) -> Origin | None:
        """Return the origin of the record that was admitted last."""
        return self._latest

    def status(self) -> CallStatus:
        """Return the status of the calls, counting unsent responses and lookups as in flight.

        This ensures that no result is lost when the loop stops at ``calls_max``.
        """
        status = super().status()
        is_busy = self._outbox.has_answers or self.feeds_begun != self._feeds_taken
        return replace(status, in_flight=status.in_flight or int(is_busy))

    def take(self, feed: FeedCallStream, items: Sequence[_ReadItem]) -> None:
        """Process a ``FeedCallStream`` message whose items have been unpickled."""
        self._feeds_taken += 1
        self._worked_s = time.monotonic()
        if feed.tokens is not None:
            self._outbox.tokens = feed.tokens
        if feed.recalls:
            self._release_queued()
        if feed.ends:
            self.end()
        for fed, call in items:
            if isinstance(call, MapReduceError):
                self._outbox.add(fed.number, self._answerer.describe_unreadable(fed, call))
            else:
                self._items[call] = fed
                self._outbox.expect(call)
                # A cached result needs no call, so it bypasses the call limits.
                if call.is_cached and not self._is_aborted:
                    self._deliver(call)
                else:
                    self._queue.append(call)
        self.wake()

    def abort(self) -> None:
        """Make :meth:`run` return without waiting for the calls in flight."""
        self._is_aborted = True
        self.end()

    async def run(self) -> None:
        """Run calls until the stream ends. Raises the same errors as ``run_call_stream``."""
        try:
            while self._outside_calls.run(self._send_updates):
                self._admit()
                self.beats += 1
                await self._await_change(min(CHECK_S, self._outbox.wait_s))
        finally:
            self.abort()
            self._cancel_calls()
            self._outside_calls.run(self._outbox.send)
        if self._error is not None:
            raise self._error

    def _send_updates(self) -> bool:
        """Send the responses that are due, and return whether the call stream should continue."""
        quota, received_s = self._allowance = self._tracker.allowance or self._allowance
        now_s = time.monotonic()
        outbox = self._outbox
        self._is_ending |= self._is_single and self._tracker.is_stopped
        can_call = now_s - received_s <= quota.lease_s and not self._is_ending
        outbox.is_closing |= self._tracker.is_preempted or self._is_ending or HEALTH.is_retired
        if outbox.is_closing or not can_call:
            self._release_queued()
        # If the queue is empty, send immediately, because the script sends more items only after it
        # has received responses.
        if not self._queue:
            outbox.send()
        outbox.send_if_due()
        if self._is_aborted or not (can_call or self._in_flight):
            return False
        is_idle = now_s - self._worked_s > IDLE_S_MAX and self.feeds_begun == self._feeds_taken
        return bool(self._items) or not (outbox.is_closing or is_idle)

    def _admit(self) -> None:
        for _ in range(RECORDS_PER_ROUND):
            if self._outbox.is_closing or not (self._queue and self._has_quota):
                return
            call = self._queue.popleft()
            if call.is_restored:
                self._deliver(call)
                self.wake()
            else:
                self._latest = call.origin
                self._begin(call)
        self.wake()

    def _release_queued(self) -> None:
        while self._queue:
            call = self._queue.pop()
            call.printed = []
            self._outbox.record_end(call, has_result=False)
            self._outbox.release(self._items.pop(call).number)

    def _count_admissible(self) -> int:
        return len(self._queue)

    def _deliver(self, call: RecordCall) -> None:
        try:
            self._outside_calls.run(self._respond, call)
        except BaseException as error:  # noqa: BLE001  re-raised in the main thread
            self._error = self._error or error
            self.abort()

    def _respond(self, call: RecordCall) -> None:
        fed = self._items.pop(call)
        outbox = self._outbox
        outbox.called_s += self._invoker.take_call_duration_s()
        outbox.journal(call)
        outcome = self._answerer.conclude(fed, call)
        is_skipped = isinstance(outcome, MapOutput) and bool(outcome.tally.left_out)
        outbox.record_end(call, has_result=not (is_skipped or isinstance(outcome, Failed)))
        call.item = call.result = call.error = None
        if self._tracker.note is not None:
            self._tracker.note("", -1, "", "")
        outbox.add(call.number, outcome, call.answer_id if call.is_cached else None)
        outbox.is_closing |= self._is_single
        outbox.send_if_due()
        self._worked_s = time.monotonic()

    def _fail(self, error: BaseException) -> None:
        if self._error is None:
            self._error = FunctionError(f"Retry(on=…) raised {format_error(error)}")
            self._error.__cause__ = error
        self.abort()
