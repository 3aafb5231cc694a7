"""The cache prevents successful calls from being repeated, and never returns stale results."""

import uuid
from types import FunctionType

import pytest
from expected_warnings import warns_of_skipped
from switches import is_on

from map_reduce import Cache, Options, reducers
from map_reduce.errors import ConfigError, MapReduceWarning

pytestmark = pytest.mark.long


@pytest.fixture
def options():
    """Return an ``Options`` factory with a unique cache key, to isolate each test."""
    cache = Cache(values=uuid.uuid4().hex)
    return lambda **others: Options(cache=cache, **others)


def run(job):
    return job.result(), job.report.cache


def test_cached_calls_are_reused_after_limits_and_other_steps_change(read, calls, options):
    ask = calls.wrap("ask")
    read(range(5), options=options()).map(ask, concurrency=2).collect()
    later = read(range(-1, 6), options=options()).filter(bool).map(ask, rate="1000/s", retry=2)
    result, report = run(later.start())
    assert result == [-1, 1, 2, 3, 4, 5]
    assert report.startswith("reused 4 of 6 calls")
    assert calls.count("ask") == 7


def test_rerun_updates_later_stages_when_failed_call_succeeds(read, calls, options, tmp_path):
    marker = tmp_path / "is-up"
    ask = calls.wrap("ask", lambda n: n if n != 2 or is_on(marker) else 1 / 0)
    skipping = options(on_bad_record="skip:1")
    asked = read(range(4), options=skipping).map(ask, concurrency=2)
    joined = read(range(50), options=skipping).join(asked, on=abs, how="semi")
    steps = joined.count_by(lambda n: n % 2).sort()
    with warns_of_skipped("1 bad record"):
        assert steps.collect() == [(0, 1), (1, 2)]
    marker.touch()
    for reused in 3, 4:
        result, report = run(steps.start())
        assert result == [(0, 2), (1, 2)]
        assert report.startswith(f"reused {reused} of 4 calls")
    assert calls.count("ask") == 5


def test_lambdas_under_a_version_do_not_share_results(read):
    numbers = read([1, 2], options=Options(cache=Cache(version=uuid.uuid4().hex)))
    steps = numbers.map(lambda n: n + 1, retry=2).map(lambda n: -n, retry=2)
    assert steps.take(2) == steps.collect() == [-2, -3]


def double(number):
    return 2 * number


@pytest.mark.parametrize("limits", [{"retry": 1}, {"version": "1"}])
def test_namesakes_under_a_version_are_an_error(read, limits):
    namesake = FunctionType((lambda number: -number).__code__.replace(co_name="double"), globals())
    namesake.__qualname__ = "double"
    numbers = read([1, 3], options=Options(cache=Cache(version=uuid.uuid4().hex)))
    doubled = numbers.map(double, **limits)
    assert doubled.map(double, **limits).collect() == [4, 12]
    mixed = doubled.map(namesake, **limits)
    for action in (mixed.collect, lambda: mixed.take(1)):
        with pytest.raises(ConfigError, match="different function with the same name"):
            action()


def test_inserting_line_repeats_calls_only_if_map_uses_line_numbers(server, letters, options):
    def count(map):
        limited = options(concurrency=2)
        return run(server.startup(letters, map, reducers.sum, name=map.__name__, options=limited))

    def ignoring(_, line):
        return [(line, 1)]

    def numbering(number, line):
        return [(line, number)]

    count(ignoring)
    count(numbering)
    letters.write_text("a\nx\nb\nc\n")
    assert count(ignoring) == (dict.fromkeys("axbc", 1), "reused 3 of 4 calls")
    assert count(numbering) == ({"a": 0, "x": 1, "b": 2, "c": 3}, "reused 1 of 4 calls")


def test_the_report_says_that_the_function_has_changed(server, options):
    def run_with(factor):
        job = server.startup(
            [1], lambda _, n, by=factor: [(n, by)], reducers.sum, options=options(retry=2)
        )
        return run(job)

    run_with(1)
    with pytest.warns(MapReduceWarning, match="starts over"):
        result, report = run_with(2)
    assert result == {1: 2}
    assert report.startswith("reused 0 of 1 call. map differs from its last run: ")


@pytest.mark.slow
def test_results_that_need_many_cache_lookups_keep_their_order(read, calls, options):
    ask = calls.wrap("ask", lambda n: bytes([n]) * (600_000 if n % 3 else 1))
    read(range(0, 80, 2), options=options()).map(ask, concurrency=2).count()
    answers = read(range(60), options=options()).map(ask, retry=2)
    assert answers.map(lambda data: data[-1]).collect() == [*range(60)]
    assert calls.count("ask") == 40 + 30
