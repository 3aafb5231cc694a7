"""The dispatcher admits, retries, paces and journals calls. Waits take virtual time."""

import asyncio
import pickle
import random
from concurrent.futures import Executor, Future

import pytest
from worker_fakes import (
    Clock,
    HttpError,
    Node,
    Unpicklable,
    assert_fields,
    catch,
    caused_by,
    fresh_process,  # noqa: F401
    make_batch_call,
    make_call,
)

from map_reduce import Retry, counter, origin
from map_reduce.execution.calls import backoff, dispatcher
from map_reduce.execution.calls.batch_search import BadItemSearch, CulpritSearch
from map_reduce.execution.calls.function import FailedItem, ManagedFunction
from map_reduce.execution.calls.held_calls import TOLERANCE_FACTOR, ErrorSeries
from map_reduce.execution.calls.invocation import CallTimeoutError, Invoker
from map_reduce.execution.calls.journal import JournalWriter, read_journal
from map_reduce.execution.calls.rate_limiter import CHECK_S, Pacer
from map_reduce.execution.calls.reorder_buffer import ReorderBuffer
from map_reduce.execution.diagnostics.worker_health import HEALTH
from map_reduce.execution.failures import CallsMovedError
from map_reduce.execution.shuffle.snapshots import ItemSnapshot
from map_reduce.execution.tracking.work_stealing import RecordWindow
from map_reduce.messages.calls import INITIAL_ERRORS_MAX, RESERVED_PROBES, Allowance, HoldVerdict
from map_reduce.messages.tally import BadRecord, Failures, Skipping, Suspect

CALL_S = 0.125
RETRY = Retry(3, backoff_s=CALL_S)
SERIES_MAX = INITIAL_ERRORS_MAX - RESERVED_PROBES


class ImmediateExecutor(Executor):
    def submit(self, function, /, *arguments):
        future = Future()
        future.set_result(function(*arguments))
        return future


class Service(Node):
    """Runs a dispatcher whose calls take CALL_S, and raise the ``errors`` of their items."""

    def __init__(self, folder, clock):
        super().__init__(folder)
        self.clock = clock
        self.tracker.window = RecordWindow()
        self.buffer = ReorderBuffer(-1)
        self.search = BadItemSearch(None)
        self.culprits = CulpritSearch(Skipping(), 1)
        self.managed = ManagedFunction(self.respond, None)
        self.pacer = Pacer()
        self.errors = {}
        self.called = []
        self.starts_s = []

    async def respond(self, item):
        self.called.append("".join(item))
        self.starts_s.append(self.clock.elapsed_s)
        counter("calls").add()
        assert origin().number == self.tracker.find_item_number()
        await asyncio.sleep(CALL_S)
        for letter in item:
            if self.errors.get(letter):
                raise self.errors[letter].pop(0)
        return Unpicklable() if item == "?" else [letter.upper() for letter in item]

    def run(self, calls, quota=None, script=(1.5,), **rules):
        """Run a script of delays and actions, and return the status after each delay."""
        if isinstance(calls, str):
            calls = [make_call(*pair) for pair in enumerate(calls)]
        self.calls = calls
        usual = dispatcher.DispatchRules(quota or Allowance(), len(calls), 9, 9, False)
        return self.clock.run(self._run(usual._replace(**rules), script))

    async def _run(self, rules, script):
        journal = JournalWriter(self.folder / "journal", (), self.take)
        parts = Invoker(is_serial=False), self.pacer, journal, self.buffer, self.search
        runner = dispatcher.Dispatcher(self.managed, rules, self.tracker, *parts, self.culprits)
        groups = filter(None, [self.calls[:2], self.calls[2:]])
        task = asyncio.create_task(
            runner.run(groups, ImmediateExecutor(), lambda call: not call.is_restored)
        )
        statuses = []
        for step in script:
            if callable(step):
                step()
            else:
                await asyncio.sleep(step)
                statuses.append(runner.status())
        runner.end()
        await task
        return statuses

    def read_journals(self):
        journals = map(read_journal, self.files.values())
        return ["".join(pickle.loads(row.pickled)[0] for row in rows) for _, rows in journals]

    def grant(self, **quota):
        return lambda: self.tracker.update_quota(Allowance(**quota))

    def set(self, name, value):
        return lambda: setattr(self.tracker, name, value)


@pytest.fixture
def service(tmp_path, monkeypatch):
    monkeypatch.setattr(backoff, "JITTER", 0)
    return Service(tmp_path, Clock(monkeypatch))


