"""Idle slots share a task only if the functions of later steps get the same batches."""

import time

import pytest
from planning import ACTION, read

from map_reduce.client.pipeline.planner import plan_pipeline
from map_reduce.execution.batches import Batch
from map_reduce.execution.pipeline import plan
from map_reduce.execution.pipeline.task_borders import shows_borders
from map_reduce.execution.work_stealing import RecordWindow, RemainingRecords
from map_reduce.writers.file_limits import FileLimits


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
def test_steps_on_batches_can_notice_the_ends_of_tasks(build, expected):
    planned = plan_pipeline(build(read([1, 2]))._step, ACTION, plan.StoreItems())
    assert shows_borders(planned.plan.stages) is expected


@pytest.mark.parametrize("rows", [None, 100])
def test_files_with_a_limit_stay_full(rows):
    output = plan.WriteFiles("csv", limits=FileLimits(rows))
    assert shows_borders(plan_pipeline(read([1])._step, ACTION, output).plan.stages) is bool(rows)


@pytest.mark.parametrize(("size", "first"), [(1000, 6000), (100_000, None)])
def test_quick_records_are_shared_only_in_whole_batches(size, first):
    numbers = range(100_000)
    window = RecordWindow(patience_s=1.0)
    window.batch_records = size
    part = next(window.parts(iter([Batch(numbers, numbers, numbers, 0)])))
    window.enter(part, RemainingRecords(iter(numbers[5999:])))
    rest = window.give_back(time.monotonic() + 60, has_idle_slots=True)
    assert (rest and rest.first) == first
