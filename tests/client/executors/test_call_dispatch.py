"""``CallDispatcher`` routes each result or error to the right future, with fake workers."""

import pickle
import queue
import threading
from concurrent.futures import Future
from contextlib import suppress
from itertools import count
from types import SimpleNamespace

import pytest
from interrupting import interrupt_at
from waiting import eventually

from map_reduce.client.executors import dispatch
from map_reduce.client.executors.pool_arguments import PoolArguments
from map_reduce.client.executors.queued_calls import CallRange, FutureRecipient, MapRecipient
from map_reduce.client.loops.context import LoopContext
from map_reduce.client.loops.dependencies import BatchDependencies, CodeBytes
from map_reduce.errors import JobCancelledError, JobLostError, TaskTimeoutError, WorkerDiedError
from map_reduce.messages.tally import BadRecord
from map_reduce.scheduling.loops.ledger import ItemOutcomes

WAIT_S = 30
NEEDS = BatchDependencies(CodeBytes(b"", b"", ()))
SKIPPED = {"crashes": WorkerDiedError, "hangs": TaskTimeoutError}


class FakeRun:
    """A fake run that echoes each call's argument, unless the argument names a failure mode.

    The second half of each batch completes first.
    """

    latest = SimpleNamespace(slots=1, round_trip_s=0.0)

    def __init__(self, is_open, batches):
        self.items_added = 0
        self._is_open, self._batches = is_open, batches
        self._updates = queue.SimpleQueue()
        self._is_gone = False

    def lost_contact_before(self, time_s):
        return self._is_gone

    def add(self, calls, needs, item_s):
        assert self._is_open.wait(WAIT_S)
        items = [argument for _, (argument,) in calls]
        if self._is_gone:
            self._updates.put(JobLostError("no node answers"))
            self.items_added += len(items)
            return len(items)
        self._is_gone = "is the last before a restart" in items
        self._batches.append(items)
        half = len(items) // 2
        for start, part in ((half, items[half:]), (0, items[:half])):
            if "ends the run" in part:
                self._updates.put(JobCancelledError("the job was cancelled"))
            elif part:
                self._updates.put(answer(self.items_added + start, part))
        self.items_added += len(items)
        return len(items)

    def receive(self, timeout_s):
        with suppress(queue.Empty):
            if isinstance(update := self._updates.get(timeout=timeout_s), Exception):
                raise update
            return [update]
        return []

    def unpickle(self, outcomes):
        return pickle.loads(outcomes.results)

    def close(self):
        return None

    finish = close


def answer(first, items):
    skipped = {number: item for number, item in enumerate(items, first) if item in SKIPPED}
    bad = [BadRecord("", "", item, kind=SKIPPED[item].__name__) for item in skipped.values()]
    results = [
        (pickle.dumps(KeyError(item)), "Traceback") if item == "raises" else item
        for item in items
        if item not in SKIPPED
    ]
    return ItemOutcomes(first, first + len(items), pickle.dumps(results), 0.0, [*skipped], bad)


class Pool:
    """A dispatcher whose run accepts no batch until ``open`` is called, so that calls queue up."""

    def __init__(self):
        self.is_open, self.batches = threading.Event(), []
        context = LoopContext(SimpleNamespace(check_usable=lambda: None), False, None)
        job = SimpleNamespace(name="executor")
        self.dispatcher = dispatch.CallDispatcher(context, job, PoolArguments())

    def add(self, recipient, items):
        calls = [((b"", [], True), (item,)) for item in items]
        self.dispatcher.add(CallRange(recipient, 0, calls), NEEDS, "function")

    def submit(self, item):
        self.add(FutureRecipient(future := Future()), [item])
        return future

    def open(self):
        self.is_open.set()


@pytest.fixture
def pool(monkeypatch):
    pool = Pool()
    monkeypatch.setattr(dispatch, "LoopRun", lambda *_, **__: FakeRun(pool.is_open, pool.batches))
    monkeypatch.setattr(dispatch.LoopBatchSizer, "size", lambda *_: 1000)
    yield pool
    pool.open()
    pool.dispatcher.close()
    pool.dispatcher.wait()


