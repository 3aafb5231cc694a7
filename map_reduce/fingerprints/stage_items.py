"""Digests the items of one call stage in one worker, regardless of the stage's earlier calls.

An item's digest covers the globals and class attributes that its methods use. Calls can change
these values, for example by opening a client on first use. So the attempts of a stage share one
digester, which remembers each class as it first saw it. It inspects only what its items refer to,
and only while it digests them.
"""

from __future__ import annotations

import copy
import operator
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from map_reduce.fingerprints.items import REMEMBERED_OBJECTS_MAX, ItemDigester, Remembered
from map_reduce.fingerprints.walk import Walk, read_attributes
from map_reduce.pickling.lazy_imports import read_global

_DICTS = (dict, Counter, OrderedDict, defaultdict)

_CONTAINERS = (*_DICTS, list, set, deque)

_Variables = dict[str, Any]

_FirstValues = dict[tuple[int, str], tuple[_Variables, Callable[[], _Variables]]]
"""The first values of a global or of a class's attributes, and a function that reads the current
ones. The function keeps the namespace or class alive, whose ``id`` is in the key."""


class StageDigester(ItemDigester):
    """An :class:`ItemDigester` that lasts for several attempts."""

    def __init__(self) -> None:
        super().__init__(with_code=True)
        self._first_values: _FirstValues = {}
        self._oldest: dict[Hashable, Remembered] = {}
        self._after_attempt: list[Any] = []

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Surround an attempt, whose changes to the remembered state do not count.

        Changes between two attempts do count. They come from another stage or, in inline mode,
        from the script, so ignoring them could give stale answers.
        """
        before = self._after_attempt
        now = self._list_current_objects()
        if len(before) != len(now) or any(map(operator.is_not, before, now)):
            self._first_values = {}
            self._oldest = {}
            super()._forget()
        self._after_attempt = []
        try:
            yield
        finally:
            self._after_attempt = self._list_current_objects()

    def _list_current_objects(self) -> list[Any]:
        """List the remembered variables' current values and their entries. Runs no user code."""
        objects = []
        for _, read in self._first_values.values():
            for value in read().values():
                objects.append(value)
                if type(value) in _DICTS:
                    objects += dict.keys(value)
                    objects += dict.values(value)
                elif type(value) in _CONTAINERS:
                    objects += value
        return objects

    def _make_walk(self) -> Walk:
        return _FirstValueWalk(self._first_values)

    def _recall(self, summary: Hashable) -> list[Remembered | None]:
        return [self._oldest.get(summary), *super()._recall(summary)]

    def _forget(self) -> None:
        # The oldest entries predate the calls, so they could not be computed again.
        self._oldest = self._oldest or self._remembered
        super()._forget()


class _FirstValueWalk(Walk):
    """Sees the values that globals and class attributes had when an earlier walk first read them.

    An item of a new shape or class needs a new walk, which can take place after some calls.
    """

    def __init__(self, first_values: _FirstValues) -> None:
        super().__init__(is_input=True)
        self._first_values = first_values

    def _read_global(self, namespace: dict[str, Any], name: str) -> Any:
        read = partial(_read_variable, namespace, name)
        return self._read_first((id(namespace), name), read)[name]

    def _read_attributes(self, kind: type) -> _Variables:
        return self._read_first((id(kind), ""), partial(read_attributes, kind))

    def _read_first(self, key: tuple[int, str], read: Callable[[], _Variables]) -> _Variables:
        if key in self._first_values:
            return self._first_values[key][0]
        # An empty container is copied, because calls can fill it in place, as they do with a memo.
        values = {
            name: copy.copy(value) if type(value) in _CONTAINERS and not value else value
            for name, value in read().items()
        }
        if len(self._first_values) < REMEMBERED_OBJECTS_MAX:
            self._first_values[key] = values, read
        return values


def _read_variable(namespace: dict[str, Any], name: str) -> _Variables:
    return {name: read_global(namespace, name)}