def test_calls_follow_the_latest_quota_and_are_awaited_at_the_end(service):
    before, after = service.run("abcdefg", Allowance(calls=2), [0.11, service.grant(calls=3), 0.1])
    assert_fields(before, admitted=2, in_flight=2, wanted=7, started=2, finished=0, waiting=0)
    assert_fields(after, admitted=3, in_flight=3, wanted=5, started=5, finished=2, last_success=2)
    assert_fields(after, allowance=Allowance(calls=3), retried=0, beats=0)
    assert sorted(*service.read_journals()) == [*"ABCDE"]
    assert service.buffer.peek(4, 0).result == ["E"]


def test_calls_obey_the_rate_and_stop_at_the_total(service):
    service.buffer.is_awaited = True
    [status] = service.run("abcde", Allowance(calls=9, rate_per_s=4, total=3))
    assert service.starts_s == pytest.approx([0, 0.25, 0.5])
    assert_fields(status, waiting=2, in_flight=0, finished=3)
    assert status.beats > 0


def test_throttled_calls_follow_the_pace_of_all_admitted_records(service, monkeypatch):
    monkeypatch.setattr(random.SystemRandom, "random", lambda _: 0.0)
    service.run("abcdefgh", Allowance(calls=2, pace_per_s=1.25))
    assert service.starts_s == pytest.approx([0.4, 0.8, 1.2], abs=2.5 * CHECK_S)


def test_retries_back_off_and_count_only_the_last_call(service):
    service.managed.retry = RETRY
    service.errors = {"a": [KeyError(1), HttpError(429)], "b": [HttpError(429)] * 9}
    service.errors["c"] = [HttpError(404)]
    seeded = []
    first = make_call(0, "a", set_seeds=lambda: seeded.append(len(service.called)))
    [status] = service.run([first, make_call(1, "b", length=5), make_call(2, "c")], script=[2])
    assert service.called == [*"aaabbbc"]
    assert service.starts_s[:4] == pytest.approx([0, 0.25, 0.625, 0.75])
    assert_fields(status, started=7, retried=4, refused=4, refused_retries=3, finished=7)
    assert status.failures == Failures(
        6, "worker_fakes.HttpError: 429 (item: 'b')", "KeyError: 1 (item: 'a')"
    )
    assert_fields(first, counters={"calls": 1}, error=None, needs_origin=True)
    assert (seeded, status.last_success) == ([0, 1, 2], 3)


@pytest.mark.parametrize(("error", "stops"), [(HttpError(404), True), (ImportError(), False)])
def test_error_that_fails_the_job_stops_further_calls(service, error, stops):
    service.managed.retry = RETRY
    service.errors = {"b": [error]}
    [status] = service.run("abc", stops_at_error=stops)
    assert (service.called, status.wanted) == ([*"ab"], 0)


def test_error_in_retry_predicate_is_raised_in_the_map_loop(service):
    service.managed.retry = Retry(on=lambda _: 1 / 0)
    service.errors = {"a": [ValueError()]}
    service.run("a")
    service.buffer.hand_over(lambda: pytest.fail("the map loop waits"))
    assert isinstance(catch(service.buffer.take, 0), ZeroDivisionError)


def test_spread_calls_time_out_and_hanging_calls_are_abandoned_at_the_end(service):
    service.managed = ManagedFunction(asyncio.sleep, None, spreads=True)
    calls = [make_call(0, [0, "done"]), make_call(1, [50]), make_call(2, [50])]
    service.run(calls, script=[3.5], timeout_s=3)
    assert (calls[0].result, type(calls[1].error)) == ("done", CallTimeoutError)
    assert service.clock.elapsed_s == pytest.approx(3.5 + dispatcher.SETTLE_S_MAX, abs=0.1)


def test_restored_records_need_no_quota(service):
    calls = [make_call(number, is_restored=number < 250) for number in range(251)]
    [status] = service.run(calls, Allowance(calls=0), [0.01])
    assert_fields(status, finished=250, started=0, wanted=1)


def test_calls_pause_during_preemption_and_end_after_a_stop(service):
    reserved = []
    service.tracker.window.reserve_records_before = lambda number: not reserved.append(number)
    script = [0.1, service.set("is_preempted", True), 0.5, service.set("is_preempted", False)]
    statuses = service.run("abcd", script=[*script, 0.1, service.set("is_stopped", True), 0.5])
    assert [status.started for status in statuses] == [1, 1, 2, 2]
    assert (statuses[1].wanted, reserved[0], reserved[-1]) == (0, 1, float("inf"))


