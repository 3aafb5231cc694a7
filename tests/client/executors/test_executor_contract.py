"""The contract of ``concurrent.futures.Executor``, for the standard pool and for ours."""

import asyncio
import concurrent.futures as futures
import multiprocessing
import operator
import os
import queue
import sys
import threading
import time
from concurrent.futures.process import BrokenProcessPool
from itertools import count, islice, pairwise

import pytest
from waiting import eventually, hang, take_time

from map_reduce import ServerInterface
from map_reduce.session.local_cluster import LocalCluster

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")

WAIT_S = 30
MORE_THAN_ARE_SENT = 12
FORK, SPAWN = map(multiprocessing.get_context, ["fork", "spawn"])


def new_standard_pool(max_workers=2, mp_context=FORK, *arguments, **keywords):
    return futures.ProcessPoolExecutor(max_workers, mp_context, *arguments, **keywords)


def needs_python(pool, version):
    if isinstance(pool, futures.ProcessPoolExecutor) and sys.version_info < version:
        pytest.skip("the standard pool of this Python lacks that")


@pytest.fixture(scope="module", params=["standard", "embedded", "ring"])
def new_pool(request):
    """A factory for executors, which have two workers by default."""
    if request.param == "standard":
        yield new_standard_pool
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


@pytest.mark.long
def test_submit_passes_arguments_and_keywords_of_any_name(pool):
    assert isinstance(pool, futures.Executor)
    future = pool.submit(dict, [("a", 1)], fn=2, self=3)
    assert future.result(WAIT_S) == {"a": 1, "fn": 2, "self": 3}
    assert pool.submit(os.getpid).result(WAIT_S) != os.getpid()


@pytest.mark.long
def test_map_preserves_order_and_raises_at_failing_item(pool):
    assert list(pool.map(pow, range(500), [2] * 600, chunksize=7)) == [n * n for n in range(500)]
    results = pool.map(operator.truediv, [1, 1, 1], [2, 0, 4])
    assert next(results) == 0.5
    with pytest.raises(ZeroDivisionError):
        next(results)


@pytest.mark.long
def test_exception_is_set_on_its_future_with_remote_traceback(pool):
    bad, good, exits = pool.submit(decline, "no"), pool.submit(abs, -1), pool.submit(sys.exit, 3)
    error = bad.exception(WAIT_S)
    assert (type(error), error.args) == (Declined, ("no",))
    assert "raise Declined(text)" in str(error.__cause__)
    assert good.result(WAIT_S) == 1
    assert exits.exception(WAIT_S).code == 3
    interrupted = pool.submit(exec, "raise KeyboardInterrupt")
    assert type(interrupted.exception(WAIT_S)) is KeyboardInterrupt


@pytest.mark.long
def test_unpicklable_argument_or_result_fails_only_its_own_call(pool):
    for future in (pool.submit(repr, threading.Lock()), pool.submit(threading.Lock)):
        assert "pickle" in str(future.exception(WAIT_S))
    assert pool.submit(abs, -1).result(WAIT_S) == 1


def test_slow_call_does_not_block_other_calls(pool, gate):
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


def test_done_callback_can_submit_new_call(pool):
    later = queue.Queue()
    first = pool.submit(abs, -2)
    first.add_done_callback(lambda done: later.put(pool.submit(pow, done.result(), 3)))
    assert later.get(timeout=WAIT_S).result(WAIT_S) == 8


def test_cancelled_call_does_not_run(pool, gate, tmp_path):
    before = [pool.submit(eventually, gate.path.exists) for _ in range(MORE_THAN_ARE_SENT)]
    last = pool.submit(os.mkdir, tmp_path / "made")
    assert last.cancel()
    gate.open()
    assert not futures.wait([*before, last, pool.submit(abs, 1)], WAIT_S).not_done
    assert not (tmp_path / "made").exists()


def test_executor_works_with_asyncio_run_in_executor(pool):
    async def main():
        loop = asyncio.get_running_loop()
        return await asyncio.gather(*(loop.run_in_executor(pool, abs, -n) for n in range(3)))

    assert asyncio.run(main()) == [0, 1, 2]


@pytest.mark.long
def test_shutdown_waits_for_all_calls_and_rejects_new_ones(new_pool):
    with new_pool() as pool:
        submitted = [pool.submit(abs, -n) for n in range(50)]
    assert [future.result(0) for future in submitted] == [*range(50)]
    with pytest.raises(RuntimeError, match="after shutdown"):
        pool.submit(abs, 1)
    pool.shutdown()


