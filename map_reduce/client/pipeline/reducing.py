"""Folds the items of a pipeline into one value. Tasks fold their parts, as combiners."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from map_reduce import reducers
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.arguments import check_function, find_user_line, name_call
from map_reduce.client.pipeline.handle import PipelineHandle
from map_reduce.errors import FunctionError, InputError, JobError
from map_reduce.execution.pipeline import folding, plan


def add_fold(last: steps.Step, function: Any, initial: tuple[Any, ...]) -> steps.Step:
    """Return a step that gives one pair with the folded items, or none if there are no items.

    Raises:
        FunctionError: the function does not take two values.
    """
    name, place = name_call("reduce", function), find_user_line()
    if advice := _advise(function):
        raise FunctionError(
            f"{name} needs a function of two values, such as lambda a, b: a + b. {advice}"
        )
    pairs = steps.ItemStep(name, place, (last,), plan.MapItems(folding.with_one_key))
    whole, part = (partial(folding.fold, function, first) for first in (initial, ()))
    return steps.ReduceStep(name, place, (pairs,), whole, part, is_part=True)


def get_folded(handle: PipelineHandle[tuple[str, Any]], initial: tuple[Any, ...]) -> Any:
    """Wait for the job of :func:`add_fold`, and return its value."""
    if pairs := handle.result():
        return pairs[0][1]
    if handle._monitor.status(tally=True).tally.keys_skipped:
        raise JobError(
            "the function of reduce has failed, and on_bad_record cannot leave out a part of its "
            f"result: {[*handle.bad_records()][-1].error}"
        )
    if not initial:
        raise InputError(
            "reduce got no items; give it the result for this case, as in reduce(f, initial=0)"
        )
    return copy.deepcopy(initial[0])


def _advise(function: Any) -> str:
    """Return what to write instead of a function that cannot fold; "" if it can."""
    if function is sum:
        function = reducers.sum
    if isinstance(function, reducers.Reducer | Mapping):
        reducer = function if isinstance(function, reducers.Reducer) else reducers.sum
        return (
            f"For a total, write aggregate(total=(lambda item: item, {reducer!r})); for (key, "
            f"value) pairs, reduce_by_key({reducer!r})"
        )
    signature = _find_signature(check_function("reduce", function))
    if signature is None:
        return ""
    try:
        names = [*signature.bind(None, None).arguments]
    except TypeError:
        return f"This one takes {signature}"
    if names[0] == "key" or names[1:] == ["values"]:
        return "A function of a key and its values belongs in reduce_by_key(function)"
    return ""


def _find_signature(function: Callable[..., Any]) -> inspect.Signature | None:
    try:
        return inspect.signature(function, follow_wrapped=False)
    except (TypeError, ValueError):  # some compiled functions have none
        return None
