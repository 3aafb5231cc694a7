"""Sends the calls of an executor to an open run, and completes their futures.

    add ──▶ a lane for each function ──sender──▶ open run ──receiver──▶ futures, and callbacks

A future is *running* from the moment its batch is sent. Few batches are in flight, so all other
calls can still be cancelled. A batch takes only calls that already wait, so none waits for company.

The job leaves out a call that ends its worker or takes too long. Such a call has no outcome, and
its future gets the reason from the job's bad records. If workers cannot load a function, the job
fails after all earlier calls have ended. The calls of that function get the error, and a new run
gets the others. Any other failure goes to all running futures, and the next batch begins a new run.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import sys
import threading
import time
import weakref
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterable
from concurrent.futures import Future
from itertools import groupby
from operator import attrgetter
from typing import Any, NamedTuple

from map_reduce.client.inputs.items.chunking import CHUNK_BYTES_TARGET
from map_reduce.client.items.open_run import ItemResults, OpenRun
from map_reduce.client.items.pacing import BatchPacer
from map_reduce.client.items.split_needs import ItemNeeds
from map_reduce.client.pipeline.runner import PipelineRunner
from map_reduce.client.progress import JobProgress
from map_reduce.client.progress_bar import ProgressBar
from map_reduce.errors import (
    FunctionError,
    JobCancelledError,
    MapReduceError,
    TaskTimeoutError,
    UserCodeError,
    WorkerDiedError,
)
from map_reduce.execution.pipeline.submitted_calls import PackedCall
from map_reduce.jobs.scheduling.streaming import OPEN_IDLE_S_MAX
from map_reduce.messages import BadRecord
from map_reduce.session.cluster import Session
from map_reduce.shipping.items import unpickle

log = logging.getLogger(__name__)

BATCHES_PER_SLOT = 2
"""One runs, and one waits for the slot."""

BATCH_S = 0.01
"""About how long a batch of quick calls takes."""

PACERS_MAX = 256

TURN_S = 0.1
"""How soon the receiver notices an abort, and how often the progress bar is drawn."""


class WorkerTraceback(Exception):
    """The cause of a future's exception: its traceback in the worker, as text."""


class _QueuedCall(NamedTuple):
    number: int  # in the order of submission
    future: Future[Any]
    packed: PackedCall
    needs: ItemNeeds


class _RunningCall(NamedTuple):
    call: _QueuedCall
    batch: int  # the number of its first item in the run
    pacer: BatchPacer