@pytest.mark.long
def test_shutdown_with_cancel_futures_cancels_queued_calls(new_pool, gate):
    pool = new_pool()
    pool.submit(abs, 1).result(WAIT_S)
    submitted = [pool.submit(eventually, gate.path.exists) for _ in range(MORE_THAN_ARE_SENT)]
    submitted[-1].add_done_callback(lambda _: gate.open())
    try:
        pool.shutdown(cancel_futures=True)
    finally:
        # If cancellation failed, the blocked calls would prevent this process from exiting.
        gate.open()
    assert submitted[-1].cancelled()
    assert all(future.cancelled() or future.result(0) for future in submitted)


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ({"max_workers": 0}, ValueError, "max_workers must be greater than 0"),
        ({"initializer": 1}, TypeError, "initializer must be a callable"),
        ({"max_tasks_per_child": 0}, ValueError, "max_tasks_per_child must be >= 1"),
        ({"max_tasks_per_child": 1.5}, TypeError, "max_tasks_per_child must be an integer"),
        ({"threads": 1}, TypeError, "threads"),
    ],
)
def test_invalid_constructor_arguments_raise(new_pool, pool, arguments, error, text):
    needs_python(pool, (3, 11))
    with pytest.raises(error, match=text):
        new_pool(**arguments)


def measure():
    start_s = time.monotonic()
    # Give the other calls time to start.
    take_time(0.02)
    return start_s, time.monotonic(), os.getpid()


def measure_too():
    return measure()


@pytest.mark.long
def test_single_worker_runs_calls_sequentially_in_submit_order(new_pool, pool):
    assert pool._max_workers == 2
    with new_pool(1) as single:
        assert single._max_workers == 1
        submitted = [single.submit(function) for function in [measure, measure_too] * 6]
    spans = [future.result() for future in submitted]
    assert all(earlier[1] <= later[0] for earlier, later in pairwise(spans))
    assert len({pid for _, _, pid in spans[::2]}) == 1


factors = []


def add_factors(*values):
    factors.extend(values)


def list_factors(_):
    return factors


def count_factors():
    return len(factors)


@pytest.mark.long
def test_initializer_runs_once_per_process_and_applies_to_all_functions(new_pool):
    with new_pool(2, FORK, add_factors, (3, 4)) as pool:
        assert [*pool.map(list_factors, range(20))] == [[3, 4]] * 20
        assert pool.submit(count_factors).result(WAIT_S) == 2


@pytest.mark.long
def test_failing_initializer_breaks_the_pool(new_pool, gate):
    with new_pool(1, initializer=decline_after, initargs=(gate.path,)) as pool:
        submitted = [pool.submit(abs, 1) for _ in range(MORE_THAN_ARE_SENT)]
        gate.open()
        assert {type(future.exception(WAIT_S)) for future in submitted} == {BrokenProcessPool}
        with pytest.raises(BrokenProcessPool):
            pool.submit(abs, 1)


def decline_after(path):
    eventually(path.exists)
    decline("no")


@pytest.mark.long
def test_worker_is_replaced_after_max_tasks_per_child(new_pool, pool):
    needs_python(pool, (3, 11))
    with new_pool(1, SPAWN, max_tasks_per_child=2) as pool:
        pids = [pool.submit(os.getpid).result(WAIT_S) for _ in range(5)]
    assert [pids.index(pid) for pid in pids] == [0, 0, 2, 2, 4]


def test_buffersize_limits_how_far_map_reads_ahead(pool):
    needs_python(pool, (3, 14))
    numbers = count()
    results = pool.map(operator.neg, numbers, chunksize=2, buffersize=3)
    assert next(numbers) == 6
    assert [*islice(results, 8)] == [0, -1, -2, -3, -4, -5, -7, -8]
    with pytest.raises(ValueError, match="buffersize must be None or > 0"):
        pool.map(abs, [1], buffersize=0)


class ExitsOnArrival:
    def __reduce__(self):
        return sys.exit, (1,)


@pytest.mark.long
def test_call_that_kills_its_worker_sets_exception_on_future(new_pool):
    with new_pool() as pool:
        assert pool.submit(ExitsOnArrival).exception(WAIT_S) is not None
    with new_pool() as pool:
        assert isinstance(pool.submit(os._exit, 1).exception(WAIT_S), BrokenProcessPool)


def begin_and_hang(path):
    path.touch()
    hang()


@pytest.mark.long
@pytest.mark.parametrize("method", ["terminate_workers", "kill_workers"])
def test_terminating_or_killing_workers_fails_running_call(new_pool, gate, method):
    with new_pool() as pool:
        needs_python(pool, (3, 14))
        running = pool.submit(begin_and_hang, gate.path)
        eventually(gate.path.exists)
        getattr(pool, method)()
        assert isinstance(running.exception(WAIT_S), BrokenProcessPool)
        with pytest.raises(RuntimeError):
            pool.submit(abs, 1)
