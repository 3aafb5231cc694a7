"""Digests the items of a call stage, so that earlier calls in the worker do not affect digests.

An item's digest covers the globals and class attributes that its methods use. Calls can modify
these values, for example by creating a client on first use. So the attempts of a stage share one
digester, which remembers each class in the state in which it first saw it. The digester inspects
only what its items refer to, and only while it is digesting them.
"""

from __future__ import annotations

import copy
import operator
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from map_reduce.fingerprints.items import MEMOIZED_OBJECTS_MAX, ItemDigester, MemoizedParts
from map_reduce.fingerprints.walk import Walk, read_attributes
from map_reduce.pickling.lazy_imports import read_global

_DICTS = (dict, Counter, OrderedDict, defaultdict)

_CONTAINERS = (*_DICTS, list, set, deque)

_Variables = dict[str, Any]

_FirstValues = dict[tuple[int, str], tuple[_Variables, Callable[[], _Variables]]]
"""The initial values of globals and class attributes.

They are stored together with a function that reads their current values. Each key contains the
``id`` of a namespace or class, which the reader function keeps alive.
"""


class StageDigester(ItemDigester):
    """An :class:`ItemDigester` that is reused across the attempts of one stage."""

    def __init__(self) -> None:
        super().__init__(with_code=True)
        self._first_values: _FirstValues = {}
        self._oldest: dict[Hashable, MemoizedParts] = {}
        self._after_attempt: list[Any] = []

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Wrap an attempt, so that its changes to globals and class attributes are ignored.

        Changes between two attempts do affect the digests. They come from another stage or, in
        inline mode, from the script, so ignoring them could return stale results.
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
        """List the tracked variables' current values and entries, without running user code."""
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

    def _look_up_memoized(self, summary: Hashable) -> list[MemoizedParts | None]:
        return [self._oldest.get(summary), *super()._look_up_memoized(summary)]

    def _forget(self) -> None:
        # Keep the oldest entries. They predate the calls, so they cannot be recomputed.
        self._oldest = self._oldest or self._remembered
        super()._forget()


class _FirstValueWalk(Walk):
    """A walk that uses the first observed values of globals and class attributes.

    An item with a new structure or class requires a new walk, possibly after some calls have run.
    """

    def __init__(self, first_values: _FirstValues) -> None:
        super().__init__(is_input=True)
        self._first_values = first_values

    def _read_global(self, namespace: dict[str, Any], name: str) -> Any:
        read = partial(_read_variable, namespace, name)
        return self._read_initial_values((id(namespace), name), read)[name]

    def _read_attributes(self, kind: type) -> _Variables:
        return self._read_initial_values((id(kind), ""), partial(read_attributes, kind))

    def _read_initial_values(
        self, key: tuple[int, str], read: Callable[[], _Variables]
    ) -> _Variables:
        if key in self._first_values:
            return self._first_values[key][0]
        # Copy empty containers, because calls can fill them in place, for example as a memo.
        values = {
            name: copy.copy(value) if type(value) in _CONTAINERS and not value else value
            for name, value in read().items()
        }
        if len(self._first_values) < MEMOIZED_OBJECTS_MAX:
            self._first_values[key] = values, read
        return values


def _read_variable(namespace: dict[str, Any], name: str) -> _Variables:
    return {name: read_global(namespace, name)}
