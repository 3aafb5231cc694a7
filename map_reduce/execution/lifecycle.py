"""Starts the user's functions that have a beginning and an end in each task."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from map_reduce.counters import Begun, PerTask, nothing_more
from map_reduce.execution.functions import LoadedFunctions
from map_reduce.execution.reduce.formatting import Formatted
from map_reduce.execution.reduce.secondary_sort import InOrder


def prepare(functions: LoadedFunctions, folder: Path) -> None:
    """Prepare the functions that have a start and an end in each task."""
    for function in (functions.map, functions.reduce):
        while isinstance(function, InOrder | Formatted):
            function = function.reduce
        if isinstance(function, PerTask):
            function.prepare(folder)


def begun(function: Any) -> Begun:
    """Start a map or reduce function for one task."""
    if isinstance(function, PerTask):
        return function.begin()
    if isinstance(function, InOrder):
        inner = begun(function.reduce)
        return Begun(InOrder(inner.call, function.key), inner.end)
    if isinstance(function, Formatted):
        inner = begun(function.reduce)
        formatted = Formatted(inner.call, function.form)

        def end() -> Iterable[tuple[Any, Any]]:
            return ((key, formatted.text(key, result)) for key, result in inner.end())

        return Begun(formatted, end)
    return Begun(function, nothing_more)
