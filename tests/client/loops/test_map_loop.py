"""How ``MapLoop`` orders results, limits its memory and applies the skip limit."""

import random
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock, call

import pytest
from loop_fakes import Clock, fail_after, make_input

from map_reduce import Options
from map_reduce.client.loops import feeder, map_loop
from map_reduce.client.loops.driver import RunUpdate
from map_reduce.client.loops.feeder import ReusedResults
from map_reduce.client.loops.map_loop import MapLoop, StartedRun
from map_reduce.client.loops.skip_limit import SkipLimit
from map_reduce.errors import MapReduceWarning
from map_reduce.job import Skip
from map_reduce.messages.jobs import Progress
from map_reduce.messages.tally import BAD_RECORDS_SHOWN_MAX, EQUAL_ITEM_ERROR, BadRecord
from map_reduce.messages.work import Failure
from map_reduce.scheduling.jobs.job_failures import make_skip_limit_failure
from map_reduce.scheduling.jobs.retries import MEMORY_WARNING_SUBJECT
from map_reduce.scheduling.loops.ledger import ItemOutcomes
from map_reduce.system import signals

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")

RESULT_BYTES = ItemOutcomes(0, 1, b"a", 0).memory_bytes


class Loop:
    """A fake run and feeder that echo letters, skip "!", and finish the newest batch first.

    Uppercase batches are cached. ``waits`` has the number of items read and the timeout of each
    wait.
    """

    latest = RunUpdate()
    has_memory_for_items = True
    is_inline = has_outcomes = False
    last_state = None
    progress = Progress("map")

    def __init__(self, items, size=1, capacity=99, **arguments):
        self.input = make_input(items, **arguments)
        self.size = size
        self.capacity = capacity
        self.state = SimpleNamespace(failure=None)
        self.pending = []
        self.waits = []
        self.taken = []
        self.log = []
        self.get_warning = {}.get
        self.input.on_end = self.log.append
        self.input.close = lambda: self.log.append("close input")
        self.feeder = SimpleNamespace(
            can_feed=lambda: self.input.has_more and len(self.pending) < self.capacity,
            feed=self.feed,
            record_outcomes=lambda outcomes: (),
            finish=lambda: self.log.append("finish feeder"),
            close=lambda: self.log.append("close feeder"),
        )

    def results(self, ordered=True, default=..., skip="fail"):
        context = SimpleNamespace(show_progress=False, report_end=lambda *end: self.log.append(end))
        job = SimpleNamespace(name="map(f)", options=Options(on_bad_record=skip))
        started = StartedRun(self, self.feeder, {"warned"})
        return MapLoop(context, job, self.input, lambda: started, default).results(ordered)

    def feed(self):
        first = self.input.count
        batch = "".join(self.input.read(self.size))
        if batch.isalpha() and batch.isupper():
            return [ReusedResults(first, self.input.count, [*batch], 0)]
        if batch:
            skipped = [number for number, item in enumerate(batch, first) if item == "!"]
            results = batch.replace("!", "").encode()
            self.pending.append(ItemOutcomes(first, self.input.count, results, 0, skipped))
        return []

    def receive(self, timeout_s):
        assert self.pending or timeout_s == 0, "the loop would wait forever"
        self.waits.append((self.input.count, timeout_s))
        return [self.pending.pop()] if self.pending else []

    def unpickle(self, outcomes):
        return [*outcomes.results.decode()]

    def record_taken(self, firsts):
        self.taken.append(firsts)

    def watch(self, action):
        self.tick = action

    def wake(self):
        self.log.append("wake")

    def fail(self, failure):
        return RuntimeError(failure.message)

    def finish(self):
        return self.state

    def close(self):
        self.log.append("close run")


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    return Clock(monkeypatch, map_loop, feeder)