class CallDispatcher:
    """The calls of one executor. Its two threads run from the first call until after ``close``.

    Args:
        calls_max: how many calls can run at a time; None: one in each slot.
    """

    def __init__(
        self,
        runner: PipelineRunner,
        new_run: Callable[[], OpenRun],
        name: str,
        calls_max: int | None,
    ) -> None:
        self.session = runner.session
        self.is_open = True
        self._new_run = new_run
        self._calls_max = calls_max
        self._bar = ProgressBar(name, runner.show_progress)
        self._threads: list[threading.Thread] = []
        self._start_s = 0.0
        self._slots = 1

        self._run_lock = threading.Lock()  # held until a batch that is sent counts as running
        self._run: OpenRun | None = None
        self._used_s = 0.0

        lock = threading.Lock()  # for the rest; never held while ``_run_lock`` is taken
        self._can_send, self._can_receive = threading.Condition(lock), threading.Condition(lock)
        self._lanes: dict[Hashable, deque[_QueuedCall]] = {}
        self._pacers: dict[Hashable, BatchPacer] = {}  # of the lanes
        self._running: dict[int, _RunningCall] = {}  # by the numbers of their items
        self._batches: Counter[int] = Counter()  # how many running calls each one has
        self._added = self._ended = 0
        self._is_all_sent = self._is_aborted = False
        _DISPATCHERS.add(self)

    def check_open(self) -> None:
        if not self.is_open:
            raise RuntimeError("cannot schedule new futures after shutdown")

    def add(self, future: Future[Any], call: PackedCall, needs: ItemNeeds, kind: str) -> None:
        """Queue a call. Calls of one ``kind`` are expected to take about the same time."""
        with self._can_send:
            self.check_open()
            lane = self._lanes.setdefault((needs.code.name, kind), deque())
            lane.append(_QueuedCall(self._added, future, call, needs))
            self._added += 1
            if self._has_room():
                self._can_send.notify()
            if not self._threads:
                self._start_s = time.monotonic()
                for work in (self._send_all, self._receive_all):
                    thread = threading.Thread(target=work, name="map-reduce-executor", daemon=True)
                    self._threads.append(thread)
                    thread.start()

    def close(self, *, cancels: bool = False) -> None:
        """Take no more calls. ``cancels``: also drop those that are not running."""
        dropped: list[_QueuedCall] = []
        with self._can_send:
            self.is_open = False
            while cancels and self._lanes:
                dropped += self._lanes.popitem()[1]
            self._ended += len(dropped)
            self._can_send.notify()
        for call in dropped:
            call.future.cancel()
            call.future.set_running_or_notify_cancel()  # wakes those who wait for it

    def abort(self) -> None:
        """Close, and end the running calls too."""
        self._is_aborted = True
        self.close(cancels=True)

    def wait(self) -> None:
        """After ``close``, wait until all futures are done and the job has ended."""
        try:
            with self._bar as bar:
                for thread in self._threads:
                    while thread.is_alive():
                        elapsed_s = time.monotonic() - self._start_s
                        bar.show(JobProgress.of_items(self._ended, self._added, elapsed_s))
                        thread.join(TURN_S)
        except KeyboardInterrupt:
            self.abort()
            raise

    def _has_room(self) -> bool:
        return len(self._batches) < (self._calls_max or BATCHES_PER_SLOT * self._slots)

    def _send_all(self) -> None:
        while True:
            with self._can_send:
                self._can_send.wait_for(
                    lambda: self._has_room() if self._lanes else not self.is_open
                )
                if not self._lanes:
                    self._is_all_sent = True
                    self._can_receive.notify()
                    return
                calls, pacer = self._take_batch()
            if calls:
                self._send(calls, pacer)
            del calls  # they can be large

    def _take_batch(self) -> tuple[list[_QueuedCall], BatchPacer]:
        """Take the oldest call, and some that follow in its lane. Call with the lock held."""
        key, lane = min(self._lanes.items(), key=lambda pair: pair[1][0].number)
        if len(self._pacers) > PACERS_MAX:
            self._pacers.clear()
        pacer = self._pacers.setdefault(key, BatchPacer())
        share = len(lane) // (BATCHES_PER_SLOT * self._slots)  # so that few calls go singly
        size = 1 if self._calls_max else max(1, min(pacer.size(BATCH_S), share))
        calls, needs, size_bytes = list[_QueuedCall](), lane[0].needs, 0
        while lane and lane[0].needs == needs and len(calls) < size:
            call = lane.popleft()
            if not call.future.set_running_or_notify_cancel():
                self._ended += 1
                continue
            calls.append(call)
            size_bytes += len(call.packed[0]) + sum(map(len, call.packed[1]))
            if size_bytes > CHUNK_BYTES_TARGET:
                break
        if not lane:
            del self._lanes[key]
        return calls, pacer

    def _send(self, calls: list[_QueuedCall], pacer: BatchPacer) -> None:
        try:
            self._add_to_run(calls, pacer)
        except Exception as error:  # noqa: BLE001  no future may be left without an end
            self._fail(calls, error)

    def _add_to_run(self, calls: list[_QueuedCall], pacer: BatchPacer) -> None:
        self.session.check_usable()
        self._slots = max(1, self.session.capacity()[0])
        with self._run_lock:
            if not self._running and time.monotonic() - self._used_s > OPEN_IDLE_S_MAX / 2:
                self._close_run()  # its job may have ended and expired
            run = self._run = self._run or self._new_run()
            first = run.items_added
            run.add([*enumerate((call.packed for call in calls), first)], calls[0].needs)
            self._used_s = time.monotonic()
            with self._can_receive:
                for number, call in enumerate(calls, first):
                    self._running[number] = _RunningCall(call, first, pacer)
                self._batches[first] = len(calls)
                self._can_receive.notify()

    def _receive_all(self) -> None:
        while True:
            with self._can_receive:
                self._can_receive.wait_for(lambda: self._running or self._is_all_sent)
                run = self._run
                if run is None or not self._running:
                    break
            try:
                if self._is_aborted:
                    raise JobCancelledError("the call was ended, because its executor was stopped")
                for results in run.receive(TURN_S):
                    self._complete(results)
            except Exception as error:  # noqa: BLE001  no future may be left without an end
                self._give_up_run(error)
        self._close_run()

    def _give_up_run(self, error: Exception) -> None:
        with self._run_lock:
            self._close_run()
            running = [*self._take_running([*self._running]).values()]
        for (_, pacer), batch in groupby(running, attrgetter("batch", "pacer")):
            calls = [one.call for one in batch]
            is_other_code = calls[0].needs.code is not running[0].call.needs.code
            if isinstance(error, FunctionError) and is_other_code:
                self._send(calls, pacer)
            else:
                self._fail(calls, error)

    def _complete(self, results: ItemResults) -> None:
        with self._run_lock:  # the sender may not have noted these calls yet
            self._used_s = time.monotonic()
            self._running[results.first].pacer.note_results(results)
            calls = self._take_running(range(results.first, results.end))
        for number, data, traceback in results.values:
            _set_outcome(calls.pop(number).call.future, data, traceback)
            self._ended += 1
        for number, running in calls.items():
            self._fail([running.call], _describe_left_out(number, results.left_out))

    def _take_running(self, numbers: Iterable[int]) -> dict[int, _RunningCall]:
        with self._can_send:
            calls = {number: self._running.pop(number) for number in numbers}
            self._batches -= Counter(call.batch for call in calls.values())
            self._can_send.notify()
        return calls

    def _fail(self, calls: Iterable[_QueuedCall], error: BaseException) -> None:
        for call in calls:
            call.future.set_exception(error)
            self._ended += 1

    def _close_run(self) -> None:
        run, self._run = self._run, None
        try:
            if run is not None:
                run.close()
        except MapReduceError as error:  # all futures have their outcomes without it
            log.info("the job of an executor has not ended in order: %s", error)