@pytest.mark.parametrize(("bytes_max", "expected"), [(999, ["AB", "CD", "E"]), (1, [*"ABCDE"])])
def test_journal_is_flushed_by_time_and_by_size(service, monkeypatch, bytes_max, expected):
    monkeypatch.setattr(dispatcher, "JOURNAL_BYTES_MAX", bytes_max)
    service.run("abcde", journal_s=0.255)
    assert service.read_journals() == expected


@pytest.mark.parametrize("moves", [False, True])
def test_disconnected_record_is_held_before_its_last_call(service, moves):
    service.managed.retry = RETRY
    service.errors = {"a": [ConnectionError()] * 3}
    script = [1, service.grant(verdict=HoldVerdict((0,), moves)), 0.5]
    held, settled = service.run("a", script=script, can_move=True)
    assert (held.started, held.held) == (2, (0,))
    assert (settled.started, settled.finished) == ((2, 0) if moves else (3, 1))
    assert type(service.calls[0].error) is (CallsMovedError if moves else ConnectionError)


def test_record_is_not_held_if_it_has_moved_or_a_result_would_be_lost(service):
    service.managed.retry = RETRY
    service.errors = {letter: [ConnectionError()] * 3 for letter in "ab"}
    calls = [make_call(0, "a", is_moved=True), make_call(1, "?"), make_call(2, "b")]
    [status] = service.run(calls, can_move=True)
    assert (service.called, status.finished) == ([*"a?bbb"], 3)


@pytest.mark.parametrize("concurrency", [1, 2])
@pytest.mark.usefixtures("gpu_library")
def test_breaking_error_is_inconclusive_if_calls_overlap(service, concurrency):
    HEALTH.is_tracked = True
    error = RuntimeError("CUDA error: device-side assert")
    service.errors = {"a": [error]}
    service.run("ab", Allowance(calls=concurrency, rate_per_s=20))
    assert HEALTH.needs_replacement
    assert HEALTH.is_inconclusive(error) == (concurrency > 1)


def test_failed_batch_is_probed_and_bisected_without_repeating_an_item(service):
    service.managed.retry = Retry(2, backoff_s=0.01)
    error = ValueError()
    service.errors = {letter: [error] * 9 for letter in "af"}
    batch = make_batch_call("abcdefg", digest=b"d")
    [status] = service.run([batch])
    assert service.called == ["abcdefg", "abcdefg", "a", "c", "bd", "efg", "e", "fg", "f", "g"]
    assert batch.result == [FailedItem(error), *"BCDE", FailedItem(error), "G"]
    assert service.read_journals() == ["CBDEG"]
    assert (status.failures.count, status.failures.first, status.finished) == (2, "", 7)
    assert service.search.failed_probes == 0
    assert batch.size_bytes > sum(part.size_bytes for part in batch.parts)


@pytest.mark.parametrize("reason", ["calls_max", "stops", "outage", "single item"])
def test_failed_batch_is_not_searched(service, reason):
    HEALTH.is_tracked = True
    service.culprits.batches_left = int(reason in ("calls_max", "stops"))
    service.errors = {"a": [HttpError(503 if reason == "outage" else 400)]}
    batch = make_batch_call("a" if reason == "single item" else "ab")
    quota = Allowance(total=9 if reason == "calls_max" else None)
    [status] = service.run([batch], quota, [0.5], stops_at_error=reason == "stops")
    assert (status.started, type(batch.error)) == (1, HttpError)


def test_probing_is_throttled_until_a_batch_succeeds(service):
    probes = []
    for _ in range(10):
        batch = make_batch_call("abcdefgh")
        subsets = service.search.iter_subset_calls(batch, ItemSnapshot(batch.item).restore)
        probes.append(len([probe.conclude(None, ValueError()) for probe in subsets]))
    assert probes == [4, 4, 1, 0, 1, 0, 0, 0, 1, 0]
    service.run([make_batch_call("ab")], script=[0.2])
    assert service.search.failed_probes == 0


def test_item_is_not_blamed_for_errors_of_the_service_or_node():
    search = BadItemSearch(Retry(on=KeyError))
    wrapped = [caused_by(ValueError(), kind()) for kind in (ConnectionError, TimeoutError)]
    for error in (None, KeyError(), ImportError(), OSError(), HttpError(500), *wrapped):
        assert not search.can_blame_item(error), error
    assert all(search.can_blame_item(HttpError(status)) for status in (400, 404, 410, 413, 422))
    for retry in (None, Retry(), Retry(on=Exception), Retry(on=KeyError)):
        assert BadItemSearch(retry).can_blame_item(ValueError())


