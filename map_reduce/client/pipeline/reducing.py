"""Folds the items of a pipeline into one value. Each task folds its own part, like a combiner.

``reduce`` takes a function of two values, and ``reduce_by_key`` a function of a key and its values.
They are easy to confuse, so both are checked here.
"""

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
from map_reduce.execution.error_text import has_operand_parameter_names
from map_reduce.execution.pipeline import folding, plan
from map_reduce.util.bytecode import is_same_function
from map_reduce.util.user_warnings import warn

_SILENT_FOLDS: tuple[Callable[[Any, Any], Any], ...] = (
    lambda a, b: a,
    lambda a, b: b,
    lambda a, b: a * b,
    lambda a, b: b * a,
    lambda a, b: a or b,
    lambda a, b: a and b,
)
"""Two-value functions that raise no error if they are mistakenly called with a key and a list."""


def add_fold(last: steps.Step, function: Any, initial: tuple[Any, ...]) -> steps.Step:
    """Return a step that yields one pair with the folded value, or nothing for an empty input.

    Raises:
        FunctionError: the function does not take two values.
    """
    name = name_call("reduce", function)
    place = find_user_line()
    if hint := _find_fold_hint(function):
        raise FunctionError(
            f"{name} needs a function of two values, such as lambda a, b: a + b. {hint}"
        )
    pairs = steps.ItemStep(name, place, (last,), plan.MapItems(folding.with_one_key))
    whole, part = (partial(folding.fold, function, first) for first in (initial, ()))
    return steps.ReduceStep(name, place, (pairs,), whole, part, is_part=True)


def await_fold_result(handle: PipelineHandle[tuple[str, Any]], initial: tuple[Any, ...]) -> Any:
    """Wait for the job of :func:`add_fold`, and return its value."""
    if pairs := handle.result():
        return pairs[0][1]
    if handle._monitor.status(tally=True).tally.keys_skipped:
        raise JobError(
            "the function of reduce failed, and on_bad_record cannot skip part of its "
            f"result: {[*handle.bad_records()][-1].error}"
        )
    if not initial:
        raise InputError(
            "reduce got no items; pass the result for an empty input, as in reduce(f, initial=0)"
        )
    return copy.deepcopy(initial[0])


def reject_fold_function(function: Any) -> None:
    """Warn if a function for ``reduce_by_key`` appears to take two values, as in Spark.

    Raises:
        FunctionError: the function is certainly a function of two values.
    """
    hint = (
        "is called with a key and the list of its values, not with two values. Use one of "
        "map_reduce.reducers, or write lambda key, values: functools.reduce(function, values)"
    )
    name = name_call("reduce_by_key", function)
    if getattr(function, "__module__", "") == "_operator" and function.__name__ != "call":
        raise FunctionError(f"the function of {name} {hint}")
    if (
        inspect.isfunction(function)
        and has_operand_parameter_names(function.__code__)
        and any(is_same_function(function.__code__, fold.__code__) for fold in _SILENT_FOLDS)
    ):
        warn(
            f"the function of {name} {hint}. If the function is correct, name its arguments key "
            "and values to silence this warning"
        )


def _find_fold_hint(function: Any) -> str:
    """Return a hint if ``function`` is unsuitable for ``reduce``, or "" if it is suitable."""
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
    except (TypeError, ValueError):
        # Some functions that are implemented in C have no signature.
        return None
