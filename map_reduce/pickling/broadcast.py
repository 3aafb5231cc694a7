"""Sends the results of one job to the functions of later jobs, as a read-only mapping.

The script holds the bytes that the reduce tasks have written, and sends them with the functions.
Workers look keys up in these bytes if they can (``native/lookup.h``), and otherwise make a dict.
If the script reads the results, it makes the dict. From then on that dict is sent, because the
script can have changed its values.

This is only for plain results. Objects have to be pickled anew: their bytes hold their classes,
and the globals that these use, as they were in the earlier job.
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
    """A broadcast that is a dict. Its ``get`` takes arguments by name, as that of the others."""

    __slots__ = ()

    def get(self, key: Any, default: Any = None) -> Any:
        return dict.get(self, key, default)


class Broadcast(Mapping[Any, Any]):
    """The plain results of a job, as a mapping that is quick to pickle."""

    def __init__(self, parts: Parts, job_id: str) -> None:
        whole = b"".join(data for data, _ in parts), sum(records for _, records in parts)
        self._contents: Parts | dict[Any, Any] = [whole]
        self._job_id = job_id
        self._lock = threading.Lock()

    def as_dict(self) -> dict[Any, Any]:
        """Return the results, always in the same dict."""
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
    """Return the results in the form that is fastest here. The pickle of a broadcast calls this."""
    if compiled is not None:
        with suppress(ValueError):
            return _indexed_broadcast_class()(parts, job_id)
    return BroadcastDict(load_result_dict(parts, job_id))


@cache
def _indexed_broadcast_class() -> Callable[[Parts, str], Broadcast]:
    assert compiled is not None
    lookup: Any = compiled.Lookup

    class IndexedBroadcast(lookup, Broadcast):  # type: ignore[misc]
        """A broadcast that looks keys up in its bytes. It makes its dict for other uses, and for
        unusual keys."""

        def __new__(cls, parts: Parts, job_id: str) -> Any:
            return lookup.__new__(cls, *parts[0], os.urandom(_SEED_BYTES))

    return IndexedBroadcast
