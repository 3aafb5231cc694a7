"""Initializes map and reduce functions that have per-task setup and teardown."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from map_reduce.counters import PerTask, TaskFunction, no_final_pairs
from map_reduce.execution.outputs.formatting import FormattingReduce
from map_reduce.execution.user_code.counting import CountingMap, replace_values_with_one
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.execution.user_code.secondary_sort import SortingReduce
from map_reduce.maps import Fields


def prepare_functions(functions: LoadedFunctions, folder: Path) -> None:
    """Pass the task's working folder to the map and reduce functions that have per-task setup."""
    for function in (functions.map, functions.reduce):
        while isinstance(function, SortingReduce | FormattingReduce):
            function = function.reduce
        if isinstance(function, PerTask):
            function.prepare(folder)


def start_task(function: Any) -> TaskFunction:
    """Run the per-task setup of a map or reduce function, and return its callables for the task."""
    if isinstance(function, PerTask):
        return function.begin()
    if isinstance(function, CountingMap):
        counted = start_task(function.map)
        stream = counted.stream and CountingMap(counted.stream)
        return TaskFunction(
            CountingMap(counted.call), lambda: replace_values_with_one(counted.end()), stream
        )
    if isinstance(function, SortingReduce):
        inner = start_task(function.reduce)
        return TaskFunction(SortingReduce(inner.call, function.key), inner.end)
    if isinstance(function, FormattingReduce):
        inner = start_task(function.reduce)
        formatted = FormattingReduce(inner.call, function.format)

        def end() -> Iterable[tuple[Any, Any]]:
            return ((key, formatted.text(key, result)) for key, result in inner.end())

        return TaskFunction(formatted, end)
    return TaskFunction(function.pick if type(function) is Fields else function, no_final_pairs)
