"""Checks the arguments of ``Pipeline.write``, and builds the operation that calls its function."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable
from functools import partial
from typing import Any

from map_reduce.calls import is_async
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.arguments import (
    check_count,
    check_function,
    find_user_line,
    name_call,
    reject_model_class,
)
from map_reduce.client.pipeline.planning.frames import with_frame_types, wrap_frame_function
from map_reduce.client.pipeline.reducing import find_signature
from map_reduce.errors import FunctionError, shown
from map_reduce.execution.pipeline.receipts import KeepReceipt
from map_reduce.plan import plan


def make_write_step(
    last: steps.Step, function: Any, size: Any, format: Any, bytes_max: int
) -> steps.ItemStep:
    """Return the step that writes the items of ``last``. Raises FunctionError or ConfigError."""
    if isinstance(function, str | os.PathLike):
        raise FunctionError(
            "write needs a function that writes a batch, not a path. To write files, use "
            f"save({shown(os.fspath(function))})"
        )
    reject_model_class(function, "write")
    _check_plain_function("write", function, "batch")
    size = check_count("the size of write", size, 1)
    call = KeepReceipt(function)
    operation: plan.ItemOperation
    if format is None:
        operation = plan.WriteBatches(call, size, bytes_max)
    else:
        operation = plan.WriteFrames(wrap_frame_function(call, format, "write"), size)
    step = steps.ItemStep(name_call("write", function), find_user_line(), (last,), operation)
    typed = with_frame_types(steps.topological_order(step))[-1]
    assert isinstance(typed, steps.ItemStep)
    return typed


def check_commit(commit: Any) -> None:
    """Raise FunctionError unless ``commit`` is None or can be called with the receipts."""
    if commit is not None:
        _check_plain_function("the commit of write", commit, "receipts")


def _check_plain_function(role: str, function: Any, argument: str) -> None:
    """Raise FunctionError unless calling ``function`` with one argument runs its code."""
    check_function(role, function, can_be_async=True)
    if is_async(function):
        raise FunctionError(
            f"{role} cannot call an async function. Wrap it, as in "
            f"lambda {argument}: asyncio.run(function({argument}))"
        )
    if _is_generator_function(function):
        raise FunctionError(
            f"{role} cannot call a generator function, because its code would never run. Use "
            "return instead of yield"
        )
    signature = find_signature(function)
    if signature is None:
        return
    try:
        signature.bind(None)
    except TypeError:
        raise FunctionError(
            f"{role} needs a function of one argument, the {argument}, but this one takes "
            f"{signature}. Bind any other arguments with functools.partial"
        ) from None


def _is_generator_function(function: Callable[..., Any]) -> bool:
    while isinstance(function, partial):
        function = function.func
    return any(map(inspect.isgeneratorfunction, (function, type(function).__call__)))
