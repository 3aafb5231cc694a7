"""``server.map`` with one job per input window, short tasks for calls, and resumed runs."""

import itertools
import random
import warnings

import pytest
from expected_warnings import may_change_limits, warns_of_skipped

from map_reduce import Options, origin
from map_reduce.calls import choose_policy
from map_reduce.client.loops import windows
from map_reduce.client.reporting.progress_bar import ProgressBar
from map_reduce.errors import BadRecordsError, MapError
from map_reduce.messages.jobs import ItemProgress, Progress, TimeLeft

pytestmark = pytest.mark.long

CACHE = Options(cache=True)
WAYS = {"limits": {"concurrency": 4, "options": CACHE}, "plain": {"options": CACHE}}
each_way = pytest.mark.parametrize("way", WAYS.values(), ids=WAYS)


@pytest.fixture
def small_windows(monkeypatch):
    """Shrink the input windows, so that their boundaries are at items 16, 64 and 256."""
    monkeypatch.setattr(windows, "FIRST_ITEMS", 16)
    monkeypatch.setattr(windows, "WHOLE_ITEMS_MAX", 16)


def test_an_endless_input_is_read_in_windows(server, small_windows):
    numbers = itertools.count()
    assert list(itertools.islice(server.map(abs, numbers, options=CACHE), 20)) == list(range(20))
    assert next(numbers) == 64


def test_slow_input_yields_results_before_its_window_is_full(server, monkeypatch):
    monkeypatch.setattr(windows, "READ_S_MAX", 0.0)
    numbers = itertools.count()
    assert next(server.map(abs, numbers, options=CACHE)) == 0
    assert next(numbers) < 100


def test_rate_limit_delays_next_window(server, small_windows, monkeypatch):
    pauses = []

    class Time:
        sleep = pauses.append
        monotonic = staticmethod(lambda: 0.0)

    monkeypatch.setattr(windows, "time", Time)
    rate = {"rate": "500/s"}
    step = windows.MapStep(
        "map", abs, rate, choose_policy(abs, None, "500/s", None, None, False, None), lambda: None
    )
    results = windows.map_in_windows(
        server._loops().pipelines(), step, [range(20)], 20, Options(), True
    )
    assert len(list(results)) == 20
    assert pauses == [0, pytest.approx(0.002, abs=1e-6)]


@each_way
@may_change_limits
def test_items_are_numbered_continuously_across_windows(server, way, small_windows):
    got = []
    with pytest.raises(MapError, match="at item 30 "):
        got += server.map(lambda n: origin().number + 0 // (n - 30), range(10**20), **way)
    assert got == list(range(30))


@pytest.mark.parametrize("retry", [None, 2])
@may_change_limits
def test_random_numbers_do_not_depend_on_windows(server, retry, small_windows):
    def draw(_):
        return random.random()

    way = {"options": Options(seed=1, cache=True), "retry": retry}
    expected = list(server.map(draw, [0] * 40, options=Options(seed=1)))
    assert list(server.map(draw, [0] * 40, **way)) == expected


@pytest.mark.parametrize("count", [3, 20])
def test_input_error_is_raised_after_preceding_results(server, count, small_windows):
    got, items = [], (n + 0 // (n - count) for n in range(99))
    with pytest.raises(ZeroDivisionError):
        got += server.map(abs, items, options=CACHE)
    assert got == list(range(count))


@pytest.mark.parametrize(
    ("limit", "fails"), [("skip:3", True), ("skip:4", False), ("skip:10%", False)]
)
def test_bad_record_limit_applies_across_windows(server, limit, fails, small_windows):
    options = Options(on_bad_record=limit, cache=True)
    results = server.map(lambda n: 1 / (n not in (1, 2, 20, 21)), range(40), options=options)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        if fails:
            with pytest.raises(BadRecordsError, match="2 items before item 16"):
                list(results)
        else:
            assert len(list(results)) == 36


def test_bad_records_are_added_up_over_more_than_two_windows(server, small_windows):
    options = Options(on_bad_record="skip:2", cache=True)
    results = server.map(lambda n: 1 / (n not in (1, 21, 71)), range(80), options=options)
    with (
        warns_of_skipped("1 bad record"),
        pytest.raises(BadRecordsError, match="2 items before item 64"),
    ):
        list(results)


def test_results_are_yielded_while_later_calls_run(server, gate):
    wait, got = gate.waiter(), []
    for result in server.read(range(20)).map(lambda n: n < 2 or wait(), concurrency=4):
        got.append(result)
        gate.open()
    assert got == [True] * 20


@each_way
@may_change_limits
def test_longer_list_reuses_cached_results_of_abandoned_loop(server, way):
    items = [f"{random.random()} {n}" for n in range(40)]

    def draw(item):
        return random.SystemRandom().random()

    first = list(itertools.islice(server.map(draw, items[:36], **way), 36))
    assert list(server.map(draw, items, **way))[:36] == first


def test_progress_bar_counts_items_across_windows(monkeypatch):
    shown = []
    monkeypatch.setattr(ProgressBar, "show", lambda _, progress: shown.append(progress))
    bar = windows.WindowBar("map", True, 1000)
    bar.window = range(100, 400)
    bar.show(Progress("map", records=150, left=TimeLeft(2.0, 3.0, 4.0)))
    assert (shown[0].items, shown[0].left.likely_s) == (ItemProgress(250, 1000), 15.0)
