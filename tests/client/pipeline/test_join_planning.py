"""The size estimates of a join's sides, and the stages that the planner builds from them."""

from itertools import product

from planning import ACTION, read

from map_reduce import reducers
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning import side_sizes
from map_reduce.client.pipeline.planning.join_planner import (
    NARROWED_BYTES_MIN,
    PACKED_SIDE_BYTES_MIN,
)
from map_reduce.client.pipeline.planning.planner import plan_pipeline
from map_reduce.plan import plan

MB = NARROWED_BYTES_MIN
HUGE = PACKED_SIDE_BYTES_MIN + 1


def sized(size_bytes):
    """Return a pipeline whose source claims to have this size."""
    pipeline = read([{"k": 1}])
    pipeline._step.sources[0].size_bytes = lambda: size_bytes
    return pipeline


def plan_stages(pipeline, *, counts=False, **settings):
    output = plan.CountItems() if counts else plan.StoreItems()
    return plan_pipeline(pipeline._step, ACTION, output, **settings).plan.stages


def find_first_side(pipeline, **settings):
    names = (stage.name for stage in plan_stages(pipeline, **settings))
    return "left" if "left side" in next(name for name in names if " side" in name) else "right"


def is_prefiltered(pipeline, **settings):
    operations = plan_stages(pipeline, **settings)[1].operations
    return any(isinstance(operation, plan.ProbeBroadcast) for operation in operations)


def test_size_estimate_follows_the_steps():
    data, other = sized(9000), sized(50)
    for pipeline, expected in [
        (data.map(str).sort(), 9000),
        (data.limit(2), 2 * side_sizes.ITEM_BYTES),
        (other.limit(2), 50),
        (data.count_by(), 900),
        (data.reduce_by_key(reducers.sum), 900),
        (data.filter(bool).filter(bool), 2250),
        (data.concat(other), 9050),
        (data.join(other, "k"), 9050),
        (data.join(other, "k", "semi"), 9000),
        (other.join(data, "k", "anti"), 50),
    ]:
        assert side_sizes.guess_bytes(pipeline._step, 0.5) == expected
    assert side_sizes.sum_input_bytes(data.limit(1).concat(other).concat(data)._step) == 9050


def test_items_are_known_to_be_picklable_unless_a_function_has_created_them():
    data = sized(1)
    for pipeline in data.filter(bool), data.select("k"), data.drop("k"), data.map(str).distinct():
        assert side_sizes.is_known_picklable(pipeline._step)
    for pipeline in data.map(str), data.flat_map(str), data.assign(a=str), data.map_values(str):
        assert not side_sizes.is_known_picklable(data.concat(pipeline).filter(bool)._step)


def test_order_is_observable_unless_all_consumers_ignore_it():
    data = sized(1)
    for pipeline, if_collected, if_counted in [
        (data, True, False),
        (data.map(str).concat(data).join(data, "k"), True, False),
        (data.limit(1), True, True),
        (data.sort(), True, True),
        (data.map_batches(list, 2), True, True),
        (data.count_by(), False, False),
        (data.reduce_by_key(reducers.sum), False, False),
        (data.reduce_by_key(reducers.first), True, True),
        (data.reduce_by_key(lambda key, values: 0), True, True),
        (data.aggregate("k", a=("k", reducers.max)), False, False),
        (data.aggregate("k", a=("k", reducers.max), b=("k", reducers.last)), True, True),
    ]:
        ordered = steps.topological_order(pipeline._step)
        found = [side_sizes.find_observable_orders(ordered, shows) for shows in (True, False)]
        assert [data._step in one for one in found] == [if_collected, if_counted]


def test_step_is_only_counted_if_no_consumer_inspects_its_items():
    data = sized(1)
    count = data.aggregate(n=reducers.count)
    for pipeline, counts_result, expected in [
        (data, True, True),
        (data, False, False),
        (count, False, True),
        (count.concat(data), True, False),
        (data.aggregate("k", n=reducers.count), True, False),
        (data.aggregate(n=("k", reducers.sum)), True, False),
    ]:
        ordered = steps.topological_order(pipeline._step)
        found = side_sizes.find_count_only_steps(ordered, counts_result=counts_result)
        assert (data._step in found) == expected


def test_join_first_stores_the_smaller_side_that_can_be_broadcast():
    small, large = sized(10), sized(20)
    filtered = large.filter(bool)
    for pipeline, settings, expected in [
        (small.join(large, "k"), {}, "left"),
        (large.join(small, "k"), {}, "right"),
        (small.join(sized(10), "k"), {}, "right"),
        (small.join(large, "k", broadcast=True), {}, "right"),
        (small.join(large, "k", "left"), {}, "right"),
        (large.join(small, "k", "right"), {}, "left"),
        (large.count_by().join(small, "k"), {}, "left"),
        (large.count_by().join(small, "k"), {"is_stable": True}, "right"),
        (filtered.join(small, "k"), {}, "right"),
        (filtered.join(small, "k"), {"counts": True}, "left"),
        (filtered.join(small, "k"), {"counts": True, "keeps_sides": True}, "right"),
        (filtered.map(dict).join(small, "k"), {"counts": True}, "right"),
    ]:
        assert find_first_side(pipeline, **settings) == expected, settings


