"""Lets another thread see which operation of a fused chain is running.

The name of a frame's code tells it. Reading the frame's variables would keep its items alive.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import lru_cache
from types import CodeType, FrameType, FunctionType
from typing import Any, TypeVar, cast

from map_reduce.execution.step_failures import StepLabel

ROWS_READ = StepLabel(-2, "")
"""Labels the count of the rows that a task has read, if its records are batches of them."""

_PREFIX = "operation "

_Function = TypeVar("_Function", bound=Callable[..., Any])


def running_as(label: StepLabel, function: _Function) -> _Function:
    """Return a copy of a function whose frames name an operation. Calling it costs no more."""
    code = _rename(function.__code__, label.number)
    copy = FunctionType(code, function.__globals__, None, None, function.__closure__)
    return cast(_Function, copy)


@lru_cache(maxsize=1024)
def _rename(code: CodeType, number: int) -> CodeType:
    return code.replace(co_name=f"{_PREFIX}{number}")


def find_running_label(frames: Iterable[FrameType]) -> int | None:
    """Return the number of the label that the first of these frames has, if any has one."""
    names = (frame.f_code.co_name for frame in frames)
    return next((int(name[len(_PREFIX) :]) for name in names if name.startswith(_PREFIX)), None)
