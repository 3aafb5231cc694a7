"""A step with ``concurrency`` streams its results while later calls are still running."""

import io
import os
import threading
from itertools import islice

import pytest
from expected_warnings import warns_of_skipped
from waiting import eventually, take_time

from map_reduce import Options, ServerInterface, counter
from map_reduce.errors import MapReduceError
from map_reduce.testing import ChaosCluster

pytestmark = [pytest.mark.long, pytest.mark.workers]

ITEMS = 200


def gated(folder, slow, answer=lambda number: number):
    """Return a function that logs its calls, and waits for a gate file on ``slow`` items."""

    def ask(number):
        with open(folder / "calls", "a") as file:
            file.write(f"{number}\n")
        if number in slow:
            eventually((folder / f"gate-{number}").exists)
        return answer(number)

    (folder / "calls").touch()
    return ask


def called(folder):
    return sorted(map(int, (folder / "calls").read_text().split()))


FORMS = {
    "loop": lambda server, ask: iter(server.read(range(ITEMS)).map(ask, concurrency=8)),
    "start": lambda server, ask: server.read(range(ITEMS)).map(ask, concurrency=8).start().stream(),
    "cache": lambda server, ask: iter(
        server.read(range(ITEMS), options=Options(cache=True)).map(ask, concurrency=8)
    ),
}


@pytest.mark.parametrize("form", FORMS)
def test_slow_calls_block_neither_later_calls_nor_earlier_results(server, tmp_path, form):
    slow = (3, 6, 150)
    results = FORMS[form](server, gated(tmp_path, slow))
    assert [*islice(results, 3)] == [0, 1, 2]
    eventually(lambda: len(called(tmp_path)) == ITEMS)
    (tmp_path / "gate-3").touch()
    assert [*islice(results, 3)] == [3, 4, 5]
    for number in slow:
        (tmp_path / f"gate-{number}").touch()
    assert [*results] == [*range(6, ITEMS)]
    assert called(tmp_path) == [*range(ITEMS)]


def test_partial_outputs_report_results_counters_and_bad_records_once(server, tmp_path):
    def answer(number):
        counter("answers").add()
        return bytes([number]) * 300_000 if number % 4 else 1 // 0

    items = server.read(range(12), options=Options(on_bad_record="skip:100%"))
    handle = items.map(gated(tmp_path, (3, 7), answer), concurrency=8).start()
    results = handle.stream()
    got = [*islice(results, 2)]
    (tmp_path / "gate-3").touch()
    got += islice(results, 3)
    (tmp_path / "gate-7").touch()
    with warns_of_skipped("3 bad records"):
        assert handle.count() == 9
    assert (handle.counters["answers"], handle.skipped_total) == (9, 3)
    assert [bad.record for bad in handle.bad_records()] == [0, 4, 8]
    assert [*got, *results] == [bytes([number]) * 300_000 for number in range(12) if number % 4]


@pytest.mark.parametrize("fails_later", [False, True])
def test_error_is_raised_in_item_order_and_output_is_not_duplicated(tmp_path, fails_later):
    def answer(number):
        print("asked", "abcdefgh"[number])
        if number == 6 and fails_later:
            # A lock cannot be pickled, so storing this result fails.
            return threading.Lock()
        return number + 0 // (number - 6)

    printed = io.StringIO()
    with ServerInterface(slots=1, quiet=True, prints=printed) as server:
        results = iter(server.read(range(7)).map(gated(tmp_path, (3,), answer), concurrency=8))
        assert [*islice(results, 3)] == [0, 1, 2]
        (tmp_path / "gate-3").touch()
        assert [*islice(results, 3)] == [3, 4, 5]
        with pytest.raises(MapReduceError, match=r"lock|item 6"):
            next(results)
    lines = [line for line in printed.getvalue().splitlines() if "asked" in line]
    assert [line[-1] for line in lines][:6] == [*"abcdef"]
    assert called(tmp_path)[:7] == [*range(7)]


def test_worker_crash_does_not_change_results_already_yielded(server, tmp_path):
    def answer(number):
        if number == 3 and not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os._exit(1)
        return number

    results = iter(server.read(range(20)).map(gated(tmp_path, (3,), answer), concurrency=8))
    assert [*islice(results, 3)] == [0, 1, 2]
    (tmp_path / "gate-3").touch()
    assert [*results] == [*range(3, 20)]
    assert called(tmp_path)[:5] == [0, 1, 2, 3, 3]


def test_preempted_attempt_requeues_only_unprocessed_records(tmp_path):
    def answer(number):
        if not (tmp_path / "hurry").exists():
            take_time(0.2)
        return number

    with ServerInterface(slots=1, quiet=True) as server:
        results = iter(server.read(range(2000)).map(gated(tmp_path, (), answer), concurrency=4))
        assert [*islice(results, 8)] == [*range(8)]
        assert server.read(range(3)).map(abs).collect() == [0, 1, 2]
        (tmp_path / "hurry").touch()
        assert [*results] == [*range(8, 2000)]
    assert called(tmp_path) == [*range(2000)]


@pytest.mark.slow
def test_stream_continues_after_master_dies(tmp_path):
    ask = gated(tmp_path, (3, 80, 150))
    with ChaosCluster(3, slots=1) as cluster, cluster.server() as server:
        handle = server.read(range(ITEMS)).map(ask, concurrency=9).start()
        results = handle.stream()
        assert [*islice(results, 3)] == [0, 1, 2]
        eventually(lambda: len(called(tmp_path)) == ITEMS)
        cluster.kill(cluster.master_of(handle.id))
        for number in (3, 80, 150):
            (tmp_path / f"gate-{number}").touch()
        assert [*results] == [*range(3, ITEMS)]
    assert len(called(tmp_path)) <= ITEMS + ITEMS // 3 + 1
