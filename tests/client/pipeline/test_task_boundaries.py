"""A task is divided among idle slots only if its boundaries cannot affect the results."""

import time

import pytest
from planning import ACTION, read

from map_reduce import ServerInterface
from map_reduce.client.pipeline.planning.planner import plan_pipeline
from map_reduce.execution.batches import Batch
from map_reduce.execution.pipeline.pipeline_program import PipelineProgram
from map_reduce.execution.tracking.work_stealing import RecordWindow, RemainingRecords
from map_reduce.plan import plan
from map_reduce.plan.task_boundaries import shows_borders


@pytest.mark.parametrize(
    ("build", "expected"),
    [
        (lambda items: items.filter(bool).count_by(), False),
        (lambda items: items.map(abs).map_batches(sorted).filter(bool), False),
        (lambda items: items.filter(bool).map_batches(sorted), True),
        (lambda items: items.map_batches(sorted).map_batches(sorted), True),
        (lambda items: items.map(abs).rebalance().map_batches(sorted), True),
        (lambda items: items.map_batches(sorted, 2).concat(read([1]).map_batches(sorted, 3)), True),
        (lambda items: items.map_batches(sorted, concurrency=2), True),
    ],
)
def test_batch_steps_make_task_boundaries_visible(build, expected):
    planned = plan_pipeline(build(read([1, 2]))._step, ACTION, plan.StoreItems())
    assert shows_borders(planned.plan.stages) is expected


def add(key, values):
    return sum(values)


@pytest.mark.parametrize(
    ("run", "expected"),
    [
        (lambda rows, out: rows.collect(), {1}),
        (lambda rows, out: list(rows), {1}),
        (lambda rows, out: rows.count_by(len).reduce_by_key(add, combine=add).collect(), set()),
        (lambda rows, out: rows.map(lambda row, seen=[]: seen.append(row)).collect(), set()),
        (lambda rows, out: rows.persist().start().result(), {1}),
        (lambda rows, out: rows.start().result(), {1}),
        (lambda rows, out: rows.count_by("n").start().result(), {1}),
        (lambda rows, out: rows.group_by("n").start().result(), set()),
        (lambda rows, out: rows.save(out, format="csv"), {1}),
        (lambda rows, out: rows.save(out, format="csv.zst"), {1}),
        (lambda rows, out: rows.save(out, format="csv.gz"), {1}),
        (lambda rows, out: rows.save(out, format="csv", rows_per_file=5), {1}),
        (lambda rows, out: rows.sort("n").save(out, format="csv"), {3}),
        (lambda rows, out: rows.count_by("n").save(out, format="csv"), {1, 2}),
        (lambda rows, out: rows.sort("n").save(out, format="csv", single_file=True), {1, 2, 3}),
        (lambda rows, out: rows.sort("n").save(out, format="csv.gz", single_file=True), {1, 2, 3}),
    ],
)
def test_task_is_divisible_only_if_its_boundaries_are_invisible(
    run, expected, tmp_path, monkeypatch
):
    for_task = PipelineProgram.for_task
    shared = set()

    def note(program, task):
        functions = for_task(program, task)
        if not functions.shows_borders:
            shared.add(task.stage)
        return functions

    monkeypatch.setattr(PipelineProgram, "for_task", note)
    with ServerInterface("inline", quiet=True) as server:
        run(server.read([{"n": 1}]).map(dict), tmp_path / "out")
    assert shared == expected


@pytest.mark.parametrize(("size", "first"), [(1000, 6000), (100_000, None)])
def test_fast_records_are_handed_to_idle_slots_only_in_whole_batches(size, first):
    numbers = range(100_000)
    window = RecordWindow(patience_s=1.0)
    window.batch_records = size
    part = next(window.parts(iter([Batch(numbers, numbers, numbers, 0)])))
    window.enter(part, RemainingRecords(iter(numbers[5999:])))
    rest = window.release(time.monotonic() + 60, has_idle_slots=True)
    assert (rest and rest.first) == first
