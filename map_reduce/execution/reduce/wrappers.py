"""Wraps a reduce function for attempts that have to treat each key by itself.

Another attempt finds a key again by its hash, not by its number: the order in which keys are
reduced depends on what had to go to disk.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from map_reduce.errors import ReduceError
from map_reduce.execution.bad_records import Guard
from map_reduce.execution.error_text import sendable, shown
from map_reduce.execution.failures import Spot, Stopped
from map_reduce.execution.progress import TakeNote, Tracker
from map_reduce.execution.shuffle.keys import PLAIN, are_plain, hashes_of
from map_reduce.execution.shuffle.serialization import SCALARS, pickles, read_iterator
from map_reduce.messages.tally import Suspect

ReduceFunction = Callable[[Any, list[Any]], Any]

SKIPPED: Any = object()
"""The result of a key that is left out."""


class TracingReduce:
    """Notes each key before it is reduced, so that a crash of the process can be traced to it."""

    def __init__(self, function: ReduceFunction, tracker: Tracker, note: TakeNote) -> None:
        self._function = function
        self._tracker = tracker
        self._note = note

    def __call__(self, key: Any, values: list[Any]) -> Any:
        position = position_of(key)
        if type(key) not in PLAIN:  # its repr is user code, which can crash too
            self._note("reduce", position, f"key number {self._tracker.records - 1}", "")
        self._note("reduce", position, f"key {shown(key)}", "")
        return self._function(key, values)


class SkippingReduce:
    """Returns :data:`SKIPPED` for a bad key instead of raising an error, and takes back what it has
    counted.

    Args:
        note: ends the note of a :class:`TracingReduce`, if there is one.
    """

    def __init__(self, function: ReduceFunction, guard: Guard, note: TakeNote | None) -> None:
        self._function = function
        self._guard = guard
        self._note = note

    def __call__(self, key: Any, values: list[Any]) -> Any:
        guard = self._guard
        known = guard.known("reduce", position_of(key))
        if known is not None and _is_same_key(known, key):
            guard.leave_out("reduce", known.bad)
            return SKIPPED
        counters = guard.counts()
        try:
            result = read_iterator(self._function(key, values))
            if guard.pickling and type(result) not in SCALARS and (reason := pickles(result)):
                headline = f"the result, a {type(result).__name__}, cannot be pickled: {reason}"
                raise reduce_failure(key, None, headline)
        except BaseException as error:  # noqa: BLE001  the filter raises it or notes it
            guard.uncount(counters)
            failure = (
                error if isinstance(error, Stopped) else reduce_failure(key, values, "", error)
            )
            guard.failed("reduce", position_of(key), failure)
            return SKIPPED
        finally:
            if self._note is not None:
                self._note("", -1, "", "")
        return result


def reduce_failure(
    key: Any, values: list[Any] | None, headline: str = "", original: BaseException | None = None
) -> Stopped:
    """Return a failure of reduce at this key. With ``values``, the call can be replayed."""
    where = f"key {shown(key)}"
    location = Spot(
        "reduce", position_of(key), where, "", None if values is None else (key, values)
    )
    return Stopped(ReduceError, f"in reduce, at {where}", headline, original, spot=location)


def position_of(key: Any) -> int:
    """Return the number by which another attempt finds the key again. It is almost unique."""
    (hashed,) = hashes_of((key,), plain=False)
    return hashed & sys.maxsize


def _is_same_key(known: Suspect, key: Any) -> bool:
    """Return whether this is the suspect's key, and not another with the same hash. That can only
    be checked if the key's text is the same in every process."""
    return not are_plain([key]) or known.bad.where == sendable(f"key {shown(key)}")
