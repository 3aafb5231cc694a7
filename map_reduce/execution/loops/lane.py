"""Runs a lane: makes the calls for items that come one by one, and answers each when it has ended.

    watcher ── items ──▶ main thread ── queue ──▶ event loop: admit, wait for the rate, call, retry
                           │     ▲                     │
    node ◀──── answers ────┘     └────── outcomes ─────┘

A lane closes if an item fails, if another job needs its slot, or if its allowance has run out. It
then gives back the items that it has not admitted, and ends after the others. It also ends if it
has had no item for a moment.
"""

from __future__ import annotations

import asyncio
import functools
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from queue import Empty
from typing import NoReturn

from map_reduce.counters import Origin, counting, providing_origins
from map_reduce.errors import FunctionError, MapReduceError, UserCodeError
from map_reduce.execution.calls.caller import RECORDS_PER_ROUND, CallRunner
from map_reduce.execution.calls.function import ManagedFunction
from map_reduce.execution.calls.invocation import Invoker, get_event_loop
from map_reduce.execution.calls.outcomes import RecordCall, is_about_the_job
from map_reduce.execution.calls.pacing import CHECK_S, Pacer
from map_reduce.execution.calls.printing import divert_streams, write_printed
from map_reduce.execution.error_text import format_error, format_value
from map_reduce.execution.functions import LoadedFunctions
from map_reduce.execution.loops.answers import FedItem, ItemAnswerer
from map_reduce.execution.loops.function import LoopFunction, place_of_item
from map_reduce.execution.progress import ProgressTracker
from map_reduce.execution.task_view import TaskView
from map_reduce.messages.lanes import FeedLane, ItemAnswer, LaneAnswers
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.splits import InlineItems
from map_reduce.messages.tally import Tally
from map_reduce.messages.work import Counts, Failed, LaneWork, MapOutput, StartAttempt
from map_reduce.pickling import PROCESS
from map_reduce.util.running_task import running
from map_reduce.util.user_warnings import context_for_warnings, logged_warnings, warnings_so_far

IDLE_S_MAX = 1.0
"""A lane without items frees its slot after this time. Its process stays with the loop."""

EVENTS_AT_A_TIME = 32
"""An answer can have 64 KiB inline, and a message has those of so many events."""


