"""Reports exceptions that the methods of a key raise during grouping, partitioning or sorting.

This library compares and hashes keys far from the record that gave them. So an exception from a
key's ``__eq__``, ``__hash__`` or ``<`` can appear anywhere. It is recognised by its traceback:
the first function outside this library is one of these methods. Then the user's code is at fault.
"""

from __future__ import annotations

import functools
from typing import Any, NamedTuple

from map_reduce.errors import MapReduceError
from map_reduce.execution.error_text import format_value, user_frames
from map_reduce.execution.failures import UserCodeFailure

_METHODS = frozenset(("__eq__", "__ne__", "__hash__", "__lt__", "__le__", "__gt__", "__ge__"))


class KeyMethod(NamedTuple):
    """The method that raised, and the one or two keys of the call."""

    name: str
    keys: tuple[Any, ...]

    def __str__(self) -> str:
        kind = type(self.keys[0]).__qualname__
        keys_text = " and ".join(map(format_value, self.keys))
        return f"in {kind}.{self.name}, of keys of type {kind}: {keys_text}"


class KeyMethodFailure(UserCodeFailure):
    """A key's own method raised, and the record that gave the key is unknown here."""

    affects_whole_job = False

    def __init__(self, kind: type[MapReduceError], error: BaseException, method: KeyMethod) -> None:
        super().__init__(kind, str(method), original=error)


def find_key_method(error: BaseException) -> KeyMethod | None:
    """The key's method that raised ``error``, or None."""
    for entry in user_frames(error.__traceback__):
        frame = entry.tb_frame
        code = frame.f_code
        if code.co_filename == functools.__file__:  # of functools.total_ordering
            continue
        if code.co_name not in _METHODS or not code.co_argcount:
            return None
        arguments = (frame.f_locals.get(name) for name in code.co_varnames[: code.co_argcount])
        return KeyMethod(code.co_name, tuple(arguments))
    return None


def to_key_failure(error: BaseException, kind: type[MapReduceError]) -> KeyMethodFailure | None:
    """Turn the error into a KeyMethodFailure. Returns None if no method of a key raised it."""
    method = find_key_method(error)
    return None if method is None else KeyMethodFailure(kind, error, method)
