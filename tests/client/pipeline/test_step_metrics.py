"""A run reports each step's input and output counts, and its fraction of the run time."""

from types import SimpleNamespace

import msgspec
import pytest
from waiting import take_time

from map_reduce import Csv, Options, Parquet, reducers
from map_reduce.client.pipeline import actions
from map_reduce.client.reporting.formatting import format_duration
from map_reduce.execution.pipeline.step_meter import StepMap
from map_reduce.messages import PastJob, Progress, Tally
from map_reduce.messages.tally import STEPS_MAX, StepFigures
from map_reduce.scheduling.history.entries import PAST_BYTES_MAX, decode_entry, encode_entry
from map_reduce.scheduling.jobs.tally import JobTally

pytestmark = pytest.mark.workers

ROWS = [{"k": number % 10, "v": number} for number in range(200)]


def run(pipeline):
    handle = pipeline.start()
    handle.result()
    return handle.explain()


def counts(explanation):
    return {s.number: (s.items_in, s.items_out) for s in explanation.steps if s.number}


def slowest(explanation):
    return max(explanation.steps, key=lambda step: step.time_s)


def is_even(number):
    return number % 2 == 0


def twice(item):
    yield from (item, item)


def waiting(seconds):
    """Return an identity function that simulates a slow service."""
    return lambda item: take_time(seconds) or item


def branches(read):
    kept = read(range(100)).filter(is_even)
    return kept.map(str).concat(kept.flat_map(twice))


def merged(read, how):
    names = read([{"k": number, "name": str(number)} for number in range(4)])
    return read(ROWS).join(names, on="k", how=how, merge=True).filter(lambda row: row["v"] < 100)


PIPELINES = {
    "fused": (
        lambda read: read(range(100)).filter(is_even).flat_map(twice).map_batches(set, size=2),
        {1: (100, 50), 2: (50, 100), 3: (100, 50)},
    ),
    "after shuffles": (
        lambda read: read([*range(100)] * 2).distinct().filter(is_even).sort().flat_map(twice),
        {1: (200, 100), 2: (100, 50), 3: (50, 50), 4: (50, 100)},
    ),
    "combined in reduce tasks": (
        lambda read: read(range(100)).sort().map(lambda n: (n % 3, n)).reduce_by_key(reducers.sum),
        {1: (100, 100), 2: (100, 100), 3: (100, 3)},
    ),
    "groups": (
        lambda read: read(ROWS).group_by("k").filter(lambda group: group[0] < 3),
        {1: (200, 10), 2: (10, 3)},
    ),
    "aggregate": (
        lambda read: read(ROWS).aggregate("k", total=("v", reducers.sum)).count_by("total"),
        {1: (200, 10), 2: (10, 10)},
    ),
    "broadcast": (lambda read: merged(read, "inner"), {1: (204, 80), 2: (80, 40)}),
    "shuffled": (lambda read: merged(read, "outer"), {1: (204, 200), 2: (200, 100)}),
    "branches": (branches, {1: (100, 50), 2: (50, 50), 3: (50, 100)}),
    "seeded": (
        lambda read: read(range(100), options=Options(seed=1)).filter(is_even).sort().map(str),
        {1: (100, 50), 2: (50, 50), 3: (50, 50)},
    ),
    "calls": (
        lambda read: read(range(20)).filter(is_even, concurrency=4).map(str),
        {1: (20, 10), 2: (10, 10)},
    ),
}


@pytest.mark.long
@pytest.mark.parametrize(("build", "expected"), PIPELINES.values(), ids=PIPELINES)
def test_item_counts_are_summed_over_all_parts_of_step(read, build, expected):
    explanation = run(build(read))
    assert counts(explanation) == expected
    assert "skipped" not in str(explanation)


@pytest.mark.long
def test_column_pruning_step_is_not_labelled_as_seeding(read, tmp_path, monkeypatch):
    compile_plan, plans = actions.compile_plan, []
    monkeypatch.setattr(
        actions, "compile_plan", lambda *a, **k: plans.append(compile_plan(*a, **k)) or plans[-1]
    )
    path = tmp_path / "rows.csv"
    path.write_text("k,v,note\n1,2,a\n")
    noted = read(Csv(path)).filter(lambda row: row["note"])
    assert noted.join(noted, "k", "outer").map(lambda pair: pair[1]["v"]).collect() == ["2"]
    names = {step.name for step in StepMap(plans[0].plan).steps.values()}
    assert "drop unused columns" in names
    assert "prepare random numbers" not in names


