"""Lets another thread see which operation of a fused chain is running.

The operation's number is encoded in the name of its code object, which the other thread finds on
the stack. Reading a frame's local variables instead would keep the items in them alive.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import lru_cache
from types import CodeType, FrameType, FunctionType
from typing import Any, TypeVar, cast

from map_reduce.plan.labels import StepLabel

ROWS_READ = StepLabel(-2, "")
"""Label for the count of rows that a task has read, if its input records are batches of rows."""

_PREFIX = "operation "

_Function = TypeVar("_Function", bound=Callable[..., Any])


def with_step_label(label: StepLabel, function: _Function) -> _Function:
    """Return a copy of a function whose stack frames are named after an operation's label.

    Unlike a wrapper, the copy adds no overhead per call.
    """
    code = _rename(function.__code__, label.number)
    copy = FunctionType(code, function.__globals__, None, None, function.__closure__)
    return cast(_Function, copy)


@lru_cache(maxsize=1024)
def _rename(code: CodeType, number: int) -> CodeType:
    return code.replace(co_name=f"{_PREFIX}{number}")


def find_running_label(frames: Iterable[FrameType]) -> int | None:
    """Return the label number of the first frame that belongs to an operation, or None."""
    names = (frame.f_code.co_name for frame in frames)
    return next((int(name[len(_PREFIX) :]) for name in names if name.startswith(_PREFIX)), None)
