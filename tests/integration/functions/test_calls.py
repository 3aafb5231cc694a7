"""Steps with concurrency limits, rate limits and retries, against a web service on loopback."""

from __future__ import annotations

import os
import random
import threading
import traceback
from urllib.error import HTTPError

import pytest
from counting_service import CountingService, client_of
from expected_warnings import warns_of_skipped
from waiting import eventually

from map_reduce import Options, Retry, counter, origin
from map_reduce.errors import BadRecordsError, JobCancelledError, MapError, TaskTimeoutError
from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.long

WAIT_S = 90
QUICK = Retry(attempts=4, on=OSError, backoff_s=0.01)
SKIP = Options(on_bad_record="skip:100%")


@pytest.fixture
def service():
    with CountingService() as running:
        yield running


def squares(count):
    return [number**2 for number in range(count)]


def async_client_of(service):
    aiohttp = pytest.importorskip("aiohttp")
    url = service.url

    async def ask(number):
        async with aiohttp.request("GET", f"{url}/{number}", raise_for_status=True) as answer:
            return int(await answer.read())

    return ask


@pytest.mark.slow
@pytest.mark.parametrize("client", [client_of, async_client_of])
def test_concurrent_calls_reach_but_never_exceed_limit(server, service, client):
    def answer(number, count):
        service.wait_for(lambda: service.in_flight_max >= 20)
        service.take_time(random.random() / 50)

    service.answer = answer
    assert server.read(range(200)).map(client(service), concurrency=20).collect() == squares(200)
    assert service.in_flight_max == 20
    assert set(service.calls.values()) == {1}


@pytest.mark.slow
def test_slow_record_does_not_block_other_records(server, service):
    def answer(number, count):
        if number == 0:
            service.wait_for(lambda: len(service.calls) == 300)

    service.answer = answer
    assert server.read(range(300)).map(client_of(service), concurrency=4).collect() == squares(300)


@pytest.mark.parametrize("client", [client_of, async_client_of])
def test_only_failed_record_is_retried(server, service, client):
    service.answer = lambda number, count: 503 if number % 10 == 3 and count < 3 else None
    retry = Retry(attempts=3, backoff_s=0.01)
    assert server.read(range(50)).map(client(service), retry=retry).collect() == squares(50)
    assert service.calls == {number: 3 if number % 10 == 3 else 1 for number in range(50)}


def test_retry_after_header_is_honored_up_to_maximum_backoff(server, service):
    waits = {0: "0.5", 1: "86400"}
    service.answer = lambda number, count: count == 1 and (429, {"Retry-After": waits[number]})
    retry = Retry(backoff_s=0.01, backoff_s_max=0.8)
    assert server.read([0, 1]).map(client_of(service), concurrency=2, retry=retry).collect() == [
        0,
        1,
    ]
    for number, least_s in ((0, 0.5), (1, 0.8)):
        first, second = (at_s for at_s, asked in service.times if asked == number)
        assert second - first >= least_s


def test_failing_call_stops_at_retry_limit_and_error_names_input_line(server, service, tmp_path):
    service.answer = lambda number, count: number == 17 and 503
    (path := tmp_path / "numbers.txt").write_text("".join(f"{number}\n" for number in range(40)))
    with pytest.raises(MapError, match=r"(?s)HTTP Error 503.*line 18 of .*numbers.txt") as caught:
        server.read(path).map(int).map(client_of(service), concurrency=8, retry=QUICK).collect()
    assert isinstance(caught.value, HTTPError)
    assert caught.value.code == 503
    assert "HTTP Error 503" in "".join(traceback.format_exception(caught.value))
    assert service.calls[17] == QUICK.attempts
    assert all(count == 1 for number, count in service.calls.items() if number != 17)


