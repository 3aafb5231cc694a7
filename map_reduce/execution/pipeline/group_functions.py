"""Calls the function of a ``map_groups`` step with the items of one group."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from inspect import isawaitable
from typing import Any

from map_reduce.plan.plan import FrameFormat, PlanFunction
from map_reduce.util.schema import Schema


class OnGroups(PlanFunction, frozen=True):
    """Passes the items of a (key, items) pair to a user function as a list."""

    function: Callable[[Any], Any]

    def __call__(self, group: tuple[Any, list[Any]]) -> Any:
        return _call_and_check(self.function, group[1])


class OnGroupFrames(OnGroups, frozen=True):
    """An :class:`OnGroups` that passes a data frame. ``schema`` has the known column types."""

    format: FrameFormat
    schema: Schema

    def __call__(self, group: tuple[Any, list[Any]]) -> Any:
        # Imported lazily, because it requires pyarrow.
        from map_reduce.execution.pipeline.frames import call_with_frame

        function = partial(_call_and_check, self.function)
        return call_with_frame(function, self.format, group[1], self.schema)


def _call_and_check(function: Callable[[Any], Any], items: Any) -> Any:
    result = function(items)
    if type(result) is list:
        return result
    return _await_and_check(result) if isawaitable(result) else _reject_series(result)


async def _await_and_check(result: Awaitable[Any]) -> Any:
    return _reject_series(await result)


def _reject_series(result: Any) -> Any:
    """Return the result, unless it is a Series, which could mean either a row or a column."""
    if hasattr(type(result), "to_frame"):
        # Imported lazily, because the script imports this module too.
        from map_reduce.execution.diagnostics.error_causes import reject_result

        error = TypeError(
            "the function returned a Series, which could be one row or one column. Return a data "
            "frame or a list: [series.to_dict()] for one row of pandas, or series.to_frame() for "
            "one column"
        )
        raise reject_result(error)
    return result
