"""Where a seed or a sample adds seed paths, seeders and sorts to a pipeline that is never run."""

import random
from types import SimpleNamespace

from msgspec.structs import replace
from planning import read

from map_reduce import Csv, Options, reducers
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.seed_analysis import SeedAnalysis
from map_reduce.client.pipeline.planning.seed_paths import (
    STEPS_BEFORE_SEED_PATHS_MAX,
    add_seed_paths,
    create_first_seeder,
)
from map_reduce.execution.pipeline import placed_items
from map_reduce.execution.seeding.placed import without_place
from map_reduce.plan import plan

ITEMS = read([1, 2])
OTHER = read([3])
COUNTS = ITEMS.count_by()


def draw(item):
    return random.random()


def rewrite(pipeline, *, shows_order=False, seed=1, **options):
    last = add_seed_paths(pipeline._step, Options(seed=seed, **options), shows_order=shows_order)
    return steps.topological_order(last)


def list_sorts(ordered):
    return [step for step in ordered if isinstance(step, steps.SortStep)]


def list_seeders(ordered):
    found = (getattr(step.item_operation, "seeder", None) for step in ordered)
    return [*filter(None, found)]


def find_marks(step, found):
    """Return the marks that each branch of a step's items has received from ``concat``."""
    if step not in found:
        own = (step.function,) if isinstance(step.function, placed_items.MarkPlace) else ()
        earlier = [marks for one in step.inputs for marks in find_marks(one, found)] or [()]
        found[step] = [marks + own for marks in earlier]
    return found[step]


def has_seed_paths(step):
    """Return whether a step's items carry seed paths, and check that its inputs suit it."""
    inputs = [*map(has_seed_paths, step.inputs)]
    operation = step.item_operation
    if isinstance(operation, plan.PlaceRecords) or step.function is placed_items.place_by_key:
        assert inputs == [False]
        return True
    if step.function is without_place:
        assert inputs == [True]
        return False
    if isinstance(step, steps.JoinStep):
        assert inputs == [isinstance(key, placed_items.PlacedKey) for key in step.keys]
    elif isinstance(step, steps.ConcatStep):
        assert inputs[0] == inputs[1]
    elif isinstance(step, steps.CountStep | steps.GroupStep | steps.DistinctStep):
        assert inputs == [isinstance(step.key, placed_items.PlacedKey)]
        return inputs[0] and isinstance(step, steps.DistinctStep)
    elif step.name == steps.HELPER or isinstance(step, steps.SampleStep):
        assert inputs == [True]
    elif operation is not None:
        assert inputs == [hasattr(operation, "seeder")]
    return any(inputs)


def test_each_step_of_a_random_pipeline_gets_seed_paths_exactly_if_it_expects_them():
    extensions = [
        lambda data: data.map(draw),
        lambda data: data.map(abs),
        lambda data: data.filter(bool),
        lambda data: data.flat_map(draw, retry=1),
        lambda data: data.sample(0.5),
        lambda data: data.count_by(),
        lambda data: data.group_by(draw),
        lambda data: data.distinct(),
        lambda data: data.limit(3),
        lambda data: data.concat(COUNTS),
        lambda data: data.concat(data),
        lambda data: data.join(OTHER, 0),
        lambda data: data.join(OTHER, draw, "semi"),
        lambda data: data.join(OTHER, 0, "anti"),
    ]
    rng = random.Random(0)
    for _ in range(100):
        pipeline = ITEMS
        for extend in rng.choices(extensions, k=3):
            pipeline = extend(pipeline)
        settings = {"seed": rng.choice([None, 0]), "shows_order": rng.random() < 0.5}
        ordered = rewrite(pipeline, cache=rng.random() < 0.3, **settings)
        assert not has_seed_paths(ordered[-1])
        names = [seeder.step for seeder in list_seeders(ordered)]
        assert len(names) == len({*names})
        for step in ordered:
            if step.function is draw:
                assert bool(getattr(step.operation, "seeder", None)) == (settings["seed"] == 0)


