"""Searches the items and results of a costly function for paths, which compiled code can read.

Searching every item would double the time of a fast function. So it searches:

- every call, once the function has named an existing file;
- the function's first calls;
- calls that are slow enough to have opened a file, within a fraction of the function's time.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator, Sequence
from itertools import islice, repeat, takewhile
from time import perf_counter
from types import GeneratorType
from typing import Any

from map_reduce.execution.files.file_log import FileLog, paused
from map_reduce.execution.files.named_paths import list_paths

FIRST_CALLS = 32
FIRST_CREDIT_S = 0.002
"""The first calls are searched up to this number, or for this time."""

OPEN_S = 10e-6
"""A faster call has read no file. Opening, reading and closing an empty one takes about as long."""

BUDGET = 0.03
"""The fraction of the slow calls' time that can be spent on searches that find nothing."""

_ABSENT = object()


class _Sampler:
    """Decides which of a function's items, or of its results, are searched.

    Attributes:
        is_due: whether to search the next value, however fast its call is.
    """

    def __init__(self, *, is_due: bool = True) -> None:
        self.is_due = is_due
        self._has_files = False
        self._first_left = FIRST_CALLS
        self._credit_s = FIRST_CREDIT_S
        self._search_s_min = math.inf

    def search(self, add: Callable[[Any], bool], value: Any, values: Sequence[Any]) -> None:
        """Pass ``value`` to a log's method. ``values`` are the values that it searches."""
        if self._has_files:
            add(value)
            return
        start_s = perf_counter()
        if add(value):
            with paused():
                self._has_files = any(map(os.path.exists, list_paths(values)))
        search_s = perf_counter() - start_s
        self._credit_s -= search_s
        self._search_s_min = min(self._search_s_min, search_s)
        self._first_left -= 1
        self.is_due = self._has_files or (self._first_left > 0 and self._credit_s > 0)

    def can_afford(self, duration_s: float) -> bool:
        """Add a slow call's share to the budget, and return whether to search that call."""
        self._credit_s += BUDGET * duration_s
        # A debt can stem from a pause of the process, so it does not stop a call that pays itself.
        return self._credit_s > 0 or BUDGET * duration_s >= self._search_s_min


class PathWatch:
    """What a worker has learned about the paths of one function."""

    def __init__(self) -> None:
        self._items = _Sampler()
        self._results = _Sampler()

    def wrap(
        self, function: Callable[..., Any], log: FileLog, *, has_output: bool, skip: int = 0
    ) -> Callable[..., Any]:
        """Wrap a function of one or two arguments, so that it adds the paths of its calls to a log.

        Args:
            has_output: whether the results can reach the task's output without passing through
                another costly function. Otherwise a file that they name can be a scratch file.
            skip: the number of leading arguments that are not searched.
        """
        previous_s = perf_counter()
        items = self._items
        results = self._results if has_output else _Sampler(is_due=False)

        def search_item(arguments: Sequence[Any]) -> None:
            items.search(log.add_item, arguments[skip:], arguments[skip:])

        def search_result(result: Any) -> Any:
            results.search(log.add_result, result, [result])
            return result

        def follow(generator: Iterator[Any], unsearched: Sequence[Any] | None) -> Iterator[Any]:
            # A variable that held an item would look as if the user's generator reused it.
            start_s = perf_counter()
            try:
                if results.is_due:
                    yield from map(search_result, _take_while_due(generator, results))
                elif has_output and results.can_afford(0):
                    yield from map(search_result, islice(generator, 1))
                yield from generator
            finally:
                if (duration_s := perf_counter() - start_s) >= OPEN_S:
                    results.can_afford(duration_s)
                    if unsearched and items.can_afford(duration_s):
                        search_item(unsearched)

        def finish(result: Any, duration_s: float, unsearched: Sequence[Any] | None) -> Any:
            if type(result) is GeneratorType:
                return follow(result, unsearched)
            is_slow = duration_s >= OPEN_S
            if unsearched and is_slow and items.can_afford(duration_s):
                search_item(unsearched)
            if has_output and (results.is_due or (is_slow and results.can_afford(duration_s))):
                search_result(result)
            return result

        # Unpacking *arguments would double the time that this adds to a fast call.
        def call(first: Any, second: Any = _ABSENT) -> Any:
            nonlocal previous_s
            if was_searched := items.is_due:
                search_item(_to_arguments(first, second))
            try:
                result = function(first) if second is _ABSENT else function(first, second)
            except Exception:
                # A missing or bad file is a likely cause, and the record can be skipped for it.
                search_item(_to_arguments(first, second))
                raise
            # This reads the clock only once, so the time of the other steps is included.
            duration_s = (now_s := perf_counter()) - previous_s
            previous_s = now_s
            if duration_s >= OPEN_S or results.is_due or type(result) is GeneratorType:
                unsearched = None if was_searched else _to_arguments(first, second)
                return finish(result, duration_s, unsearched)
            return result

        vars(call)["__wrapped__"] = function
        return call


def _to_arguments(first: Any, second: Any) -> tuple[Any, ...]:
    return (first,) if second is _ABSENT else (first, second)


def _take_while_due(values: Iterator[Any], sampler: _Sampler) -> Iterator[Any]:
    """Return an iterator that stops, without consuming a value, once no search is due."""
    return map(_second, takewhile(lambda _: sampler.is_due, repeat(None)), values)


def _second(_: object, value: Any) -> Any:
    return value
