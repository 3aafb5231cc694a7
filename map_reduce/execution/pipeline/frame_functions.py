"""Wraps a user's function that takes a data frame.

The script creates these wrappers too, so ``frames.py`` is imported only when one is called.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from map_reduce.plan.plan import FrameFormat, PlanFunction
from map_reduce.util.schema import Schema


class OnFrames(PlanFunction, frozen=True):
    """Passes each batch to a user function as a data frame."""

    function: Callable[[Any], Any]
    format: FrameFormat

    def __call__(self, batch: list[Any]) -> Any:
        from map_reduce.execution.pipeline.frames import call_with_frame

        return call_with_frame(self.function, self.format, batch)


class OnTypedFrames(OnFrames, frozen=True):
    """An :class:`OnFrames` whose frames get their column types from a known schema."""

    schema: Schema

    def __call__(self, batch: list[Any]) -> Any:
        from map_reduce.execution.pipeline.frames import call_with_frame

        return call_with_frame(self.function, self.format, batch, self.schema)
