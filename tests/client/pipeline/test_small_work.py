"""Small pipelines start with few tasks, but still process slow keys concurrently."""

import pytest
from planning import ACTION, read
from waiting import eventually

from map_reduce import Options, ServerInterface, reducers
from map_reduce.client.inputs.items.chunking import item_chunks
from map_reduce.client.inputs.kinds import ItemInput
from map_reduce.client.pipeline.planning.planner import plan_pipeline
from map_reduce.client.pipeline.planning.small_start import (
    can_start_with_few_tasks,
    with_few_initial_tasks,
)
from map_reduce.plan.plan import StoreItems
from map_reduce.workers.per_worker import PerWorker, per_worker


def add(key, values):
    return sum(values)


@pytest.mark.parametrize(
    ("build", "options", "expected"),
    [
        (lambda pairs: pairs.reduce_by_key(reducers.sum).sort(), {}, True),
        (lambda pairs: pairs.reduce_by_key(add), {}, True),
        (lambda pairs: pairs.group_by(0).map(len), {"on_bad_record": "skip"}, True),
        (lambda pairs: pairs.reduce_by_key(add, add), {}, False),
        (lambda pairs: pairs.group_by(0).map_batches(list), {}, False),
        (lambda pairs: pairs.map(len), {"cache": True}, False),
        (lambda pairs: pairs.map(len), {"seed": 0}, False),
    ],
)
def test_job_starts_with_few_tasks_if_task_count_cannot_affect_results(build, options, expected):
    planned = plan_pipeline(build(read([(1, 0.1)]))._step, ACTION, StoreItems())
    assert can_start_with_few_tasks(planned.plan, Options(**options)) is expected


def count_chunks(slots):
    return len(
        [*item_chunks(with_few_initial_tasks(ItemInput(range(20_000), False, 20_000)), slots)]
    )


def test_short_list_gets_few_chunks_unless_per_worker_is_used(monkeypatch):
    monkeypatch.setattr(PerWorker, "is_used", False)
    assert count_chunks(4) == count_chunks(640) == 3
    per_worker(list)
    assert count_chunks(64) == 64


@pytest.mark.long
def test_slow_groups_are_processed_concurrently_and_once_each(tmp_path):
    def meet(group):
        (tmp_path / str(group[0])).touch(exist_ok=False)
        eventually(lambda: len([*tmp_path.iterdir()]) >= 4)
        return group

    with ServerInterface("embedded", slots=4, quiet=True) as server:
        groups = server.read(range(80)).group_by(lambda number: number % 8)
        assert groups.map(meet).collect() == groups.collect()