def test_items_are_called_singly_after_a_worker_has_broken(service):
    bad = BadRecord("", "", "broke it")
    known = Suspect("item", 0, bad), Suspect("item", 1 << 32, bad), Suspect("map", 2 << 32, bad)
    service.culprits = CulpritSearch(Skipping(known=known, broken_workers=1), 1)
    service.errors = {"d": [ValueError()]}
    service.run([*map(make_batch_call, ("a", "bcd", "ef", "gh"), range(4))])
    assert service.called == [*"cdef", "gh"]
    omitted, good, failed = service.calls[1].result
    assert (str(omitted.error), good) == ("broke it", "C")
    assert service.culprits.culprit.original is failed.error
    assert service.culprits.culprit.location[:2] == ("item", (1 << 32) + 2)


@pytest.mark.parametrize(("broken_workers", "called"), [(0, ["abc"]), (1, ["a", "b"])])
@pytest.mark.usefixtures("gpu_library")
def test_batch_that_breaks_the_worker_is_inconclusive(service, broken_workers, called):
    HEALTH.is_tracked = True
    service.culprits = CulpritSearch(Skipping(broken_workers=broken_workers), 1)
    service.errors = {letter: [RuntimeError("CUDA error: device-side assert")] for letter in "ab"}
    service.run([make_batch_call("abc")])
    assert service.called == called
    assert HEALTH.is_inconclusive(service.calls[0].error)


def test_only_uncalled_record_moves_without_retry(service):
    count = SERIES_MAX
    service.errors = {"a": [ConnectionRefusedError()] * 99}
    verdict = HoldVerdict((count,), moves=True)
    script = [0.1 + count * CALL_S, service.grant(verdict=verdict), 0.5]
    held, _ = service.run("a" * (count + 1), script=script, can_move=True)
    assert_fields(held, started=count, held=(count,), admitted=1)
    moved = [call.number for call in service.calls if isinstance(call.error, CallsMovedError)]
    assert moved == [count]


def test_failure_of_previous_node_is_not_repeated(service):
    restored = make_call(0, "a", error=ConnectionRefusedError(), is_restored=True, is_moved=True)
    service.run([restored, make_call(1, "b")], can_move=True)
    assert service.called == ["b"]


def test_moved_record_gets_no_call_beyond_its_retries(service):
    service.managed.retry = RETRY
    service.errors = {"a": [ConnectionRefusedError()]}
    [status] = service.run([make_call(0, "a", is_moved=True)], can_move=True)
    assert_fields(status, started=1, finished=1, held=())


def test_worker_pauses_after_consecutive_errors_despite_earlier_success(service):
    service.errors = {"x": [ConnectionResetError()] * 99}
    [status] = service.run("xa" + "x" * 20, script=[3], can_move=True)
    count = 2 + SERIES_MAX
    assert_fields(status, started=count, held=(count,))


def test_worker_that_succeeds_after_pause_tolerates_more_errors(service):
    service.errors = {"x": [ConnectionResetError()] * 99}
    service.pacer.errors.length = SERIES_MAX
    script = [1, service.grant(verdict=HoldVerdict((0,))), 9]
    _, status = service.run("a" + "x" * 40, script=script, can_move=True)
    assert status.held == (1 + TOLERANCE_FACTOR * SERIES_MAX,)


def test_consecutive_errors_are_counted_across_attempts(service):
    service.errors = {"x": [ConnectionResetError()] * 99}
    service.pacer.errors.length = SERIES_MAX - 1
    script = [1, service.grant(verdict=HoldVerdict((1,))), 1]
    paused, resumed = service.run("xxxx", script=script, can_move=True)
    assert (paused.started, resumed.started) == (1, 4)


def test_no_record_starts_while_held_record_is_about_to_fail_the_job(service):
    service.managed.retry = RETRY
    service.errors = {"a": [ConnectionRefusedError()] * 3}
    service.run("ab", script=[1, service.grant(calls=2), 1], can_move=True, stops_at_error=True)
    assert service.called == [*"aa"]


@pytest.mark.parametrize("retry", [None, Retry(1), Retry(3, on=ValueError)])
def test_fatal_error_is_not_held_if_record_has_no_calls_left(service, retry):
    service.managed.retry = retry
    service.errors = {"a": [ConnectionRefusedError()]}
    [status] = service.run("ab", can_move=True, stops_at_error=True)
    assert_fields(status, started=1, finished=1, held=())


def test_dead_address_makes_worker_tolerate_longer_series(service):
    service.managed.retry = RETRY
    service.errors = {"x": [ConnectionRefusedError()] * 99}
    script = [2, service.grant(verdict=HoldVerdict((1,))), 9]
    _, status = service.run("a" + "x" * 9, script=script, can_move=True)
    assert status.held == (1 + TOLERANCE_FACTOR,)


