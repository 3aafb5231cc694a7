"""Notices that a log handler or a formatter collects or counts records in memory.

The script can read what such an object has collected, so its own copy needs the records too. An
object that only writes them somewhere must not get them in both processes.
"""

from __future__ import annotations

import inspect
import io
import itertools
from collections import deque
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from logging import Handler, LogRecord
from queue import Queue, SimpleQueue
from typing import Any

_usual_handle = Handler.handle

_watched: dict[int, tuple[StateWatcher, Handler]] = {}
"""The watcher and the stand-in of a handler, by its ``id``."""


def forward_collected(handler: Handler, stand_in: Handler) -> None:
    """Give the stand-in the records of this handler, if that collects them."""
    _watched[id(handler)] = StateWatcher(handler, "emit"), stand_in
    # The script's state arrives later, and would undo a change of the handler or of its class.
    Handler.handle = _handle  # type: ignore[method-assign]


def _handle(self: Handler, record: LogRecord) -> Any:
    if id(self) not in _watched:
        return _usual_handle(self, record)
    watcher, stand_in = _watched[id(self)]
    with self.lock or nullcontext():
        passed = watcher.call(partial(_usual_handle, self), record)
    if passed and watcher.has_collected:
        stand_in.emit(passed if isinstance(passed, LogRecord) else record)
    return passed


class StateWatcher:
    """Watches an object's attributes, and the global variables that one of its methods names.

    Attributes:
        has_collected: whether any call has changed a number or the size of a collection.
    """

    def __init__(self, owner: object, name: str) -> None:
        self.has_collected = False
        self._owner = owner
        self._name = name

    def call(self, function: Callable[[LogRecord], Any], record: LogRecord) -> Any:
        """Call the function, and note whether it has collected something."""
        before = set() if self.has_collected else self._measure()
        result = function(record)
        self.has_collected = self.has_collected or not before <= self._measure()
        return result

    def _measure(self) -> set[tuple[str, object]]:
        function = inspect.unwrap(getattr(type(self._owner), self._name))
        names = function.__code__.co_names if inspect.isfunction(function) else ()
        values = {name: function.__globals__.get(name) for name in names}
        values |= {**vars(type(self._owner)), **vars(self._owner)}
        return {(name, size) for name in values if (size := _size_of(values[name])) is not None}


def _size_of(value: object, *, is_nested: bool = False) -> object:
    if isinstance(value, dict) and not is_nested:  # such as a count for each level
        return tuple(_size_of(entry, is_nested=True) for entry in [*value.values()])
    if isinstance(value, list | set | dict | deque):
        return len(value)
    if isinstance(value, Queue | SimpleQueue):
        return value.qsize()
    if isinstance(value, io.StringIO) and not value.closed:
        return value.tell()
    return repr(value) if isinstance(value, int | itertools.count) else None
