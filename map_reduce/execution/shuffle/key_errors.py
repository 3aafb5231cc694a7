"""Reports exceptions that the methods of a key raise during grouping, partitioning or sorting.

The library compares and hashes keys long after the record that produced them was processed, so an
exception from a key's ``__eq__``, ``__hash__`` or ``<`` can surface anywhere. We recognise it by
its traceback: if the first frame outside the library is one of these methods, the error is in the
user's code.
"""

from __future__ import annotations

import functools
from typing import Any, NamedTuple

from map_reduce.errors import MapReduceError
from map_reduce.execution.diagnostics.error_text import format_value, user_frames
from map_reduce.execution.failures import UserCodeFailure

_METHODS = frozenset(("__eq__", "__ne__", "__hash__", "__lt__", "__le__", "__gt__", "__ge__"))


class KeyMethod(NamedTuple):
    """The name of a key's hash or comparison method that failed, and the keys involved."""

    name: str
    keys: tuple[Any, ...]

    def __str__(self) -> str:
        kind = type(self.keys[0]).__qualname__
        keys_text = " and ".join(map(format_value, self.keys))
        return f"in {kind}.{self.name}, of keys of type {kind}: {keys_text}"


class KeyMethodFailure(UserCodeFailure):
    """A failure in a key's hash or comparison method, when the source record is unknown."""

    affects_whole_job = False

    def __init__(self, kind: type[MapReduceError], error: BaseException, method: KeyMethod) -> None:
        super().__init__(kind, str(method), original=error)


def find_key_method(error: BaseException) -> KeyMethod | None:
    """Return the key's hash or comparison method that raised ``error``, or None."""
    for entry in user_frames(error.__traceback__):
        frame = entry.tb_frame
        code = frame.f_code
        # Skip the wrappers that functools.total_ordering generates.
        if code.co_filename == functools.__file__:
            continue
        if code.co_name not in _METHODS or not code.co_argcount:
            return None
        arguments = (frame.f_locals.get(name) for name in code.co_varnames[: code.co_argcount])
        return KeyMethod(code.co_name, tuple(arguments))
    return None


def to_key_failure(error: BaseException, kind: type[MapReduceError]) -> KeyMethodFailure | None:
    """Convert the error to a KeyMethodFailure, or return None if no key method raised it."""
    method = find_key_method(error)
    return None if method is None else KeyMethodFailure(kind, error, method)