def _set_outcome(future: Future[Any], data: bytes, traceback: str) -> None:
    try:
        value, is_error = unpickle(data), bool(traceback)
    except Exception as error:  # noqa: BLE001  a user's class can raise anything
        value = UserCodeError(f"the outcome of the call cannot be unpickled here: {error!r}")
        value.__cause__, is_error = error, True
    if traceback:
        object.__setattr__(value, "__cause__", WorkerTraceback(f"\n{traceback.rstrip()}"))
    if is_error:
        future.set_exception(value)
    else:
        future.set_result(value)


def _describe_left_out(number: int, left_out: Iterable[BadRecord]) -> UserCodeError:
    for bad in left_out:
        if re.match(rf"item {number}\b", bad.where):
            kind = TaskTimeoutError if bad.kind == TaskTimeoutError.__name__ else WorkerDiedError
            return kind(f"the call has failed: {bad.error}")
    return WorkerDiedError("the call has ended its worker process, or has taken too long")


def finish_executors(session: Session | None = None, *, aborts: bool = False) -> None:
    """End the executors that were not shut down: those of a session, or all."""
    dispatchers = [one for one in [*_DISPATCHERS] if session in (None, one.session)]
    for dispatcher in dispatchers:
        (dispatcher.abort if aborts else dispatcher.close)()
    for dispatcher in dispatchers:
        dispatcher.wait()


def _finish_at_exit() -> None:
    finish_executors(aborts=isinstance(getattr(sys, "last_value", None), KeyboardInterrupt))


_DISPATCHERS: weakref.WeakSet[CallDispatcher] = weakref.WeakSet()
os.register_at_fork(after_in_child=_DISPATCHERS.clear)

# As the standard pools do: a handler of atexit would come too late to start threads.
with contextlib.suppress(RuntimeError):  # the interpreter is exiting already
    threading._register_atexit(_finish_at_exit)  # type: ignore[attr-defined]