def test_concurrent_calls_keep_their_origins_counters_and_output_separate(server, service):
    service.answer = lambda number, count: service.take_time(random.random() / 100)
    ask = client_of(service)

    def noisy(number):
        print("before", number)
        counter("calls").add()
        ask(number)
        print("after", number)
        return origin().number, 1 // (number % 7)

    job = server.read(range(1, 41), options=SKIP).map(noisy, concurrency=8).start()
    good = [number for number in range(1, 41) if number % 7]
    with warns_of_skipped("5 bad records"):
        assert job.result(WAIT_S) == [(number - 1, 1 // (number % 7)) for number in good]
    assert job.counters == {"calls": len(good)}
    assert [bad.record for bad in job.skipped] == ["7", "14", "21", "28", "35"]
    assert set(service.calls.values()) == {1}
    texts = [line.text for line in job.logs()]
    assert sorted(int(text.split()[1]) for text in texts[::2]) == list(range(1, 41))
    assert texts[1::2] == [text.replace("before", "after") for text in texts[::2]]


@pytest.mark.slow
@pytest.mark.real_time("a short time limit must not end the work that is in time")
@pytest.mark.parametrize("client", [client_of, async_client_of])
def test_timeout_applies_to_each_call(server, service, client):
    service.answer = lambda number, count: service.take_time(WAIT_S if number == 3 else 0)
    options = Options(timeout_s=2.0)
    with pytest.raises(TaskTimeoutError, match=r"(?s)still running after 2 s.*item 3"):
        server.read(range(8), options=options).map(client(service), concurrency=4).collect()
    assert service.calls[3] == 1


@pytest.mark.real_time("the rate is measured from the first call, which a standstill delays")
def test_retries_obey_rate_limit_without_timing_out(server, service):
    service.answer = lambda number, count: count == 1 and 503
    calls = server.read(range(20), options=Options(timeout_s=1.0))
    assert calls.map(client_of(service), concurrency=20, rate="20/s", retry=QUICK).collect()
    times = sorted(at_s for at_s, _ in service.times)
    assert len(times) == 40
    assert times[-1] - times[0] >= 0.8 * 39 / 20


@pytest.mark.slow
def test_job_fails_early_when_service_is_down(server, service):
    service.answer = lambda number, count: 503
    calls = server.read(range(100_000), options=SKIP)
    with pytest.raises(BadRecordsError, match=r"records in a row failed.*503.*\n.*item.*\n  File"):
        calls.map(client_of(service), concurrency=10, retry=Retry(2, backoff_s=0.01)).collect()
    assert len(service.calls) < 2000


def test_consecutive_failures_are_counted_across_tasks(server, service):
    service.answer = lambda number, count: 401
    calls = server.read(range(150), options=SKIP).map(client_of(service), concurrency=4)
    with pytest.raises(BadRecordsError, match=r"records in a row failed.*401"):
        calls.collect()


def test_job_survives_temporary_service_outage(server, service, tmp_path):
    ask, stopped, refused = client_of(service), tmp_path / "stopped", tmp_path / "refused"

    def ask_and_tell(number):
        # Hold back this item, so that the job cannot finish before the outage.
        if number == 99:
            eventually(stopped.exists)
        try:
            return ask(number)
        except OSError:
            refused.touch()
            raise

    retry = Retry(attempts=500, on=OSError, backoff_s=0.05, backoff_s_max=0.2)
    service.answer = lambda number, count: service.take_time(0.01)
    job = server.read(range(100)).map(ask_and_tell, concurrency=5, retry=retry).start()
    service.wait_for(lambda: len(service.calls) >= 20)
    service.stop()
    stopped.touch()
    eventually(refused.exists)
    service.start()
    assert job.result(WAIT_S) == squares(100)
    assert set(service.calls.values()) == {1}


def test_cancelling_stops_new_calls(server, service):
    release = threading.Event()
    service.answer = lambda number, count: release.wait(WAIT_S) and None
    job = server.read(range(1000)).map(client_of(service), concurrency=6).start()
    service.wait_for(lambda: service.in_flight == 6)
    job.cancel()
    with pytest.raises(JobCancelledError):
        job.result(WAIT_S)
    # A new job can run only after the cancelled job has released its slots.
    assert server.read([1]).map(str).collect() == ["1"]
    release.set()
    assert server.read([2]).map(str).collect() == ["2"]
    assert len(service.calls) == 6


def test_worker_crash_repeats_only_most_recent_calls(server, service, tmp_path):
    service.answer = lambda number, count: service.take_time(
        3.0 if (number, count) == (150, 1) else 0
    )
    ask, crashed = client_of(service), tmp_path / "crashed"

    def crash_once(number):
        square = ask(number)
        if number == 150 and not crashed.exists():
            crashed.touch()
            os._exit(1)
        return square

    assert server.read(range(200)).map(crash_once, concurrency=4).collect() == squares(200)
    assert service.calls[150] == 2
    assert service.calls.total() < 220


def test_record_that_always_crashes_worker_is_skipped(server):
    def crash_at_9(number):
        return os._exit(1) if number == 9 else number

    job = server.read(range(12), options=SKIP).map(crash_at_9, concurrency=4).start()
    with warns_of_skipped("1 bad record"):
        assert job.result(WAIT_S) == [number for number in range(12) if number != 9]
    assert job.skipped_total == 1


def test_cached_rerun_processes_only_failed_and_new_records(server, service):
    service.answer = lambda number, count: count == 1 and number % 9 == 4 and 500
    ask, options = client_of(service), Options(on_bad_record="skip:20", cache=True)
    with warns_of_skipped("6 bad records"):
        first = server.read(range(50), options=options).map(ask, concurrency=5).collect()
    assert first == [number**2 for number in range(50) if number % 9 != 4]
    # Only an item's first call can fail, so mark every item as already called.
    service.calls.update(range(50))
    before = service.calls.copy()
    second = server.read([100, *range(50)], options=options).map(ask, concurrency=9).map(str)
    assert second.collect() == [*map(str, [10_000, *squares(50)])]
    assert set(service.calls - before) == {100, *range(4, 50, 9)}


@pytest.mark.real_time("after a standstill, other nodes repeat the calls of a node that lives")
@pytest.mark.slow
def test_call_limits_are_still_enforced_after_master_is_killed(service):
    service.answer = lambda number, count: service.take_time(0.05)
    with ChaosCluster(3) as cluster, cluster.server() as server:
        calls = server.read(range(600)).map(client_of(service), concurrency=9, rate="50/s")
        job = calls.start()
        service.wait_for(lambda: len(service.calls) >= 400)
        cluster.kill(cluster.master_of(job.id))
        assert job.result(WAIT_S) == squares(600)
    assert service.calls.total() <= 600 + 5 * 50
    assert service.in_flight_max <= 9
    times = sorted(at_s for at_s, _ in service.times)
    assert all(later - earlier >= 1.0 for earlier, later in zip(times, times[100:], strict=False))
