"""A stuck call of a ``Pool`` or an executor does not withhold the other calls of its batch."""

import os

import pytest
from waiting import eventually

from map_reduce import ServerInterface
from map_reduce.client.executors import dispatch
from map_reduce.errors import WorkerDiedError

pytestmark = pytest.mark.long

CALLS = 12
WAIT_S = 30


@pytest.fixture
def submit_batch(monkeypatch):
    """Return a function that submits the calls 0 … CALLS - 1 in batches of at least six."""

    def submit(executor, function):
        dispatcher = executor._dispatcher
        monkeypatch.setattr(dispatch.LoopBatchSizer, "size", lambda *_: CALLS)
        monkeypatch.setattr(dispatch, "BATCHES_PER_SLOT", 1)
        with monkeypatch.context() as closed:
            closed.setattr(dispatcher, "_has_capacity", lambda: False)
            futures = [executor.submit(function, number) for number in range(CALLS)]
        with dispatcher._can_send:
            dispatcher._can_send.notify()
        return futures

    return submit


def make_work(gate, *, stuck, crashes=(), size_bytes=1):
    """Return a function that logs its calls, and a function that reads the log."""
    wait, log = gate.waiter(), gate.path.with_name("calls")

    def work(number):
        with log.open("a") as file:
            file.write(f"{number} ")
        if number in stuck:
            wait()
        if number in crashes:
            os._exit(1)
        return bytes([number]) * size_bytes

    return work, lambda: sorted(map(int, log.read_text().split()))


def check_results(futures, numbers, size_bytes=1):
    for number in numbers:
        assert futures[number].result(WAIT_S) == bytes([number]) * size_bytes


@pytest.mark.parametrize("size_bytes", [1, 100_000])
def test_stuck_call_does_not_block_or_repeat_other_calls(server, gate, submit_batch, size_bytes):
    work, read_log = make_work(gate, stuck=[5], size_bytes=size_bytes)
    with server.executor() as executor:
        futures = submit_batch(executor, work)
        check_results(futures, {*range(CALLS)} - {5}, size_bytes)
        assert not futures[5].done()
        gate.open()
        check_results(futures, [5], size_bytes)
    assert read_log() == [*range(CALLS)]


def test_crash_of_stuck_call_does_not_repeat_other_calls(server, gate, submit_batch):
    work, read_log = make_work(gate, stuck=[5], crashes=[5])
    with server.executor() as executor:
        futures = submit_batch(executor, work)
        check_results(futures, {*range(CALLS)} - {5})
        gate.open()
        assert isinstance(futures[5].exception(WAIT_S), WorkerDiedError)
    assert [number for number in read_log() if number != 5] == [*range(5), *range(6, CALLS)]


def test_other_calls_finish_if_one_call_crashes_and_another_hangs(server, gate, submit_batch):
    work, _ = make_work(gate, stuck=[4], crashes=[1])
    with server.executor() as executor:
        # An earlier call makes the items' numbers differ from their positions in the batch.
        executor.submit(abs, 0).result(WAIT_S)
        futures = submit_batch(executor, work)
        check_results(futures, {*range(CALLS)} - {1, 4})
        assert isinstance(futures[1].exception(WAIT_S), WorkerDiedError)
        gate.open()
        check_results(futures, [4])


def test_pool_delivers_all_other_results_while_a_call_is_stuck(gate):
    work, read_log = make_work(gate, stuck=[150])
    with ServerInterface(slots=2, quiet=True) as server, server.pool() as pool:
        results = [pool.apply_async(work, [number]) for number in range(250)]
        eventually(lambda: sum(not result.ready() for result in results) == 1)
        gate.open()
        assert [result.get(WAIT_S)[0] for result in results] == [*range(250)]
    assert read_log() == [*range(250)]