def test_shuffled_items_are_sorted_once_and_only_if_their_order_matters():
    total = COUNTS.aggregate(n=reducers.count)
    cases = [
        (ITEMS.map(draw).limit(1), {"shows_order": True}, 0),
        (COUNTS.map(draw), {}, 0),
        (COUNTS.map(draw), {"shows_order": True}, 1),
        (COUNTS.sample(0.5), {"shows_order": True, "seed": None}, 0),
        (COUNTS.limit(1).limit(1), {"shows_order": True}, 1),
        (COUNTS.limit(1).map(len).sample(0.5), {"seed": None}, 1),
        (COUNTS.sample(0.5).limit(1), {"seed": None}, 0),
        (COUNTS.distinct(), {}, 1),
        (COUNTS.group_by(0), {}, 1),
        (COUNTS.group_by(0).sample(0.5), {"seed": None}, 0),
        (COUNTS.count_by().join(COUNTS, 0), {"shows_order": True}, 1),
        (COUNTS.reduce_by_key(reducers.first), {}, 1),
        (total, {}, 0),
        (total, {"cache": True}, 1),
        (ITEMS.concat(COUNTS).limit(1), {}, 1),
        (ITEMS.map_batches(draw, 2), {}, 1),
        (ITEMS.map_batches(draw, 2, per_item=True, dedupe=True), {}, 0),
    ]
    counts = [len(list_sorts(rewrite(pipeline, **settings))) for pipeline, settings, _ in cases]
    assert counts == [expected for _, _, expected in cases]


def test_copies_from_concat_get_different_seed_paths():
    twice = ITEMS.concat(ITEMS)
    for pipeline in twice.concat(twice), ITEMS.concat(twice), twice.concat(ITEMS).concat(twice):
        marks = find_marks(rewrite(pipeline.map(draw))[-1], {})
        assert len({*map(repr, marks)}) == len(marks) > 2


def test_seeder_depends_only_on_the_seed_and_the_earlier_steps():
    first = ITEMS.map(draw)
    [seeder] = list_seeders(rewrite(first))
    assert seeder.step == create_first_seeder(1, first._step.name).step
    assert list_seeders(rewrite(OTHER.map(draw).map(draw).count_by()))[0] == seeder
    assert list_seeders(rewrite(ITEMS.filter(bool).map(draw))) != [seeder]
    assert list_seeders(rewrite(first, seed=2)) != [seeder]
    assert len({*map(repr, list_seeders(rewrite(first.concat(ITEMS.map(draw)))))}) == 2
    assert list_seeders(rewrite(ITEMS.map(abs))) == []
    assert len(list_seeders(rewrite(ITEMS.map(abs), cache=True))) == 1
    [join] = [step for step in rewrite(ITEMS.join(ITEMS, draw)) if step.join_kind]
    assert join.keys[0].seeder != join.keys[1].seeder


def test_sample_follows_the_runs_seed_unless_it_has_its_own():
    def find_seeds(sample):
        ordered = (step for seed in (1, 2) for step in rewrite(sample, seed=seed))
        return {step.operation.seed for step in ordered if isinstance(step, steps.SampleStep)}

    assert len(find_seeds(ITEMS.sample(0.5))) == 2
    assert len(find_seeds(ITEMS.sample(0.5, seed=7))) == 1


def test_only_a_few_unshared_deterministic_steps_run_before_seed_paths_are_assigned():
    def count_earlier_steps(pipeline, **options):
        operations = [type(step.item_operation) for step in rewrite(pipeline.map(draw), **options)]
        return operations.index(plan.PlaceRecords) - 1

    short = long = ITEMS.map(abs).filter(bool)
    for _ in range(STEPS_BEFORE_SEED_PATHS_MAX):
        long = long.map(abs)
    assert count_earlier_steps(short) == 2
    assert count_earlier_steps(short, cache=True) == 0
    assert count_earlier_steps(short.flat_map(range)) == 2
    assert count_earlier_steps(short.map(abs).concat(short)) == 2
    assert count_earlier_steps(long) == STEPS_BEFORE_SEED_PATHS_MAX - 1


def test_seeded_batch_is_retried_in_a_later_stage_only_if_bad_records_are_skipped():
    for rule, expected in ("fail", []), ("skip", [False, True]):
        ordered = rewrite(ITEMS.map_batches(draw, 3), on_bad_record=rule)
        operations = [step.item_operation for step in ordered]
        assert plan.NumberBatches(3) in operations
        assert [one.is_retry for one in operations if type(one) is plan.TryBatches] == expected


