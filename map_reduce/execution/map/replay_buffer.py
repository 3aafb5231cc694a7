"""Keeps the pairs of the first records, so that a restart need not map them again."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Any

from map_reduce.counters import PerTask
from map_reduce.execution.functions import LoadedFunctions, Ones
from map_reduce.messages.work import HEAVY_S

# ------------------------------------------------------------------ pairs that are remembered


PAIRS_MAX = 1 << 10
"""If records give more pairs, nothing is remembered."""


class Remembering:
    """A map function that can be called for the same records again, starting at the first one."""

    def __init__(self, function: Callable[[Any, Any], Any]) -> None:
        self.function = function
        self._given: list[Any] | None = []  # for each record; None: not all are remembered
        self._again = 0  # how many of them were asked for again
        self._pairs = 0
        self._began_s = time.monotonic()

    def __call__(self, key: Any, value: Any) -> Any:
        given = self._given
        if given is not None and self._again < len(given):
            self._again += 1
            return given[self._again - 1]
        result = self.function(key, value)
        return result if given is None else self._remembered(result, given)

    def _remembered(self, result: Any, given: list[Any]) -> Any:
        if type(result) in (list, tuple):
            result = snapshot(result)
            self._pairs += len(result)
        elif isinstance(result, Iterator):  # it can be read only once
            pairs = snapshot(islice(result, PAIRS_MAX))
            self._pairs += len(pairs)
            result = _Pairs(pairs) if len(pairs) < PAIRS_MAX else chain(pairs, result)
        else:
            self._pairs = PAIRS_MAX
        if self._pairs < PAIRS_MAX:
            given.append(result)
            self._again += 1
        else:
            self.forget()
        return result

    @property
    def repeats(self) -> bool:
        """Whether the next record was mapped before."""
        return self._given is not None and self._again < len(self._given)

    @property
    def is_heavy(self) -> bool:
        """Whether the remembered records were slow."""
        given = self._given
        return given is not None and time.monotonic() - self._began_s > HEAVY_S * len(given)

    def starts_over(self) -> bool:
        """Start again at the first record. Returns whether all mapped records are remembered, so
        that none is mapped again."""
        self._again = 0
        return self._given is not None

    def forget(self) -> None:
        self._given = None


def snapshot(pairs: Iterable[Any]) -> list[Any]:
    """Return a new list of the pairs, in which those that are lists are copies: map can use its own
    lists again for the next pairs."""
    return [pair[:] if type(pair) is list else pair for pair in pairs]


class _Pairs:
    """The pairs of a generator. Has no length, as a generator has none."""

    def __init__(self, pairs: list[Any]) -> None:
        self._pairs = pairs

    def __iter__(self) -> Iterator[Any]:
        return iter(self._pairs)


def remembering(functions: LoadedFunctions) -> tuple[LoadedFunctions, Remembering]:
    """The same functions with a map function that remembers, and this function."""
    map_ = functions.map
    memory = Remembering(map_.map if isinstance(map_, Ones) else map_)
    if isinstance(map_, PerTask):  # it depends on the records for which it is called
        memory.forget()
        return functions, memory
    return functions._replace(map=Ones(memory) if isinstance(map_, Ones) else memory), memory


def users_own(function: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    """The user's own map function, without the wrapper that remembers."""
    return function.function if isinstance(function, Remembering) else function


def forgetful(functions: LoadedFunctions, *, is_short: bool = False) -> LoadedFunctions:
    """Stop remembering if it does not pay. Returns the functions to continue with.

    Args:
        is_short: whether memory is short.
    """
    map_ = functions.map
    memory = map_.map if isinstance(map_, Ones) else map_
    if not isinstance(memory, Remembering) or memory.repeats:
        return functions
    if memory.is_heavy and not is_short:
        return functions
    memory.forget()
    own = users_own(memory)
    return functions._replace(map=own if memory is map_ else Ones(own))
