"""Explains why map failed for a record: it raised an exception, or did not return pairs."""

from __future__ import annotations

import re
from typing import Any

from map_reduce.errors import BadKeyError, BadPairError, MapError
from map_reduce.execution.diagnostics.error_text import format_value, user_frames
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.inputs.cursor import SplitCursor
from map_reduce.execution.shuffle.key_errors import find_key_method
from map_reduce.execution.step_failures import StepFailure

PAIR_TYPES = (tuple, list)
"""The types that are accepted as a (key, value) pair.

A str, set or dict of length 2 could be unpacked too, but is rejected as a mistake.
"""

NO_PAIR: Any = object()
"""Sentinel for the most recent pair, if map has not emitted any."""

_STOP_ITERATION = (
    "StopIteration: raised in map by next() at the end of an iterator; pass a default value to "
    "next()"
)
_NOT_ITERABLE = re.compile(r"^'(.+)' object is not iterable$")


class RejectedPair(Exception):
    """Raised if a pair fails validation before it is collected. ``error`` is the cause."""

    def __init__(self, pair: Any, error: Exception) -> None:
        super().__init__(pair, error)
        self.pair = pair
        self.error = error


def map_failure(cursor: SplitCursor, error: BaseException, pair: Any = NO_PAIR) -> UserCodeFailure:
    """Return a failure that explains why mapping the current record raised ``error``.

    Args:
        pair: the last pair that map emitted. An invalid pair always causes an error immediately. So
            if this pair is valid, the error was raised in the user's map function.
    """
    if isinstance(error, UserCodeFailure):
        return error
    if isinstance(error, StepFailure):
        return cursor.step_failure(error)
    if isinstance(error, RejectedPair):
        pair = error.pair
        error = error.error
    if pair is not NO_PAIR and (failure := _pair_failure(cursor, error, pair)):
        return failure
    if isinstance(error, StopIteration):
        return cursor.failure(MapError, _STOP_ITERATION, error)
    not_iterable = _NOT_ITERABLE.match(str(error)) if isinstance(error, TypeError) else None
    if not_iterable and not user_frames(error.__traceback__):
        return cursor.failure(BadPairError, _explain_bad_result(not_iterable[1], cursor.name()))
    method = find_key_method(error)
    return cursor.failure(MapError, original=error, detail="" if method is None else f", {method}")


def _pair_failure(cursor: SplitCursor, error: BaseException, pair: Any) -> UserCodeFailure | None:
    """Return a failure that describes an invalid pair, or None if the pair is valid."""
    if not isinstance(pair, PAIR_TYPES) or len(pair) != 2:
        return cursor.failure(BadPairError, explain_bad_pair(pair, cursor.step is not None))
    key = pair[0]
    if isinstance(error, BadKeyError):
        headline = f"the key {format_value(key)} cannot be used for grouping: {error}"
        return cursor.failure(BadKeyError, headline)
    try:
        hash(key)
    except Exception as unhashable:  # noqa: BLE001  A user-defined __hash__ can raise anything.
        # Keep the original error if its traceback includes user code, or if it shows that a package
        # is missing on the node.
        is_kept = find_key_method(unhashable) or isinstance(unhashable, ImportError)
        return cursor.failure(
            BadKeyError, _explain_bad_key(key, unhashable), unhashable if is_kept else None
        )
    return None


def explain_bad_pair(result: Any, is_item: bool) -> str:
    """Return the error message for a pipeline item or a map result that is not a pair."""
    kind = type(result).__name__
    if isinstance(result, tuple | list):
        kind += f" and length {len(result)}"
    if is_item:
        return (
            f"the item {format_value(result)}, of type {kind}, is not a (key, value) pair; make "
            "pairs first, as in .map(lambda item: (key, value)), or use group_by(key)"
        )
    return (
        f"map returned {format_value(result)}, of type {kind}, instead of a (key, value) "
        "pair; return a list of pairs, as in [(key, value)], or yield pairs"
    )


def _explain_bad_result(kind: str, name: str) -> str:
    if kind == "NoneType":
        return f"map returned None for {name}; did you forget return?"
    if kind in ("coroutine", "async_generator"):
        return (
            "map called an async function, and did not await it; write map itself with async def, "
            "and await the call"
        )
    return (
        f"map returned something of type {kind} for {name}, instead of a list of (key, value) "
        "pairs; for a single pair return [(key, value)], for none []"
    )


def _explain_bad_key(key: Any, error: Exception) -> str:
    kind: type = type(key)
    hints: dict[type, str] = {
        list: "use a tuple",
        set: "use a frozenset",
        dict: "use tuple(sorted(d.items()))",
    }
    instead = hints.get(kind, "use a str, a number or a tuple")
    return (
        f"the key {format_value(key)}, of type {kind.__name__}, cannot be used for grouping: "
        f"{error}; {instead}"
    )