def test_hold_that_a_later_success_ends_is_a_false_alarm(service):
    service.managed.retry = Retry(2, backoff_s=CALL_S / 8)
    service.errors = {"x": [ConnectionRefusedError()] * 99}
    [status] = service.run("xaaaaaxx", Allowance(calls=2), [9], can_move=True)
    assert_fields(status, finished=8, held=())


def test_move_is_not_a_false_alarm(service):
    service.managed.retry = RETRY
    service.errors = {"x": [ConnectionRefusedError()] * 3}
    script = [2, service.grant(verdict=HoldVerdict((0,), moves=True)), 1]
    service.run("x", script=script, can_move=True)
    assert service.pacer.errors.tolerated == 0


def test_last_call_that_could_fail_the_job_is_held_despite_false_alarms(service):
    service.managed.retry = RETRY
    service.pacer.errors.longest = 99
    service.errors = {"x": [ConnectionRefusedError()] * 3}
    [status] = service.run("x", can_move=True, stops_at_error=True)
    assert status.held == (0,)


def test_concurrent_holds_count_as_one_false_alarm():
    series = ErrorSeries()
    series.tolerate(32, limit=0)
    assert series.longest == 1


@pytest.mark.parametrize(
    ("successes", "has_paused", "tolerated"), [(3, False, 4), (30, False, 0), (30, True, 1)]
)
def test_rare_dead_addresses_put_few_records_at_risk(successes, has_paused, tolerated):
    series = ErrorSeries()
    series.extend(0)
    series.shorten(total=1, round_=0, limit=0)
    series.successes = successes
    series.has_paused = has_paused
    assert series.tolerated == tolerated


def test_success_that_started_before_the_errors_is_not_a_false_alarm():
    series = ErrorSeries()
    series.extend(0)
    series.shorten(total=0, round_=0, limit=0)
    assert_fields(series, length=1, tolerated=0)


@pytest.mark.parametrize(("stops_at_error", "finished"), [(False, 3), (True, 1)])
def test_known_dead_addresses_release_records_that_can_be_skipped(
    service, stops_at_error, finished
):
    service.managed.retry = RETRY
    service.errors = {"x": [ConnectionRefusedError()] * 9}
    script = [2, service.grant(verdict=HoldVerdict(has_dead_addresses=True)), 2]
    _, status = service.run("axx", script=script, can_move=True, stops_at_error=stops_at_error)
    assert status.finished == finished


def test_worker_risks_no_call_after_a_move(service):
    service.pacer.errors.length = SERIES_MAX
    script = [1, service.grant(verdict=HoldVerdict((0,), moves=True)), 1]
    service.run("x", script=script, can_move=True)
    [status] = service.run([make_call(1, "x")], can_move=True)
    assert_fields(status, started=0, held=(1,))


@pytest.mark.parametrize(("items", "started"), [("xxx", 1), ("aaa", 3)])
def test_probe_is_a_single_call_whose_success_releases_the_others(service, items, started):
    service.errors = {"x": [ConnectionRefusedError()] * 9}
    service.pacer.errors.length = SERIES_MAX
    script = [1, service.grant(calls=3, verdict=HoldVerdict((0, 1, 2), probes=True)), 1]
    _, status = service.run(items, Allowance(calls=3), script, can_move=True)
    assert status.started == started


@pytest.mark.parametrize(("retry", "started"), [(None, 0), (RETRY, 2)])
def test_worker_of_distrusted_node_risks_no_last_call(service, retry, started):
    service.managed.retry = retry
    service.errors = {"x": [ConnectionRefusedError()] * 9}
    service.pacer.errors.longest = 99
    quota = Allowance(verdict=HoldVerdict(is_distrusted=True))
    [status] = service.run("x", quota, can_move=True)
    assert_fields(status, started=started, held=(0,))


def test_probe_starts_only_after_scheduler_ends_its_delay(service):
    service.managed.retry = RETRY
    quota = Allowance(verdict=HoldVerdict(delays_calls=True))
    statuses = service.run("a", quota, [1, service.grant(verdict=HoldVerdict()), 1], can_move=True)
    assert [status.started for status in statuses] == [0, 1]


def test_calls_are_reported_with_the_round_in_which_they_started(service):
    service.errors = {"x": [ConnectionRefusedError()]}
    script = [CALL_S / 4, service.grant(verdict=HoldVerdict(round=2)), 1]
    _, status = service.run("ax", Allowance(verdict=HoldVerdict(round=1)), script)
    assert_fields(status, success_round=1, error_round=2, series_round=2)
