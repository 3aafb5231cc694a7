"""Whether a pipeline's tasks can be divided, and the reason that the client reports."""

import itertools
from collections import defaultdict

import pytest
from planning import ACTION, read

from map_reduce import Options, ServerInterface
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.client.pipeline.planning.planner import SaveTarget, plan_pipeline
from map_reduce.client.pipeline.planning.task_division import (
    BATCHES,
    COMBINER,
    LARGE_INPUT_BYTES_MIN,
    SAVED_FILES,
    STATE,
    STORED_PARTS,
    decide_division,
    is_large_input,
)
from map_reduce.client.results.save_options import SaveOptions
from map_reduce.messages import Progress, StageProgress
from map_reduce.plan.plan import StoreItems, WriteFiles

ITEMS = read([1, 2]).map(abs)
STATEFUL = ITEMS.map(lambda item, seen=[]: seen.append(item))
FILLING = ITEMS.map(defaultdict(itertools.count().__next__).__getitem__)
COMBINED = ITEMS.count_by().reduce_by_key(lambda key, values: 0, lambda key, values: 0)
COLLECT, LOOP, PERSIST = {"is_for_script": True}, {"has_loop": True}, {}


def save(format, *, is_url=False, is_private=True, **options):
    return {"save": SaveTarget(format, SaveOptions(**options), is_url, is_private)}


def decide(pipeline, action, *, uses_engine=False, is_large=False, **options):
    target = action.get("save")
    output = WriteFiles(target.format, limits=target.options.limits) if target else StoreItems()
    planned = plan_pipeline(pipeline._step, ACTION, output)._replace(**action)
    return decide_division(
        planned,
        Options(**options),
        uses_engine=uses_engine,
        is_large=is_large,
    )


def list_reasons(division):
    done, running = StageProgress("", "done"), StageProgress("", "map")
    stages = ((*[done] * count, running) for count in range(len(division.plan.stages)))
    return [division.find_reason(Progress(stages=reported)) for reported in stages]


@pytest.mark.parametrize(
    ("pipeline", "action", "expected"),
    [
        (ITEMS, COLLECT, [None]),
        (ITEMS, LOOP, [None]),
        (ITEMS, PERSIST, [STORED_PARTS]),
        (STATEFUL, COLLECT, [STATE]),
        (STATEFUL, save("csv"), [STATE]),
        (FILLING, PERSIST, [STATE]),
        (ITEMS, save("csv"), [None]),
        (ITEMS, save("csv.zst"), [None]),
        (ITEMS, save("csv.zst", is_private=False), [SAVED_FILES]),
        (ITEMS, save("csv.gz"), [SAVED_FILES]),
        (ITEMS, save("csv", is_url=True), [SAVED_FILES]),
        (ITEMS, save("csv", rows_per_file=5), [SAVED_FILES]),
        (ITEMS, save("parquet", single_file=True), [SAVED_FILES]),
        (ITEMS.sort(), save("csv"), [SAVED_FILES, SAVED_FILES, None]),
        (ITEMS.sort(), save("csv", single_file=True), [None, None, None]),
        (ITEMS.sort(), save("csv.gz", single_file=True), [None, None, None]),
    ],
)
def test_stages_that_can_leave_slots_idle_report_a_reason(pipeline, action, expected):
    assert list_reasons(decide(pipeline, action)) == expected
    assert list_reasons(decide(pipeline, action, divide_by_time=False)) == expected
    assert not any(list_reasons(decide(pipeline, action, divide_by_time=True)))


