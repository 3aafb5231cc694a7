"""``Options(divide_by_time=True)`` allows more work stealing, without changing rows or keys."""

import sys

import pytest

from map_reduce import Options, ServerInterface, per_worker, reducers
from map_reduce.client.inputs.items.chunking import SINGLE_ITEMS
from map_reduce.errors import ConfigError
from map_reduce.execution import attempt
from map_reduce.pickling.ownership import PER_WORKER_MODULE

BY_TIME = Options(divide_by_time=True)


def add(key, values):
    return sum(values)


def collect_with_set_up(rows, out):
    value = per_worker(list)
    return rows.map(lambda row: value()).collect()


@pytest.fixture
def inline():
    with ServerInterface("inline", quiet=True) as server:
        yield server


@pytest.fixture
def can_share(monkeypatch):
    """A list that records, for each attempt, whether idle slots can steal its fast records."""
    select = attempt.select_functions
    answers = []

    def note(*arguments):
        functions = select(*arguments)
        answers.append(not functions.shows_borders)
        return functions

    monkeypatch.setattr(attempt, "select_functions", note)
    return answers


@pytest.mark.parametrize("by_time", [False, True])
@pytest.mark.parametrize(
    "run",
    [
        lambda rows, out: rows.group_by("n").start().result(),
        lambda rows, out: rows.map(lambda row, seen=[]: seen.append(1) or row).save(out, "csv.gz"),
        lambda rows, out: rows.map(lambda row, seen=[]: seen.append(row)).collect(),
        collect_with_set_up,
    ],
)
@pytest.mark.sampled
def test_divide_by_time_allows_division_even_if_it_can_affect_results(
    run, by_time, inline, can_share, tmp_path
):
    run(inline.read([{"n": 1}], options=Options(divide_by_time=by_time)), tmp_path / "out")
    assert {*can_share} == {by_time}


@pytest.mark.parametrize(
    ("options", "combine", "expected"),
    [(Options(), None, False), (BY_TIME, None, True), (BY_TIME, add, False)],
)
def test_job_tasks_are_divisible_unless_job_has_custom_combiner(
    options, combine, expected, inline, can_share
):
    inline.startup([1], lambda *pair: [pair], reducers.sum, combine, options=options).result()
    assert {*can_share} == {expected}


def test_divide_by_time_is_ignored_for_persist_with_cache(inline, can_share):
    options = Options(cache=True, divide_by_time=True)
    rows = inline.read([1], options=options).map(lambda row, seen=[]: seen.append(1) or row)
    rows.persist().map(abs).collect()
    assert can_share == [False, True]


@pytest.mark.long
def test_divide_by_time_saves_small_inputs_in_fewer_files(tmp_path, monkeypatch):
    monkeypatch.delitem(sys.modules, PER_WORKER_MODULE)
    numbers = range(20_000)
    with ServerInterface("embedded", slots=6, quiet=True) as server:

        def save(data, **options):
            rows = server.read(data, options=Options(**options))
            paths = rows.save(tmp_path / "out", "jsonl", mode="overwrite")
            assert [int(line) for path in paths for line in path.read_text().split()] == [*numbers]
            return paths

        assert len(save(server.read(numbers, options=BY_TIME).start())) < SINGLE_ITEMS
        for data, seed in (numbers, None), (server.read(numbers).start(), 1):
            assert len(save(data, seed=seed, divide_by_time=True)) <= 3 < len(save(data, seed=seed))


def test_non_boolean_divide_by_time_is_rejected():
    with pytest.raises(ConfigError, match="divide_by_time must be True or False, got 'no'"):
        Options(divide_by_time="no")