def test_results_and_skip_limit_match_a_plain_loop():
    rng = random.Random(3)
    for _ in range(80):
        items = rng.choices("abcDE!", k=rng.randrange(1, 20))
        default = rng.choice([..., None])
        allowed = rng.randrange(4)
        bad = [at for at, item in enumerate(items) if item == "!"]
        end = bad[allowed] if len(bad) > allowed else None
        expected = [default if item == "!" else item for item in items[:end]]
        loop = Loop(items, rng.randrange(1, 7), rng.randrange(1, 4))
        results = loop.results(default=default, skip=Skip(up_to=allowed))
        for result in expected:
            assert result is ... or next(results) == result
        with pytest.raises(StopIteration if end is None else RuntimeError):
            next(results)


def test_unordered_results_and_their_copies_are_yielded_as_received():
    assert "".join(Loop("abcde", size=2).results(ordered=False)) == "ecdab"
    loop = Loop("ab")
    loop.feeder.record_outcomes = lambda _: [loop.pending.pop()]
    assert "".join(loop.results(ordered=False)) == "ba"


def test_loop_reports_its_end_only_if_it_has_run_to_the_end():
    loop = Loop("")
    assert [*loop.results()] == []
    assert loop.log == ["close input", 0]
    loop = Loop("ab")
    assert [*loop.results()] == ["a", "b"]
    closed = ["close run", "close feeder"]
    assert loop.log == ["finish feeder", *closed, (loop.state, {"warned"}), "close input", 2]
    loop = Loop("ab")
    results = loop.results()
    next(results)
    loop.input.on_readable()
    results.close()
    assert loop.log == ["wake", *closed, "close input"]


def test_late_errors_are_raised_after_all_results():
    failing = Loop("aa!")
    failing.state.failure = Failure("Error", "too many counters")
    for loop, skip, message in [
        (failing, "skip", "too many counters"),
        (Loop("a!a!"), "skip:25%", r"2 of 4 records \(50 %\) .* at most 25 % may be"),
        (Loop("aa!b", length=4), "skip:10%", "1 of 4 records"),
        (Loop(fail_after("a!a!", RuntimeError("input"))), "skip:25%", "input"),
    ]:
        results = loop.results(skip=skip)
        assert next(results) == next(results) == "a"
        with pytest.raises(RuntimeError, match=message):
            next(results)


def test_consumed_results_are_reported_in_batches(monkeypatch):
    monkeypatch.setattr(map_loop, "TAKEN_BYTES_MIN", 2 * RESULT_BYTES)
    loop = Loop("abcde")
    list(loop.results())
    assert loop.taken == [[0, 1], [2, 3]]


def test_feeding_pauses_while_too_many_results_wait_for_an_earlier_item(monkeypatch):
    monkeypatch.setattr(map_loop, "WAITING_BYTES_MAX", 3 * RESULT_BYTES)
    loop = Loop("abcdefgh", capacity=2)
    assert "".join(loop.results()) == "abcdefgh"
    assert [count for count, _ in loop.waits] == [2, 3, 4, 4, 6, 7, 8, 8]
    assert loop.taken == [[0, 1, 2, 3], [4, 5, 6, 7]]


def test_consumed_and_waiting_results_share_the_memory_limit(monkeypatch):
    monkeypatch.setattr(map_loop, "WAITING_BYTES_MAX", 3 * RESULT_BYTES)
    loop = Loop("Abcde", capacity=2)
    list(loop.results())
    assert loop.taken[0] == [0]


def test_loop_waits_without_feeding_if_the_run_is_failing_or_out_of_memory():
    failing = Loop("ab")
    failing.latest = RunUpdate(is_failing=True)
    full = Loop("ab")
    full.has_memory_for_items = False
    full.input.is_awaited = True
    for loop in (failing, full):
        loop.receive = Mock(side_effect=RuntimeError("waited"))
        with pytest.raises(RuntimeError, match="waited"):
            next(loop.results())
        assert loop.input.count == 0


def test_cached_results_and_slow_inputs_end_feeding_early(clock):
    for items, read_s, capacity, expected in [
        ("abcdefgh", 0, 99, (8, signals.TURN_S)),
        ("Abcdefgh", 0, 99, (1, 0)),
        ("abcdefgh", 1 / 16, 99, (6, 0)),
        ("abcdefgh", 1 / 8, 99, (2, 1 / 8)),
        ("abcdefgh", 1 / 8, 2, (2, signals.TURN_S)),
        ("abcdefgh", 1, 99, (2, map_loop.BAR_REFRESH_S)),
    ]:
        loop = Loop(clock.delay_each(items, read_s), capacity=capacity)
        assert "".join(loop.results()) == items
        assert loop.waits[0] == expected


