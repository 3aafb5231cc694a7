"""Fusion, storage and shuffles in the plans that ``explain`` prints. No pipeline is run."""

import pytest

from map_reduce import Options, reducers
from map_reduce.errors import ConfigError, FunctionError


def test_showing_a_pipeline_does_not_run_it(read):
    items = iter("ab")
    pipeline = read(items).map(str.upper).count_by()
    assert repr(pipeline).split("\n")[2:] == ["  1.  map(upper)", "  2.  count_by()"]
    pipeline.explain()
    assert list(items) == ["a", "b"]


def test_neighbouring_steps_are_one_stage_without_a_shuffle(read):
    assert read([1]).map(str).filter(len).flat_map(list).explain().split("\n") == [
        "stage 1",
        "  read a list of 1",
        "    fused: map(str), filter(len), flat_map(list)",
        "  return the items",
    ]


def test_a_step_that_two_branches_use_is_planned_once(read):
    shared = read([1]).map(str)
    plan = shared.map(len).concat(shared).explain()
    assert plan.count("map(str)") == 1
    assert "shuffle" not in plan


def test_explain_shows_whether_combiner_is_used(read):
    assert "combined" in read({1: 1}).reduce_by_key(reducers.sum).explain()
    assert "combined" not in read({1: 1}).reduce_by_key(lambda _, values: values).explain()


def test_plan_says_that_built_in_sums_do_not_combine_arrays(read):
    pairs, note = read({1: 1}), "except sums of arrays"
    for reduce in (reducers.sum, reducers.mean, {"n": reducers.count, "mean": reducers.mean}):
        assert note in pairs.reduce_by_key(reduce).explain()
    assert note in pairs.aggregate(0, total=(1, reducers.sum)).explain()
    assert note not in pairs.reduce_by_key(reducers.max).explain()
    assert note not in pairs.reduce_by_key(reducers.sum, lambda _, values: sum(values)).explain()


def test_smaller_join_side_is_broadcast(read):
    small, large = read([1]), read([1, 2])
    for joined in (small.join(large, on=abs), large.join(small, on=abs)):
        _, source, output, *_ = joined.explain().split("\n")
        assert source == "  read a list of 1"
        assert "broadcast if it fits" in output
    assert "broadcast" not in small.join(large, on=abs, how="outer").explain()


def test_pipeline_with_too_many_stages_is_rejected(read):
    pipeline = read([1])
    for _ in range(300):
        pipeline = pipeline.distinct()
    with pytest.raises(ConfigError, match=r"more than 250 stages.*server\.read\(part\.start"):
        pipeline.explain()


def test_invalid_arguments_are_rejected_when_step_is_defined(read):
    async def fetch(item):
        return item

    items = read([1], options=Options(priority=2))
    for write, kind, message in [
        (lambda: items.map("name"), FunctionError, "map needs a function"),
        (lambda: items.group_by(fetch), FunctionError, "async"),
        (lambda: items.sort(1.5), FunctionError, "name of a column"),
        (lambda: items.map_batches(list, size=0), ConfigError, "at least 1"),
        (lambda: items.sample(10), ConfigError, "between 0 and 1"),
        (lambda: items.take(-1), ConfigError, "at least 0"),
        (lambda: items.concat(read([], options=Options(priority=3))), ConfigError, "priority"),
    ]:
        with pytest.raises(kind, match=message):
            write()
