"""Whether a cached run gets the stable or the tuned plan."""

from planning import ACTION, make_runner, read

from map_reduce import Options
from map_reduce.client.pipeline.planning.compiler import compile_plan
from map_reduce.plan import plan


def add_up(count):
    total = 0
    for number in range(count):
        total += number
    return total


def is_stable(planned):
    purposes = (getattr(one, "purpose", "") for one in planned.plan.stages[0].operations)
    return "distinct" in purposes


def choose(function, persists=False, **options):
    planned = compile_plan(
        read([1, 2]).map(function).distinct()._step,
        ACTION,
        plan.StoreItems(),
        options=Options(**{"cache": True, **options}),
        runner=make_runner(),
        get_items=None,
        persists=persists,
    )
    return "stable" if is_stable(planned) else "tuned"


def test_cached_run_gets_the_stable_plan_only_if_work_can_be_expensive_or_skipped():
    assert choose(abs) == choose(print, cache=False) == "tuned"
    assert choose(add_up) == choose(open) == "stable"
    assert choose(abs, persists=True) == choose(abs, on_bad_record="skip") == "stable"