def test_aggregate_ignores_order_only_if_its_keys_and_sums_are_exact(tmp_path):
    (tmp_path / "a.csv").write_text("k,x\na,1\n")
    rows = read(Csv(tmp_path / "a.csv", types={"x": float}))
    total = "x", reducers.sum
    cases = [
        (rows.aggregate("k", a=total, b=reducers.count), True),
        (rows.aggregate("k", a=total, b=("x", reducers.min)), False),
        (rows.aggregate(["k", "x"], a=total), False),
        (rows.join(rows, "k", "left", merge=True).aggregate("k", a=total), True),
        (rows.join(rows, "k", "right", merge=True).aggregate("k", a=total), False),
        (rows.join(rows, "k", "outer", merge=True).aggregate("k", a=total), False),
        (rows.filter(draw).aggregate("k", a=total), False),
        (rows.filter(bool, retry=1).aggregate("k", a=total), False),
        (rows.map_batches(list).aggregate(a=reducers.count), False),
        (COUNTS.reduce_by_key(reducers.sum), False),
    ]
    for number, (pipeline, expected) in enumerate(cases):
        ordered = steps.topological_order(pipeline._step)
        [reduction] = [step for step in ordered if isinstance(step, steps.ReduceStep)]
        assert SeedAnalysis(ordered).ignores_order(reduction) == expected, number


def list_operations(pipeline, **settings):
    return [step.item_operation for step in rewrite(pipeline, **settings)]


def test_seed_of_zero_is_treated_like_any_other_seed():
    for pipeline in [
        COUNTS.group_by(0),
        COUNTS.distinct(),
        COUNTS.aggregate(n=reducers.count),
        COUNTS.map(draw),
        COUNTS.sample(0.5),
        ITEMS.map_batches(draw, 2),
    ]:
        for shows_order in False, True:
            zero, one = (
                [(type(step), type(step.item_operation)) for step in ordered]
                for ordered in (rewrite(pipeline, seed=n, shows_order=shows_order) for n in (0, 1))
            )
            assert zero == one


def test_filtering_join_needs_seed_paths_on_the_right_only_if_it_is_seeded_or_cached():
    for how, key, cache, expected in [
        ("semi", 0, False, [True, False]),
        ("anti", 0, False, [True, False]),
        ("semi", 0, True, [True, True]),
        ("semi", draw, False, [True, True]),
        ("left", 0, False, [True, True]),
    ]:
        ordered = rewrite(ITEMS.join(OTHER, key, how).map(draw), cache=cache)
        [join] = [step for step in ordered if step.join_kind]
        assert [isinstance(key, placed_items.PlacedKey) for key in join.keys] == expected
        assert all(getattr(key, "is_for_join", True) for key in join.keys)
        assert (placed_items.place_pair in [step.function for step in ordered]) == (how == "left")


def test_unordered_source_gets_seed_paths_by_key_and_is_sorted_only_if_order_matters():
    source = SimpleNamespace(is_unordered=True, is_table=False)
    for sources in (source,), (*ITEMS._step.sources, source):
        unordered = steps.ReadStep("read", "job.py:1", (), sources)
        last = replace(ITEMS.map(draw)._step, inputs=(unordered,))
        for shows_order in False, True:
            rewritten = add_seed_paths(last, Options(seed=1, cache=True), shows_order=shows_order)
            ordered = steps.topological_order(rewritten)
            placers = [step for step in ordered if type(step.item_operation) is plan.PlaceRecords]
            by_key = [step for step in placers if step.operation.places.by_key]
            assert [step.inputs[0].sources for step in by_key] == [(source,)]
            assert len(placers) == len({*map(repr, find_marks(rewritten, {}))}) == len(sources)
            sorts = list_sorts(ordered)
            assert [step.inputs[0] for step in sorts] == (by_key if shows_order else [])
            assert not any(step.reverse for step in sorts)


def test_unseeded_batches_get_seed_paths_by_position_only_if_a_sample_follows():
    batches = ITEMS.map_batches(list, 2)
    assert plan.PlaceByPosition() in list_operations(batches.sample(0.5), seed=None)
    assert plan.PlaceByPosition() not in list_operations(
        ITEMS.sample(0.5).map_batches(list, 2), seed=None
    )


def test_seeded_batches_with_retries_are_passed_to_the_function_as_single_items():
    ordered = rewrite(ITEMS.map_batches(draw, 3, retry=1))
    operations = [step.item_operation for step in ordered]
    [call] = [one for one in operations if isinstance(one, plan.CallPlaced)]
    assert (call.method, call.batch_size, call.seeder.seed) == ("flat_map", 0, 1)
    assert plan.NumberBatches(3) in operations
    assert [step.reverse for step in list_sorts(ordered)] == [False]