def test_submitted_items_count_chunks_in_full_and_omit_cancelled_calls(pool):
    first = pool.submit("first")
    eventually(first.running)
    assert pool.submit("cancelled").cancel()
    chunk = CallRange(FutureRecipient(future := Future()), 0, [((b"", [], True), ("chunk",))], 57)
    pool.dispatcher.add(chunk, NEEDS, "function")
    submitted = pool.dispatcher.submitted
    assert (submitted.done, submitted.total) == (0, 59)
    pool.open()
    assert (first.result(WAIT_S), future.result(WAIT_S)) == ("first", "chunk")
    assert (submitted.done, submitted.total) == (58, 58)


def get_outcome(future):
    error = future.exception(WAIT_S)
    kinds = (WorkerDiedError, TaskTimeoutError, KeyError, JobCancelledError)
    return future.result() if error is None else next(k for k in kinds if isinstance(error, k))


def test_each_future_gets_the_result_or_the_error_of_its_own_call(pool):
    items = [*range(40)]
    items[3], items[5], items[6], items[14] = "crashes", "hangs", "raises", "crashes"
    eventually(pool.submit("keeps the sender waiting").running)
    futures = [*map(pool.submit, items)]
    pool.open()
    errors = {**SKIPPED, "raises": KeyError}
    assert [*map(get_outcome, futures)] == [errors.get(item, item) for item in items]
    # Confirm that the errors occurred in the middle of a batch.
    assert pool.batches[1] == items[:20]


def test_map_yields_results_in_order_until_worker_crashes(pool):
    results, got = MapRecipient(), []
    results.count = 40
    pool.add(results, [*range(12), "crashes", *range(13, 40)])
    pool.open()
    with pytest.raises(WorkerDiedError, match="crashes"):
        got += results.results(None)
    assert got == [*range(12)]


@pytest.mark.parametrize(("waits_for_all", "sizes"), [(True, [3, 3]), (False, [3, 1, 1, 1])])
def test_queued_calls_are_batched_if_caller_waits_for_all_results(pool, waits_for_all, sizes):
    eventually(pool.submit("keeps the sender waiting").running)
    maps = MapRecipient(), MapRecipient()
    for results in maps:
        results.count = 3
        results.waits_for_all = waits_for_all
        pool.add(results, range(3))
    pool.open()
    assert [[*results.results(None)] for results in maps] == [[0, 1, 2]] * 2
    assert [*map(len, pool.batches[1:])] == sizes


def test_cancelled_call_is_not_sent_and_does_not_shift_other_results(pool):
    futures = [*map(pool.submit, range(40))]
    assert futures[30].cancel()
    pool.open()
    others = [number for number in range(40) if number != 30]
    assert [get_outcome(futures[number]) for number in others] == others
    assert [item for batch in pool.batches for item in batch] == others


def test_executor_starts_new_run_after_run_is_aborted(pool):
    pool.open()
    answered = pool.submit(1)
    assert get_outcome(answered) == 1
    assert get_outcome(pool.submit("ends the run")) is JobCancelledError
    assert get_outcome(pool.submit(2)) == 2


def test_submitting_to_idle_executor_starts_new_run(pool):
    pool.open()
    pool.submit("is the last before a restart").result(WAIT_S)
    assert [*map(get_outcome, [*map(pool.submit, range(9))])] == [*range(9)]


@pytest.mark.parametrize("is_first_call", [True, False])
def test_ctrl_c_at_any_point_of_submission_leaves_dispatcher_usable(pool, is_first_call):
    pool.open()
    for point in count():
        fresh = Pool()
        # A pool's dispatcher opens no sockets, which an interrupt could leak.
        fresh.dispatcher.serves_pool = True
        if not is_first_call:
            fresh.submit("before").result(WAIT_S)
        was_interrupted = interrupt_at(point, fresh.submit, "interrupted")
        assert fresh.submit("after").result(WAIT_S) == "after"
        fresh.dispatcher.close()
        fresh.dispatcher.wait()
        assert not fresh.dispatcher.has_calls
        if not was_interrupted:
            break
    assert point > 10
