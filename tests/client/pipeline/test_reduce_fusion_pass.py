"""Which steps ``fuse_into_reduce_tasks`` moves into reduce tasks. Nothing runs here: see
``test_reduce_fusion.py``."""

import pytest
from planning import ACTION, read

from map_reduce import Options, reducers
from map_reduce.client.pipeline.planning.planner import plan_pipeline
from map_reduce.client.pipeline.planning.reduce_fusion import ITEMS_MIN, fuse_into_reduce_tasks
from map_reduce.plan import plan

COLLECT = plan.StoreItems()


def find_later_steps(pipeline, output=COLLECT):
    """Return the steps that were fused into reduce tasks, or None. At most one stage has any."""
    stages = fuse_into_reduce_tasks(plan_pipeline(pipeline._step, ACTION, output).plan).stages
    [later] = [stage.later for stage in stages if stage.later is not None] or [None]
    return later


def moved(pipeline, output=COLLECT):
    """Return the user's functions that run in reduce tasks."""
    later = find_later_steps(pipeline, output)
    operations = () if later is None else later.operations
    kinds = plan.MapItems, plan.FilterItems, plan.FlatMapItems
    return [operation.function for operation in operations if isinstance(operation, kinds)]


@pytest.fixture
def distinct():
    return read([1, 2]).distinct()


@pytest.mark.parametrize("shuffle", ["distinct", "sort", "count_by"])
def test_steps_after_shuffle_are_fused_in_order(shuffle):
    pipeline = getattr(read([1]).map(abs), shuffle)().map(str).filter(len).flat_map(list)
    assert moved(pipeline) == [str, len, list]
    assert find_later_steps(pipeline).items_min == ITEMS_MIN


def test_nothing_is_fused_without_shuffle_or_function(distinct):
    assert find_later_steps(read([1]).rebalance().map(str)) is None
    assert find_later_steps(distinct.count_by()) is None


def test_nothing_is_fused_if_stage_is_read_twice(distinct):
    assert moved(distinct.concat(distinct).map(str)) == []


def test_nothing_is_fused_if_branches_start_with_different_steps(distinct):
    assert moved(distinct.map(str).sort().concat(distinct.map(abs))) == []


def test_step_before_join_is_fused(distinct):
    assert moved(distinct.filter(abs).join(read([1]), on=hash)) == [abs]


def test_nothing_is_fused_before_map_batches(distinct):
    assert moved(distinct.map(str).map_batches(list).map(len)) == []


def test_flat_map_is_not_fused_into_descending_sort():
    descending = read([1]).sort(reverse=True)
    assert moved(descending.map(str)) == [str]
    assert moved(descending.flat_map(range)) == []


def test_steps_are_not_fused_if_next_stage_would_discard_most_output(distinct):
    assert moved(distinct.map(str), plan.StoreItems(limit=3)) == []
    assert moved(distinct.map(str).count_by()) == [str]
    assert moved(distinct.flat_map(range).count_by()) == []
    assert moved(distinct.map(tuple).reduce_by_key(reducers.count)) == []


def test_items_are_replaced_by_placeholders_only_if_they_are_counted(distinct):
    assert find_later_steps(distinct.map(str), plan.CountItems()).is_counted
    assert not find_later_steps(distinct.map(str)).is_counted


def test_combiner_is_fused_only_for_builtin_reducers(distinct):
    def combiner(items, reduce):
        return find_later_steps(items.map(tuple).reduce_by_key(reduce)).combiner

    assert combiner(distinct, reducers.sum) is reducers.sum
    assert combiner(distinct, lambda key, values: sum(values)) is None
    assert combiner(read([1]).sort(reverse=True), reducers.sum) is None


@pytest.mark.parametrize(("on_bad_record", "is_moved"), [("fail", True), ("skip", False)])
def test_nothing_is_fused_if_bad_records_are_skipped(distinct, on_bad_record, is_moved):
    pipeline = read(distinct.map(str), Options(on_bad_record=on_bad_record))
    stages = pipeline._plan(ACTION, COLLECT, runs=False).plan.stages
    assert (stages[0].later is not None) == is_moved
