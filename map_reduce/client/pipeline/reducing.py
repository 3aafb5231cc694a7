"""Builds the steps of ``reduce`` and ``fold_by_key`` (``execution/pipeline/folding.py``).

``reduce`` and ``fold_by_key`` take a function of two values, and ``reduce_by_key`` a function of a
key and its values. They are easy to confuse, so all three are checked here.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from msgspec.structs import replace

from map_reduce import reducers
from map_reduce.analysis import bytecode
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.arguments import check_function, find_user_line, name_call
from map_reduce.client.pipeline.handle import PipelineHandle
from map_reduce.errors import ConfigError, FunctionError, InputError, JobError, shown
from map_reduce.execution.diagnostics.error_text import has_operand_parameter_names
from map_reduce.execution.pipeline import folding
from map_reduce.execution.pipeline.associativity import FoldIfAssociative, find_operation
from map_reduce.execution.pipeline.value_copies import copy_value
from map_reduce.plan import plan

_NUMPY_FUNCTION_TYPES = ("ufunc", "_ArrayFunctionDispatcher")


def add_fold(
    last: steps.Step, function: Any, initial: tuple[Any, ...], associative: bool | None
) -> steps.Step:
    """Return a step that yields one pair with the folded value, or nothing for an empty input.

    Raises:
        FunctionError: the function does not take two values.
    """
    name = name_call("reduce", function)
    place = find_user_line()
    fold = folding.FoldValues(function, initial, has_keys=False, associative=associative)
    combine = choose_combiner("reduce", fold)
    pairs = steps.ItemStep(name, place, (last,), plan.MapItems(folding.with_one_key))
    return steps.ReduceStep(name, place, (pairs,), fold, combine, is_part=True)


def choose_combiner(method: str, fold: folding.FoldValues) -> Any:
    """Check a fold's arguments, and return its combiner, or None if it must be sequential."""
    _check_fold_function(method, fold.function)
    if fold.associative is None:
        operation = find_operation(fold.function)
        return operation and FoldIfAssociative(fold.function, operation, fold.initial)
    if type(fold.associative) is not bool:
        raise ConfigError(
            f"associative of {method} must be True or False, got {shown(fold.associative)}"
        )
    return replace(fold, initial=()) if fold.associative else None


def await_fold_result(handle: PipelineHandle[tuple[str, Any]], initial: tuple[Any, ...]) -> Any:
    """Wait for the job of :func:`add_fold`, and return its value."""
    if pairs := handle.result():
        return pairs[0][1]
    if handle._monitor.status(tally=True).tally.keys_skipped:
        raise JobError(
            "the function of reduce failed, and on_bad_record cannot blame a single item: "
            f"{[*handle.bad_records()][-1].error}"
        )
    if not initial:
        raise InputError(
            "reduce got no items; pass the result for an empty input, as in reduce(f, initial=0)"
        )
    return copy_value(initial[0])


def _check_fold_function(method: str, function: Any) -> None:
    """Raise FunctionError unless ``function`` takes two values."""
    if hint := _find_fold_hint(method, function):
        raise FunctionError(
            f"{name_call(method, function)} needs a function of two values, such as "
            f"lambda a, b: a + b. {hint}"
        )


def reject_fold_function(function: Any) -> None:
    """Raise FunctionError if ``reduce_by_key`` is given a function of two values, as in Spark."""
    is_operator = getattr(function, "__module__", "") == "_operator" and function.__name__ != "call"
    if is_operator or _appears_to_take_two_values(function):
        raise FunctionError(
            f"the function of {name_call('reduce_by_key', function)} is called with a key and the "
            "list of its values, not with two values. Use one of map_reduce.reducers, or write "
            "lambda key, values: functools.reduce(function, values), or simply "
            "fold_by_key(function). If the function is correct, name its arguments key and values"
        )


def _appears_to_take_two_values(function: Any) -> bool:
    """Guess whether a function combines two values, without calling it."""
    if type(function) is partial and not function.args:
        function = function.func
    if function is max or function is min or type(function).__name__ in _NUMPY_FUNCTION_TYPES:
        return True
    if not inspect.isfunction(function) or not has_operand_parameter_names(function.__code__):
        return False
    # A correct reducer can have such names too, but it ignores its key, or processes its values
    # differently from its key: lambda a, b: (a, sum(b)).
    code = function.__code__
    first, second = code.co_varnames[:2]
    if not bytecode.uses_argument(code, first):
        return bytecode.is_same_function(code, (lambda a, b: b).__code__)
    consumers = bytecode.find_consumers(code, second) - bytecode.find_consumers(code, first)
    return consumers <= {"str"} and "reduce" not in code.co_names


def _find_fold_hint(method: str, function: Any) -> str:
    """Return a hint if ``function`` is unsuitable for a fold, or "" if it is suitable."""
    if function is sum:
        function = reducers.sum
    if isinstance(function, reducers.Reducer | Mapping):
        reducer = function if isinstance(function, reducers.Reducer) else reducers.sum
        return (
            f"For a total, write aggregate(total=(lambda item: item, {reducer!r})); for (key, "
            f"value) pairs, reduce_by_key({reducer!r})"
        )
    signature = find_signature(check_function(method, function))
    if signature is None:
        return ""
    try:
        names = [*signature.bind(None, None).arguments]
    except TypeError:
        return f"This one takes {signature}"
    if names[0] == "key" or names[1:] == ["values"]:
        return "A function of a key and its values belongs in reduce_by_key(function)"
    return ""


def find_signature(function: Callable[..., Any]) -> inspect.Signature | None:
    """Return a function's own signature, or None if it is unknown."""
    try:
        return inspect.signature(function, follow_wrapped=False)
    except (TypeError, ValueError):
        # Some functions that are implemented in C have no signature.
        return None