@pytest.mark.parametrize(
    ("pipeline", "action", "settings", "expected"),
    [
        (ITEMS, save("parquet"), {}, "split"),
        (ITEMS, PERSIST, {}, "split"),
        (ITEMS.sort(), save("parquet", single_file=True), {}, "all"),
        (ITEMS.sort(), save("parquet"), {}, "split"),
        (read([1]).sort(), save("parquet", single_file=True), {}, "split"),
        (ITEMS.sort(), PERSIST, {}, ""),
        (ITEMS, save("csv"), {}, ""),
        (ITEMS, save("csv", rows_per_file=5), {}, "split"),
        (ITEMS, save("csv", bytes_per_file=500), {}, ""),
        (ITEMS, save("parquet"), {"is_large": True}, ""),
        (ITEMS, save("parquet"), {"cache": True}, "split"),
        (ITEMS, save("parquet"), {"divide_by_time": True}, ""),
        (STATEFUL, save("parquet"), {}, ""),
        (ITEMS.filter(bool).map_batches(sorted), save("parquet"), {}, ""),
    ],
)
def test_parts_are_joined_only_if_that_lets_more_tasks_be_divided(
    pipeline, action, settings, expected
):
    assert decide(pipeline, action, **settings).joining == expected


@pytest.mark.parametrize("by_time", [False, True])
@pytest.mark.parametrize(
    ("pipeline", "expected"),
    [(COMBINED, COMBINER), (ITEMS.filter(bool).map_batches(sorted), BATCHES)],
)
def test_divide_by_time_is_ignored_where_division_is_unsafe(pipeline, expected, by_time):
    assert decide(pipeline, save("parquet"), divide_by_time=by_time).find_reason() == expected


@pytest.mark.parametrize(
    ("pipeline", "action", "settings", "expected"),
    [
        (ITEMS, COLLECT, {}, True),
        (ITEMS, COLLECT, {"uses_engine": True}, False),
        (STATEFUL, COLLECT, {}, False),
        (ITEMS, save("csv"), {}, False),
        (STATEFUL, save("csv"), {"divide_by_time": True}, True),
        (ITEMS, LOOP, {"divide_by_time": True}, False),
    ],
)
def test_job_starts_with_few_tasks_only_if_results_cannot_depend_on_tasks(
    pipeline, action, settings, expected
):
    assert decide(pipeline, action, **settings).begins_small is expected


def test_splits_are_hidden_only_if_no_step_or_option_depends_on_them():
    assert decide(ITEMS.sort(), COLLECT, uses_engine=True).hides_splits
    for options in {"cache": True}, {"seed": 0}:
        assert not decide(ITEMS, COLLECT, **options).hides_splits
    for pipeline in COMBINED, ITEMS.join(ITEMS, abs):
        assert not decide(pipeline, COLLECT).hides_splits


def test_parts_are_kept_only_for_results_that_later_jobs_can_read():
    actions = PERSIST, COLLECT, LOOP, save("csv")
    assert [decide(ITEMS, action).keeps_parts for action in actions] == [True, False, False, False]


def test_all_parts_are_joined_only_if_the_tasks_of_every_stage_can_then_be_divided():
    single = save("parquet", single_file=True)
    assert list_reasons(decide(ITEMS.sort(), single)) == [None, None, SAVED_FILES]
    assert decide(read([1]).sort(abs), single).joining == "all"
    for pipeline in ITEMS.join(ITEMS, abs), ITEMS.map(abs, retry=1).sort(), COMBINED.sort():
        assert decide(pipeline, single).joining == "split"


def test_input_is_large_if_its_seekable_files_together_reach_the_limit():
    half = FileInput(("a",), size_bytes=LARGE_INPUT_BYTES_MIN // 2)
    assert is_large_input([half, half])
    assert not is_large_input([half, FileInput(("b",), size_bytes=half.size_bytes - 1)])
    assert not is_large_input([half, FileInput(("b",), pipes=("b",), size_bytes=half.size_bytes)])


def test_explain_shows_reason_only_if_tasks_cannot_be_divided():
    with ServerInterface("inline", quiet=True) as server:
        items = server.read([1]).filter(bool)
        assert "divided" not in items.explain()
        assert BATCHES.cause in items.map_batches(sorted).explain()