@pytest.mark.long
def test_rows_are_counted_in_columnar_steps(read, tmp_path):
    pq = pytest.importorskip("pyarrow.parquet")
    pq.write_table(pytest.importorskip("pyarrow").Table.from_pylist(ROWS), tmp_path / "t.parquet")
    table = read(Parquet(tmp_path / "t.parquet"))
    assert counts(run(table.count_by("k"))) == {1: (200, 10)}
    assert counts(run(table.aggregate("k", total=("v", reducers.sum)))) == {1: (200, 10)}
    first = table.map_batches(lambda frame: frame.slice(0, 5), size=100, format="arrow")
    assert counts(run(first)) == {1: (200, 10)}


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::map_reduce.errors.MapReduceWarning")
def test_bad_record_is_counted_once_as_step_input(read):
    numbers = read(range(-50, 50), options=Options(on_bad_record="skip"))
    inverses = numbers.filter(is_even).map(lambda n: 1 / n).map(str)
    assert counts(run(inverses)) == {1: (100, 50), 2: (50, 49), 3: (49, 49)}


@pytest.mark.long
@pytest.mark.parametrize("limits", [{}, {"concurrency": 2}], ids=["fused", "calls"])
def test_slow_step_gets_largest_fraction_of_time(read, limits):
    steps = read(range(8)).map(abs).map(waiting(0.2), **limits).map(str).sort()
    step = slowest(run(steps))
    assert step.number == 2
    assert step.share > 0.5


def test_explain_shows_item_counts_of_last_run(read):
    pipeline = read([1, 2, 3, 4]).flat_map(twice)
    assert "last run" not in pipeline.explain()
    pipeline.collect()
    lines = [line.split() for line in pipeline.explain().partition("last run")[2].splitlines()]
    assert any(
        line[:1] == ["4"] and line[-5:] == ["read", "a", "list", "of", "4"] for line in lines
    )
    assert any(line[:3] == ["1", "4", "8"] and "flat_map(twice)" in line for line in lines)
    assert any(line[:1] == ["8"] and "collect()" in line for line in lines)


@pytest.mark.long
def test_work_from_the_cache_is_not_counted(read, calls):
    numbers = read(range(100), options=Options(cache=True)).filter(calls.wrap("even", is_even))
    numbers = numbers.sort().map(str)
    assert counts(run(numbers)) == {1: (100, 50), 2: (50, 50), 3: (50, 50)}
    again = run(numbers)
    assert 1 not in counts(again)
    assert "came from the cache is not counted" in str(again)


def step_tally(*numbers):
    return Tally(steps=tuple(StepFigures("step", n, f"{n:100}", 4, 2, n) for n in numbers))


def test_step_metrics_are_correct_after_lost_output_and_takeover():
    total = JobTally()
    lost = total.add("map", (0, 0), step_tally(1))
    kept = [total.add("map", (1, 0), step_tally(1))]
    total.subtract("map", (0, 0), lost)
    kept.append(total.add("map", (0, 0), step_tally(1)))
    assert [bool(tally.steps[0].name) for tally in kept] == [False, True]
    successor = JobTally()
    for number, tally in enumerate(kept):
        successor.add("map", (number, 0), tally)
    assert successor.shown().steps == total.shown().steps
    assert total.shown().steps == (StepFigures("step", 1, f"{1:100}", 8, 4, 2.0),)


@pytest.mark.long
def test_only_slowest_steps_are_kept_if_there_are_thousands():
    tally = Tally()
    for stage in range(250):
        total = JobTally(tally)
        total.add("map", (0, 0), step_tally(*range(10 * stage, 10 * stage + 10)))
        tally = total.build_final_tally()
    assert [step.number for step in tally.steps[:-1]] == [*range(2501 - STEPS_MAX, 2500)]
    assert sum(step.seconds for step in tally.steps) == sum(range(2500))
    past = PastJob("id", "name", 1.0, 2.0, 1, Progress("done"), 0, tally=tally)
    past = msgspec.structs.replace(past, name="n" * (PAST_BYTES_MAX - 8000))
    stored = decode_entry(encode_entry(past))
    assert stored.name == past.name
    assert stored.tally.steps[-2] == tally.steps[-2]


@pytest.mark.long
@pytest.mark.parametrize("persists", [False, True])
def test_duration_of_last_run_includes_generators_and_earlier_jobs(read, monkeypatch, persists):
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(actions, "time", clock)

    def generate():
        clock.now_s += 12
        yield 1

    pipeline = read(generate()).map(abs)
    if persists:
        pipeline = pipeline.persist().map(abs)
    assert pipeline.collect() == [1]
    assert f": {format_duration(12)} for input preparation" in pipeline.explain()
