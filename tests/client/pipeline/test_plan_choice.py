"""Whether a cached run gets the stable or the tuned plan, given what the cache has of each."""

from types import SimpleNamespace

from planning import ACTION, read

from map_reduce import Options
from map_reduce.client.pipeline.planning.compiler import compile_plan
from map_reduce.execution.pipeline import plan

NOTHING = 0, 0, 0


def add_up(count):
    total = 0
    for number in range(count):
        total += number
    return total


def is_stable(planned):
    purposes = (getattr(one, "purpose", "") for one in planned.plan.stages[0].operations)
    return "distinct" in purposes


def choose(function, stable=NOTHING, tuned=NOTHING, persists=False, **options):
    """Return the chosen plan. Each reuse is that of the function, another step, and the stages."""
    mapped = read([1, 2]).map(function)
    label = f"step 1, {mapped._step.name} at {mapped._step.place}"

    def open_cache(planned, options):
        own, other, stages = stable if is_stable(planned) else tuned
        return SimpleNamespace(measure_reuse=lambda slots: ({label: own, "other": other}, stages))

    planned = compile_plan(
        mapped.distinct()._step,
        ACTION,
        plan.StoreItems(),
        options=Options(**{"cache": True, **options}),
        runner=SimpleNamespace(
            open_cache=open_cache, session=SimpleNamespace(capacity=lambda: (2, 1))
        ),
        get_items=None,
        persists=persists,
    )
    return "stable" if is_stable(planned) else "tuned"


def test_empty_cache_gets_the_stable_plan_only_if_work_can_be_expensive_or_skipped():
    assert choose(abs) == choose(print, cache=False) == "tuned"
    assert choose(add_up) == choose(open) == "stable"
    assert choose(abs, persists=True) == choose(abs, on_bad_record="skip") == "stable"


def test_run_switches_to_the_other_plan_only_if_that_reuses_more_work():
    cases = [
        (choose(abs, stable=(0, 0, 1)), "stable"),
        (choose(abs, stable=(1, 0, 1), tuned=(1, 0, 1)), "tuned"),
        (choose(abs, stable=(1, 0, 1), tuned=(1, 1, 0)), "tuned"),
        (choose(abs, tuned=(0, 1, 0), persists=True), "tuned"),
        (choose(abs, tuned=(1, 1, 1), on_bad_record="skip"), "stable"),
        (choose(add_up, tuned=(0, 1, 1)), "stable"),
        (choose(add_up, tuned=(0, 1, 1), persists=True), "tuned"),
        (choose(add_up, stable=(0.5, 1, 1), tuned=(1, 0, 0)), "tuned"),
        (choose(add_up, stable=(1, 0, 1), tuned=(1, 0, 0)), "stable"),
        (choose(open, tuned=(1, 1, 1)), "stable"),
    ]
    assert [chosen for chosen, _ in cases] == [expected for _, expected in cases]
