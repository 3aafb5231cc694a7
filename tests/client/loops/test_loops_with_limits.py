"""``server.map`` with call limits, using call streams in real workers."""

import itertools
import os
import random
import threading
from functools import partial

import pytest
from waiting import eventually, hang

from map_reduce import Options, Retry, ServerInterface, counter, origin
from map_reduce.client.history.sources import ClusterHistory, find_past_job
from map_reduce.errors import (
    BadPairError,
    CallLimitError,
    MapError,
    MapReduceWarning,
    TaskTimeoutError,
    WorkerDiedError,
)

pytestmark = pytest.mark.long

SKIP = Options(on_bad_record="skip")


def results_before(error, results, match=None):
    got = []
    with pytest.raises(error, match=match):
        got += results
    return got


@pytest.mark.parametrize("limits", [{"concurrency": 2}, {"retry": 2}], ids=str)
def test_unordered_loop_yields_all_later_results_while_one_call_hangs(server, gate, limits):
    wait = gate.waiter()
    results = server.map(lambda n: n or wait(), range(50), ordered=False, **limits)
    assert sorted(itertools.islice(results, 49)) == [*range(1, 50)]
    gate.open()
    assert [*results] == [True]


@pytest.mark.parametrize("kind", [list, iter])
def test_all_later_calls_start_while_one_call_hangs(server, gate, kind):
    wait, path = gate.waiter(), gate.path

    def work(number):
        if number == 49:
            path.touch()
        return wait() if number == 1 else number

    assert [*server.map(work, kind(range(50)), concurrency=3)] == [0, True, *range(2, 50)]


def test_loop_over_infinite_generator_continues_while_one_call_hangs(server):
    results = server.map(lambda n: n or hang(), itertools.count(), ordered=False, concurrency=4)
    assert len({*itertools.islice(results, 200)}) == 200
    results.close()


def test_the_concurrency_is_reached_and_not_exceeded(server, gate, tmp_path):
    wait, path = gate.waiter(), gate.path
    (folder := tmp_path / "running").mkdir()

    def work(number):
        (mine := folder / str(number)).touch()
        if (running := len(os.listdir(folder))) >= 5:
            path.touch()
        wait()
        mine.unlink()
        return running

    assert max(server.map(work, range(20), concurrency=5)) == 5


def test_large_items_and_results_round_trip_intact(server):
    items = [random.randbytes(size) for size in (10, 5000, 300_000, 3_000_000, 200_000, 10)]
    assert [*server.map(lambda data: data * 2, items, concurrency=3)] == [d * 2 for d in items]


def test_worker_output_is_printed_in_item_order(gate, capfd):
    wait, path = gate.waiter(), gate.path

    def work(number):
        print("begins", number)
        path.touch() if number == 2 else wait()
        print("ends", number)

    with ServerInterface(slots=1, quiet=True) as server:
        list(server.map(work, range(3), concurrency=3))
    expected = [f"{word} {number}" for number in range(3) for word in ("begins", "ends")]
    assert capfd.readouterr().out.splitlines() == expected


def test_retried_call_updates_counters_only_once(server, tmp_path):
    def work(item):
        counter("items").add()
        if not (path := tmp_path / item).exists():
            path.touch()
            raise ConnectionError
        return origin().number

    results = server.map(work, "abcdef", concurrency=3, retry=Retry(2, backoff_s=0.001))
    eventually(lambda: not server.jobs())
    assert next(results) == 0
    [job] = server.jobs()
    assert [*results] == [*range(1, 6)]
    past = eventually(lambda: find_past_job(ClusterHistory(server._session), job.id))
    assert past.tally.counters == (("items", 6),)
    figures = past.figures
    assert (figures.calls_started, figures.calls_retried, figures.attempts) == (12, 6, 6)
    assert figures.cpu_s > 0
    assert past.timeline.spans


@pytest.mark.parametrize("limits", [{"concurrency": 1}, {"retry": 2}], ids=str)
def test_seeded_random_numbers_do_not_depend_on_call_limits(server, limits):
    draw = partial(server.map, lambda _: random.random(), [0] * 40, options=Options(seed=1))
    assert [*draw(**limits)] == [*draw()]


def test_error_is_raised_at_failing_item_after_retries_are_exhausted(server, tmp_path):
    def work(number):
        with open(tmp_path / str(number), "a") as file:
            file.write("x")
        return number + 0 // (number - 7)

    results = server.map(work, range(20), concurrency=4, retry=Retry(3, backoff_s=0.001))
    assert results_before(MapError, results, "at item 7") == [*range(7)]
    assert (tmp_path / "7").read_text() == "xxx"


@pytest.mark.real_time("the time limit holds for the quick calls too")
def test_timeout_is_raised_at_slow_item(server):
    options = Options(timeout_s=0.7)
    results = server.map(lambda n: n < 3 or hang(), range(4), options=options, concurrency=4)
    assert results_before(TaskTimeoutError, results, "item 3") == [True] * 3


def test_worker_crash_is_raised_at_its_item_or_skipped(server):
    crash = partial(server.map, lambda n: os._exit(1) if n == 2 else n, range(4), concurrency=4)
    assert results_before(WorkerDiedError, crash(), "item 2") == [0, 1]
    with pytest.warns(MapReduceWarning, match="1 bad record"):
        assert [*crash(options=SKIP)] == [0, 1, 3]


@pytest.mark.parametrize("limits", [{}, {"concurrency": 4}], ids=str)
def test_unpicklable_result_is_raised_at_its_item_or_skipped(server, limits):
    loop = partial(server.map, lambda n: threading.Lock() if n == 333 else n, range(500), **limits)
    assert results_before(BadPairError, loop(), "lock") == [*range(333)]
    with pytest.warns(MapReduceWarning, match="1 bad record"):
        assert [*loop(options=SKIP)] == [*range(333), *range(334, 500)]


def test_number_of_calls_is_limited_by_calls_max(server, tmp_path):
    def work(number):
        (tmp_path / os.urandom(8).hex()).touch()
        return number

    assert [*server.map(work, range(9), concurrency=4, calls_max=9)] == [*range(9)]
    results = server.map(work, itertools.count(), concurrency=4, calls_max=9)
    got = results_before(CallLimitError, results, "calls_max=9")
    assert got == [*range(len(got))]
    assert len(os.listdir(tmp_path)) == 18


def test_loop_shares_its_slot_with_another_job_without_losing_items(server, gate):
    path = gate.path
    items = itertools.takewhile(lambda _: not path.exists(), itertools.count())
    results, got = server.map(abs, items, concurrency=4, rate="200/s"), []
    got += itertools.islice(results, 20)
    other = server.startup([0], lambda *_: [(path.touch(), 1)], lambda _, ones: sum(ones))
    got += results
    assert got == [*range(len(got))]
    assert other.result() == {None: 1}
    other.release()