@pytest.mark.parametrize(
    ("size", "has_outcomes", "read_s", "warns"),
    [(1, True, 4, 1), (5, False, 4, 1), (1, False, 4, 0), (1, True, 3, 0)],
)
def test_blocked_input_warns_once_if_it_delays_work(
    clock, monkeypatch, size, has_outcomes, read_s, warns
):
    def generate():
        yield "a"
        for item in clock.delay_each("bcd", read_s):
            loop.tick()
            yield item

    texts = []
    monkeypatch.setattr(map_loop, "prepare_warning", lambda: texts.append)
    loop = Loop(generate(), size, can_change=True)
    loop.has_outcomes = has_outcomes
    assert "".join(loop.results()) == "abcd"
    assert [text.partition(" for ")[0] for text in texts] == ["map(f) has waited 3 seconds"] * warns
    assert loop.waits[0][0] == 2


@pytest.mark.parametrize("is_inline", [True, False])
def test_bar_is_erased_whenever_user_code_runs(monkeypatch, is_inline):
    bar = MagicMock(is_shown=True)
    monkeypatch.setattr(map_loop, "ProgressBar", lambda *_: bar)
    loop = Loop("a", size=2)
    loop.is_inline = is_inline
    loop.last_state = SimpleNamespace(progress=SimpleNamespace(elapsed_s=8))
    list(loop.results())
    assert bar.method_calls == [
        call.erase(),
        call.erase() if is_inline else call.restore(),
        call.show(loop.progress),
        call.erase(),
        call.summarize(loop.last_state, 8, "item"),
    ]
    assert loop.waits == [(1, map_loop.BAR_REFRESH_S)]


def test_fractional_limit_estimates_an_unknown_length():
    for length, count, allowed in [(299, 200, 2), (None, 200, 40), (None, 2000, 80)]:
        limit = SkipLimit(Skip(share=0.01), length)
        assert limit.count(ItemOutcomes(0, 100, b"", 0), True) is None
        assert limit.count(ItemOutcomes(100, count, b"", 0, range(100, 190)), True) == allowed
        assert limit.describe().message.startswith(f"90 of {length or count} records")


def test_duplicates_count_separately_only_for_a_fractional_limit():
    for skip, count, text in [
        (Skip(share=0.2), 4, "4 of 10 records"),
        (Skip(up_to=2), 3, "3 records"),
    ]:
        limit = SkipLimit(skip, 10)
        for at in range(count):
            bad = BadRecord("", "", "", kind=EQUAL_ITEM_ERROR if at else "KeyError")
            found = limit.count(ItemOutcomes(at, at + 1, b"", 0, [at], [bad]), False)
            assert found == (0 if at == count - 1 else None)
        assert limit.describe().message.startswith(text)


def test_failure_shows_the_first_skipped_items():
    count = BAD_RECORDS_SHOWN_MAX + 2
    bad = [BadRecord(f"item {at}", "", f"error {at}") for at in range(count)]
    limit = SkipLimit(Skip(up_to=count - 1), None)
    for at in range(count):
        limit.count(ItemOutcomes(at, at + 1, b"", 0, [at], [bad[at]]), False)
    excess = f"{count} records cannot be processed, and at most {count - 1} may be"
    assert limit.describe() == make_skip_limit_failure(excess, bad[:-2])


def test_memory_warning_is_issued_once_while_the_loop_runs():
    loop = Loop("abc", capacity=1)
    loop.get_warning = {MEMORY_WARNING_SUBJECT: "low memory"}.get
    results = loop.results()
    with pytest.warns(MapReduceWarning, match="low memory"):
        next(results)
    assert [*results] == ["b", "c"]
    assert (loop.state, {"warned", MEMORY_WARNING_SUBJECT}) in loop.log