def run_lane(
    order: StartAttempt,
    local: LocalInput,
    output: Path,
    tracker: ProgressTracker,
    functions: LoadedFunctions,
    node: str,
    answer: Callable[[LaneAnswers], None],
) -> MapOutput:
    """Serve items until the lane ends. The other arguments are those of ``run_attempt``.

    Raises:
        FunctionError: the calls cannot go on.
        OSError: a result cannot be written.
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
            from map_reduce.execution import seeding  # late: few loops have a seed

            stack.enter_context(seeding.watching_concurrent_calls(loop.seeder, loop.function))
        caller = _LaneCaller(loop, order, tracker)
        stack.enter_context(providing_origins(_refuse_origin if concurrency else caller.origin))
        tracker.call_status = caller.status
        events = get_event_loop()
        ended = context_for_warnings().run(asyncio.run_coroutine_threadsafe, caller.run(), events)
        stack.callback(ended.result)
        stack.callback(events.call_soon_threadsafe, caller.end)
        answerer = ItemAnswerer(loop, order, output, tracker, node)
        _Lane(loop, order, tracker, caller, answerer, counters).serve(answer)
    status = caller.status()
    return MapOutput("", (), Counts(calls_started=status.started, calls_retried=status.retried))


@functools.cache
def _get_lasting_parts(*, is_serial: bool) -> tuple[Invoker, Pacer]:
    """Return what all lanes of this process share: their threads, and the pace of their calls."""
    return Invoker(is_serial=is_serial), Pacer()


def _refuse_origin() -> NoReturn:
    raise UserCodeError(
        "origin() was called in a thread that user code has started, and several records are in "
        "flight: call it in the function itself, and pass it to the thread"
    )


class _LaneCaller(CallRunner):
    """Admits the records of its ``queue``, from whose end another thread can take them back."""

    def __init__(self, loop: LoopFunction, order: StartAttempt, tracker: ProgressTracker) -> None:
        assert isinstance(order.work, LaneWork)
        calls, managed = order.work.calls, ManagedFunction(loop.function, loop.retry)
        parts = _get_lasting_parts(is_serial=not calls.limits.concurrency)
        super().__init__(managed, calls.allowance, order.rules.timeout_s, tracker, *parts)
        self.queue: deque[RecordCall] = deque()
        self._latest: Origin | None = None
        self._stops_at_error = order.skipping is None
        self._is_admitting = True

    @property
    def has_lease(self) -> bool:
        allowance, arrived_s = self._allowance
        return time.monotonic() - arrived_s <= allowance.lease_s

    def origin(self) -> Origin | None:
        """Return the origin of the record that was admitted last."""
        return self._latest

    async def run(self) -> None:
        """Work until :meth:`end` is called."""
        try:
            while not self._is_ending:
                self._allowance = self._tracker.allowance or self._allowance
                for _ in range(RECORDS_PER_ROUND):
                    if not (self.queue and self._is_admitting and self._has_share):
                        break
                    with suppress(IndexError):  # it was taken back a moment ago
                        call = self.queue.popleft()
                        self._latest = call.origin
                        self._begin(call)
                else:
                    self.wake()
                self.beats += 1
                await self._await_change()
        finally:
            for task in self._admitted:
                task.cancel()

    def _count_admissible(self) -> int:
        return len(self.queue)

    def _deliver(self, call: RecordCall) -> None:
        if call.error is not None and (self._stops_at_error or is_about_the_job(call.error)):
            self._is_admitting = False
        self._tracker.inbox.put(call)

    def _fail(self, error: BaseException) -> None:
        self._tracker.inbox.put(error)


class _Lane:
    """The main thread of a lane."""

    def __init__(
        self,
        loop: LoopFunction,
        order: StartAttempt,
        tracker: ProgressTracker,
        caller: _LaneCaller,
        answerer: ItemAnswerer,
        counters: dict[str, int],
    ) -> None:
        assert isinstance(order.work, LaneWork)
        self._loop = loop
        self._id = order.attempt
        self._seeds_each_call = order.work.calls.limits.concurrency <= 1
        self._tracker = tracker
        self._caller = caller
        self._answerer = answerer
        self._thread_counters = counters  # of threads that the calls have started
        self._items: dict[RecordCall, FedItem] = {}  # without an answer
        self._unprinted: OrderedDict[RecordCall, None] = OrderedDict()  # as they came
        self._is_closing = False
        self._answers: list[ItemAnswer] = []
        self._given_back: list[int] = []
        self._counters: Counter[str] = Counter()
        self._told_cpu_s, self._told_s = time.process_time(), time.monotonic()

    def serve(self, send: Callable[[LaneAnswers], None]) -> None:
        send(LaneAnswers(self._id))
        worked_s, was_closing = time.monotonic(), False
        while self._items or not (self._is_closing or time.monotonic() - worked_s > IDLE_S_MAX):
            for event in self._await_events():
                self._handle(event)
                worked_s = time.monotonic()
            self._is_closing |= self._tracker.is_preempted
            if self._is_closing or not self._caller.has_lease:
                self._give_back()
            if self._answers or self._given_back or self._is_closing != was_closing:
                was_closing = self._is_closing
                send(self._take_news())
            is_calling = self._caller.has_lease or self._caller.status().in_flight
            if not is_calling and self._tracker.inbox.empty():
                return

    def _await_events(self) -> Iterator[object]:
        with suppress(Empty):
            yield self._tracker.inbox.get(timeout=CHECK_S)
            for _ in range(EVENTS_AT_A_TIME - 1):
                yield self._tracker.inbox.get_nowait()

    def _handle(self, event: object) -> None:
        if isinstance(event, RecordCall):
            self._answer(event)
        elif isinstance(event, BaseException):
            raise FunctionError(f"Retry(on=…) has raised {format_error(event)}") from event
        else:
            assert isinstance(event, tuple)
            self._take(*event)

    def _take(self, feed: FeedLane, files: tuple[Path, ...]) -> None:
        if feed.recalls:
            self._give_back()
        paths = iter(files)
        for item in feed.items:
            fed = FedItem(item, None if isinstance(item.split, InlineItems) else next(paths))
            if self._is_closing:
                self._given_back.append(fed.number)
                continue
            try:
                call = self._create_call(fed)
            except MapReduceError as error:
                self._add_answer(fed, self._answerer.describe_unreadable(fed, error))
            else:
                self._items[call] = fed
                self._unprinted[call] = None
                self._caller.queue.append(call)
        get_event_loop().call_soon_threadsafe(self._caller.wake)

    def _create_call(self, fed: FedItem) -> RecordCall:
        loop, number = self._loop, fed.number
        call = RecordCall(number, Origin("", number), fed.read().values[0])
        if loop.seeder is not None and self._seeds_each_call:
            call.set_seeds = partial(loop.seeder.prepare, loop.function, place_of_item(number))
        if self._tracker.note is not None:  # such a lane gets one item at a time
            where = f"item {number}, in {loop.label.text}"
            self._tracker.note("map", number, where, format_value(call.item))
        return call

    def _give_back(self) -> None:
        with suppress(IndexError):
            while True:
                call = self._caller.queue.pop()
                self._given_back.append(self._items.pop(call).number)
                del self._unprinted[call]

    def _answer(self, call: RecordCall) -> None:
        fed = self._items.pop(call)
        outcome = self._answerer.conclude(fed, call)
        if isinstance(outcome, MapOutput) and not outcome.tally.left_out and call.counters:
            self._counters.update(call.counters)
        call.item = call.result = call.error = None
        if not call.printed:  # or all calls would pile up behind one that hangs
            del self._unprinted[call]
        if self._tracker.note is not None:
            self._tracker.note("", -1, "", "")
        self._add_answer(fed, outcome)

    def _add_answer(self, fed: FedItem, outcome: MapOutput | Failed) -> None:
        self._answers.append(ItemAnswer(fed.number, outcome))
        self._is_closing |= isinstance(outcome, Failed)

    def _take_news(self) -> LaneAnswers:
        while self._unprinted and next(iter(self._unprinted)) not in self._items:
            write_printed(self._unprinted.popitem(last=False)[0].printed)
        PROCESS.write_memmaps()
        for watch in PROCESS.draw_watches:
            watch()
        while self._thread_counters:
            self._counters.update(dict([self._thread_counters.popitem()]))
        tally = Tally(tuple(sorted(self._counters.items())), warnings=warnings_so_far())
        news = tuple(self._answers), tuple(self._given_back)
        self._answers, self._given_back, self._counters = [], [], Counter()
        return LaneAnswers(self._id, *news, tally, self._is_closing, self._take_counts())

    def _take_counts(self) -> Counts:
        status, cpu_s, now_s = self._caller.status(), time.process_time(), time.monotonic()
        counts = Counts(
            user_s=cpu_s - self._told_cpu_s,
            wall_s=now_s - self._told_s,
            calls_started=status.started,
            calls_retried=status.retried,
        )
        self._told_cpu_s, self._told_s = cpu_s, now_s
        return counts
