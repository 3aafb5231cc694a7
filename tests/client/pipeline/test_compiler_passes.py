"""Which passes the compiler applies to a pipeline, depending on the options and the action."""

import random
from itertools import product
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from planning import ACTION, make_runner, read

from map_reduce import Cache, Csv, Options
from map_reduce.client.cache import call_keys
from map_reduce.client.pipeline.planning.compiler import compile_plan
from map_reduce.errors import FunctionError
from map_reduce.plan import plan
from map_reduce.util.user_warnings import logged_warnings

ITEMS = read([1, 2])
STORE, COUNT = plan.StoreItems(), plan.CountItems()
VERSIONED = Cache(version="1")


def draw(item):
    return random.random()


@pytest.fixture
def table(tmp_path):
    (tmp_path / "a.csv").write_text("k,extra\n1,z\n")
    return read(Csv(tmp_path / "a.csv"))


def compile_pipeline(pipeline, output=STORE, *, entries=(), settings=(), **options):
    """Return the plan for a cache with ``entries``; see :func:`make_runner`."""
    return compile_plan(
        pipeline._step,
        ACTION,
        output,
        options=Options(**options),
        runner=make_runner(entries),
        get_items=None,
        **dict(settings),
    )


def has_operation(planned, kind):
    return any(isinstance(one, kind) for stage in planned.plan.stages for one in stage.operations)


def is_stable(planned):
    operations = planned.plan.stages[0].operations
    return any(getattr(one, "purpose", "") == "distinct" for one in operations)


def test_items_get_seed_paths_only_with_a_seed_or_a_sample():
    for seed, has_sample in product([None, 0, 1], [False, True]):
        source = ITEMS.sample(0.5) if has_sample else ITEMS
        planned = compile_pipeline(source.map(draw), seed=seed)
        assert has_operation(planned, plan.PlaceRecords) == (seed is not None or has_sample)
        assert has_operation(planned, plan.MapPlaced) == (seed is not None)


def test_seeded_results_of_a_shuffle_are_sorted_unless_they_are_only_counted():
    for seed, output in product([None, 0, 1], [STORE, COUNT]):
        stages = compile_pipeline(ITEMS.count_by(), output, seed=seed).plan.stages
        is_sorted = any(isinstance(stage.output, plan.SortGroups) for stage in stages)
        assert is_sorted == (seed is not None and output is STORE)


def test_cheap_seeded_pipeline_has_the_same_plan_with_and_without_the_cache():
    pipeline = ITEMS.map(abs).distinct()
    cached = compile_pipeline(pipeline, COUNT, seed=1, cache=True)
    assert cached.plan == compile_pipeline(pipeline, COUNT, seed=1).plan
    assert not has_operation(cached, plan.MapPlaced)
    stable = compile_pipeline(pipeline, COUNT, seed=1, cache=VERSIONED)
    assert has_operation(stable, plan.MapPlaced)


def test_version_selects_the_stable_plan():
    for version in 0, "1":
        assert is_stable(compile_pipeline(ITEMS.distinct(), cache=Cache(version=version)))
    assert len(compile_pipeline(ITEMS.map(abs), cache=True).plan.stages) == 1


def test_stored_rows_keep_unused_columns_only_if_the_plan_is_stable_or_can_report_them(table):
    def is_pruned(pipeline, **options):
        planned = compile_pipeline(pipeline, **options)
        [source], [feed] = planned.sources, planned.plan.stages[0].feeds
        return source.describe_columns(feed)[0] == "1 of 2 columns: k"

    def get_key(row):
        return row["k"]

    stored = table.sort("k")
    assert is_pruned(stored.map(get_key))
    assert is_pruned(stored.select("k"), cache=True)
    assert is_pruned(stored.select("k"), on_bad_record="skip")
    assert is_pruned(table.count_by("k"), cache=VERSIONED)
    assert not is_pruned(stored)
    assert not is_pruned(stored.select("k"), cache=VERSIONED)
    assert not is_pruned(stored.map(get_key), on_bad_record="skip")
    assert not is_pruned(stored.map(get_key, default=None))


def test_steps_are_fused_into_reduce_tasks_unless_they_are_cached_or_can_skip_items():
    def is_fused(**options):
        planned = compile_pipeline(ITEMS.count_by().map(len), **options)
        return any(stage.later for stage in planned.plan.stages)

    assert is_fused()
    assert not is_fused(cache=VERSIONED)
    assert not is_fused(on_bad_record="skip")


def test_input_columns_of_calls_are_listed_only_for_the_cache(table):
    pipeline = table.select("k").map(draw, retry=1)
    assert compile_pipeline(pipeline).call_columns == ()
    [(function, columns)] = compile_pipeline(pipeline, cache=VERSIONED).call_columns
    assert (function, [*columns]) == (draw, ["k"])


def test_limit_causes_a_warning_only_in_a_cached_earlier_job_that_runs():
    for case in product([True, False], repeat=4):
        cache, has_limit, is_earlier_job, runs = case
        output = plan.StoreItems(limit=1 if has_limit else None)
        settings = {"runs": runs, "is_earlier_job": is_earlier_job}
        with logged_warnings(raises=False) as log:
            compile_pipeline(ITEMS.map(draw), output, settings=settings, cache=cache)
        assert ("steps before a limit" in dict(log.as_tuple())) == all(case)


def test_variable_of_a_later_round_is_rejected_only_if_the_plan_runs():
    pipeline = ITEMS
    for amount in (1, 2):
        pipeline = pipeline.map(lambda item: item + amount)  # noqa: B023
    compile_pipeline(pipeline, settings={"runs": False})
    with pytest.raises(FunctionError, match="`amount` has changed"):
        compile_pipeline(pipeline, settings={"runs": True})


def test_batches_are_split_by_position_only_for_functions_with_results_of_version_0_3(monkeypatch):
    def describe_steps(pipeline, lookup):
        numbers = [number for number, stage in enumerate(pipeline.stages, 1) if stage.call]
        keys = zip(numbers, ["first", "unbatched", "last"], strict=True)
        return {number: SimpleNamespace(key=key) for number, key in keys}

    monkeypatch.setattr(call_keys, "describe_steps", describe_steps)
    monkeypatch.setattr(call_keys, "CacheLookup", lambda *_: None)
    pipeline = ITEMS.map_batches(draw, 2, retry=1).map(str).map(draw, retry=1)
    pipeline = pipeline.map_batches(draw, 3, retry=1)
    old, new = f"0-1-{'a' * 12}", f"0-1-{'a' * 16}"
    usual = compile_pipeline(pipeline, cache=True).plan.stages
    recut = [number for number, stage in enumerate(usual) if stage.rebatches]
    assert len(recut) == 2
    for entries, changed in [
        ({"first": [new], "unbatched": [old]}, []),
        ({"first": [new, old]}, recut[:1]),
        ({"last": [old]}, recut[1:]),
        ({"first": [old], "last": [old]}, recut),
    ]:
        expected = [*usual]
        for number in changed:
            feed = plan.Feed(usual[number].feeds[0].input)
            expected[number] = replace(usual[number], feeds=(feed,))
        planned = compile_pipeline(pipeline, entries=entries, cache=True)
        assert [*planned.plan.stages] == expected