def test_large_side_is_prefiltered_only_if_its_unmatched_rows_are_not_needed():
    small, large = sized(1), sized(MB + 1)
    expanded = sized(4 * MB).count_by().flat_map(list).map(dict)
    for how in "left", "semi", "anti":
        assert is_prefiltered(small.join(large, "k", how))
    assert is_prefiltered(large.join(small, "k", "right"))
    assert is_prefiltered(sized(MB).join(sized(2 * MB + 1), "k", "left"))
    for pipeline in [
        small.join(sized(MB), "k", "left"),
        sized(MB).join(sized(2 * MB), "k", "left"),
        small.join(large, "k", "left", merge=True),
        large.join(small, "k", "right", merge=True),
        small.join(large, "k", "left", broadcast=True),
        small.join(large, "k", "outer"),
        large.join(large, "k"),
    ]:
        assert not is_prefiltered(pipeline)
    assert not is_prefiltered(small.join(large, "k", "left"), is_stable=True)
    for other, key, how, counts, expected in [
        (large, "k", "semi", True, "right"),
        (large, "k", "semi", False, "left"),
        (large, "k", "left", True, "left"),
        (large, len, "semi", True, "left"),
        (sized(HUGE), "k", "semi", True, "left"),
    ]:
        assert find_first_side(expanded.join(other, key, how), counts=counts) == expected


def test_exactly_one_branch_of_a_join_runs_whichever_sides_fit_in_memory():
    hows = "inner", "left", "right", "outer", "semi", "anti"
    for how, sizes, is_stable in product(hows, [(1, 2 * MB), (2 * MB, 1)], [False, True]):
        left, right = map(sized, sizes)
        stages = plan_stages(left.join(right, "k", how).map(str), is_stable=is_stable)
        for too_large in [], [1], [2], [1, 2]:
            ran, not_broadcast = {0}, set()
            for number, stage in enumerate(stages, 1):
                inputs = [feed.input for feed in stage.feeds if feed.input.stage in ran]
                needed = [one for one in inputs if one.is_needed(not_broadcast)]
                if needed:
                    assert len(needed) == 1 + isinstance(stage.output, plan.JoinGroups)
                    ran.add(number)
                    not_broadcast |= {number} & {*too_large}
            can_switch = how == "inner" and not is_stable
            assert len(stages) in ran
            if how == "outer" or too_large in ([], [1, 2]) or can_switch:
                assert (3 in ran) == (how == "outer" or too_large == [1, 2])


def test_stored_side_is_packed_unless_it_is_likely_to_be_broadcast():
    for how, sizes, expected in [
        ("inner", (HUGE - 1, HUGE), [False, True]),
        ("inner", (HUGE, HUGE), [True, True]),
        ("outer", (1, 1), [True, True]),
        ("left", (HUGE - 1, 3 * HUGE), [False, False]),
        ("left", (HUGE, 3 * HUGE), [True, False]),
    ]:
        pipeline = sized(sizes[0]).join(sized(sizes[1]), "k", how)
        stages = plan_stages(pipeline)
        assert [stage.packs for stage in stages[:2]] == expected
        for feed in stages[-1].feeds:
            if feed.operations and isinstance(probe := feed.operations[0], plan.ProbeStored):
                assert probe.is_packed == stages[feed.input.stage - 1].packs
        assert not any(stage.packs for stage in plan_stages(pipeline, is_stable=True))


def test_sources_are_measured_only_if_the_plan_depends_on_their_sizes():
    for how, broadcast, is_stable, expected in [
        ("inner", False, False, True),
        ("inner", False, True, True),
        ("inner", True, False, False),
        ("inner", True, True, False),
        ("left", False, False, True),
        ("left", False, True, False),
        ("outer", False, False, False),
    ]:
        measured = []
        left = sized(1)
        left._step.sources[0].size_bytes = lambda measured=measured: measured.append(1) or 1
        plan_stages(left.join(sized(2), "k", how, broadcast=broadcast), is_stable=is_stable)
        assert bool(measured) == expected, (how, broadcast, is_stable)


def test_stable_plan_chooses_the_side_by_input_size_alone():
    small, large = sized(10), sized(20)
    for reduced in large, large.filter(bool), large.count_by():
        assert find_first_side(small.join(reduced, "k"), is_stable=True, counts=True) == "left"
        assert find_first_side(reduced.join(small, "k"), is_stable=True, counts=True) == "right"


def test_filter_changes_the_chosen_side_only_if_that_side_is_known_to_be_picklable():
    small, filtered = sized(10), sized(20).filter(bool)
    for first, second, expected in [
        (filtered, small.map(dict), "left"),
        (small.map(dict), filtered, "right"),
        (small, filtered.map(dict), "left"),
    ]:
        assert find_first_side(first.join(second, "k"), counts=True) == expected


def test_filter_shrinks_the_size_estimate_only_for_an_inner_join_in_any_order():
    side = sized(HUGE).filter(bool).map(dict)
    for how, counts, packs in ("inner", True, False), ("inner", False, True), ("left", True, True):
        stages = plan_stages(sized(2 * HUGE).join(side, "k", how), counts=counts)
        assert stages[0].packs == packs


def test_stable_plan_stores_the_results_of_functions_before_a_join_that_can_broadcast():
    for how, is_stable, added in ("inner", True, 1), ("outer", True, 0), ("inner", False, 0):
        plain, mapped = (
            plan_stages(side.join(sized(2), "k", how), is_stable=is_stable)
            for side in (sized(1), sized(1).map(dict))
        )
        assert len(mapped) - len(plain) == added


def test_only_the_right_side_of_a_required_broadcast_must_fit_in_memory():
    for how, merge, expected in [
        ("inner", False, [plan.BroadcastPairs, plan.StorePairs]),
        ("left", True, [plan.BroadcastRows, plan.StorePairs]),
    ]:
        stages = plan_stages(sized(1).join(sized(2), "k", how, merge=merge, broadcast=True))
        assert [type(stage.output) for stage in stages[:2]] == expected
