"""Sends the results of one job to the functions of later jobs, as a read-only mapping.

The script holds the serialized output of the reduce tasks, and sends it with the functions. If
possible, workers look up keys directly in these bytes (``native/lookup.h``). Otherwise they build a
dict. If the script itself reads the results, it also builds a dict. From then on it sends that
dict, because it might have modified the values.

This works only for results that consist of built-in data. Other objects must be pickled again,
because their bytes contain the earlier job's version of their classes and of the globals that
those classes use.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from contextlib import suppress
from functools import cache
from typing import Any

from map_reduce.pickling.results import Parts, load_result_dict
from map_reduce.util.native import compiled

_SEED_BYTES = 16


class BroadcastDict(dict[Any, Any]):
    """A broadcast stored as a dict. As in other broadcasts, ``get`` accepts keyword arguments."""

    __slots__ = ()

    def get(self, key: Any, default: Any = None) -> Any:
        return dict.get(self, key, default)


class Broadcast(Mapping[Any, Any]):
    """A mapping of a job's results (built-in data only) that is cheap to pickle."""

    def __init__(self, parts: Parts, job_id: str) -> None:
        merged = b"".join(data for data, _ in parts), sum(records for _, records in parts)
        self._contents: Parts | dict[Any, Any] = [merged]
        self._job_id = job_id
        self._lock = threading.Lock()

    def as_dict(self) -> dict[Any, Any]:
        """Return the results as a dict, which is built on first use and then cached."""
        with self._lock:
            if not isinstance(self._contents, dict):
                self._contents = load_result_dict(self._contents, self._job_id)
            return self._contents

    def __getitem__(self, key: Any) -> Any:
        return self.as_dict()[key]

    def __iter__(self) -> Iterator[Any]:
        return iter(self.as_dict())

    def __len__(self) -> int:
        contents = self._contents
        return (
            len(contents) if isinstance(contents, dict) else sum(records for _, records in contents)
        )

    def items(self) -> ItemsView[Any, Any]:
        return self.as_dict().items()

    def values(self) -> ValuesView[Any]:
        return self.as_dict().values()

    def __reversed__(self) -> Iterator[Any]:
        return reversed(self.as_dict().keys())

    def copy(self) -> dict[Any, Any]:
        return self.as_dict().copy()

    def __or__(self, other: Mapping[Any, Any]) -> dict[Any, Any]:
        return {**self.as_dict(), **other}

    def __ror__(self, other: Mapping[Any, Any]) -> dict[Any, Any]:
        return {**other, **self.as_dict()}

    def __repr__(self) -> str:
        return f"<Broadcast of job {self._job_id}: {len(self):,} results>"

    def __reduce__(self) -> tuple[Any, ...]:
        contents = self._contents
        if isinstance(contents, dict):
            return BroadcastDict, (), None, None, iter(contents.items())
        return load_broadcast, (contents, self._job_id)


def load_broadcast(parts: Parts, job_id: str) -> Mapping[Any, Any]:
    """Return a job's results as the fastest available mapping. Called during unpickling."""
    if compiled is not None:
        with suppress(ValueError):
            return _indexed_broadcast_class()(parts, job_id)
    return BroadcastDict(load_result_dict(parts, job_id))


@cache
def _indexed_broadcast_class() -> Callable[[Parts, str], Broadcast]:
    assert compiled is not None
    lookup: Any = compiled.Lookup

    class IndexedBroadcast(lookup, Broadcast):  # type: ignore[misc]
        """A broadcast that looks up keys directly in the serialized results.

        It falls back to building a dict for other operations, and for unusual keys.
        """

        def __new__(cls, parts: Parts, job_id: str) -> Any:
            return lookup.__new__(cls, *parts[0], os.urandom(_SEED_BYTES))

    return IndexedBroadcast
