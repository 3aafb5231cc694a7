"""The contract of ``concurrent.futures.Executor``, for the standard pool and for ours."""

import asyncio
import concurrent.futures as futures
import multiprocessing
import operator
import os
import queue
import sys
import threading
from functools import partial

import pytest
from waiting import eventually

from map_reduce import ServerInterface
from map_reduce.session.local_cluster import LocalCluster

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")]

WAIT_S = 30
MORE_THAN_ARE_SENT = 12


@pytest.fixture(scope="module", params=["standard", "embedded", "ring"])
def new_pool(request):
    """Makes executors with two workers."""
    if request.param == "standard":
        yield partial(futures.ProcessPoolExecutor, 2, multiprocessing.get_context("fork"))
    elif request.param == "embedded":
        with ServerInterface(slots=2, quiet=True) as server:
            yield server.executor
    else:
        with (
            LocalCluster(2, slots=1) as cluster,
            ServerInterface(str(cluster.nodes[0].address), quiet=True) as server,
        ):
            yield server.executor


@pytest.fixture(scope="module")
def pool(new_pool):
    with new_pool() as executor:
        yield executor


class Declined(Exception):
    pass


def decline(text):
    raise Declined(text)


def test_submit_passes_arguments_and_keywords_of_any_name(pool):
    assert isinstance(pool, futures.Executor)
    future = pool.submit(dict, [("a", 1)], fn=2, self=3)
    assert future.result(WAIT_S) == {"a": 1, "fn": 2, "self": 3}
    assert pool.submit(os.getpid).result(WAIT_S) != os.getpid()


def test_map_keeps_the_order_and_raises_in_the_place_of_the_item(pool):
    assert list(pool.map(pow, range(500), [2] * 600, chunksize=7)) == [n * n for n in range(500)]
    results = pool.map(operator.truediv, [1, 1, 1], [2, 0, 4])
    assert next(results) == 0.5
    with pytest.raises(ZeroDivisionError):
        next(results)


def test_an_exception_belongs_to_its_future_and_has_the_traceback(pool):
    bad, good, exits = pool.submit(decline, "no"), pool.submit(abs, -1), pool.submit(sys.exit, 3)
    error = bad.exception(WAIT_S)
    assert (type(error), error.args) == (Declined, ("no",))
    assert "raise Declined(text)" in str(error.__cause__)
    assert good.result(WAIT_S) == 1
    assert exits.exception(WAIT_S).code == 3


def test_what_cannot_be_pickled_fails_alone(pool):
    for future in (pool.submit(repr, threading.Lock()), pool.submit(threading.Lock)):
        assert "pickle" in str(future.exception(WAIT_S))
    assert pool.submit(abs, -1).result(WAIT_S) == 1


def test_a_slow_call_holds_back_no_other(pool, gate):
    slow, quick = pool.submit(eventually, gate.path.exists), pool.submit(abs, -1)
    assert futures.wait([slow, quick], WAIT_S, futures.FIRST_COMPLETED) == ({quick}, {slow})
    with pytest.raises(futures.TimeoutError):
        slow.result(0)
    assert slow.running()
    assert not slow.cancel()
    completed = futures.as_completed([slow, quick], WAIT_S)
    assert next(completed) is quick
    gate.open()
    assert next(completed).result()


def test_a_callback_can_submit(pool):
    later = queue.Queue()
    first = pool.submit(abs, -2)
    first.add_done_callback(lambda done: later.put(pool.submit(pow, done.result(), 3)))
    assert later.get(timeout=WAIT_S).result(WAIT_S) == 8


def test_a_cancelled_call_is_not_made(pool, gate, tmp_path):
    before = [pool.submit(eventually, gate.path.exists) for _ in range(MORE_THAN_ARE_SENT)]
    last = pool.submit(os.mkdir, tmp_path / "made")
    assert last.cancel()
    gate.open()
    assert not futures.wait([*before, last, pool.submit(abs, 1)], WAIT_S).not_done
    assert not (tmp_path / "made").exists()


def test_asyncio_can_use_it(pool):
    async def main():
        loop = asyncio.get_running_loop()
        return await asyncio.gather(*(loop.run_in_executor(pool, abs, -n) for n in range(3)))

    assert asyncio.run(main()) == [0, 1, 2]


def test_shutdown_waits_for_all_calls_and_takes_no_more(new_pool):
    with new_pool() as pool:
        submitted = [pool.submit(abs, -n) for n in range(50)]
    assert [future.result(0) for future in submitted] == [*range(50)]
    with pytest.raises(RuntimeError, match="after shutdown"):
        pool.submit(abs, 1)
    pool.shutdown()


def test_shutdown_can_cancel_the_calls_that_wait(new_pool, gate):
    pool = new_pool()
    pool.submit(abs, 1).result(WAIT_S)
    submitted = [pool.submit(eventually, gate.path.exists) for _ in range(MORE_THAN_ARE_SENT)]
    submitted[-1].add_done_callback(lambda _: gate.open())
    try:
        pool.shutdown(cancel_futures=True)
    finally:
        gate.open()  # if nothing was cancelled, the calls would keep this process alive
    assert submitted[-1].cancelled()
    assert all(future.cancelled() or future.result(0) for future in submitted)
