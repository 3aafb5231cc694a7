"""Reads the results of reduce tasks: in a script, or in the workers of a job that uses them.

A task's results are a series of pickled ``([keys], [values])`` (``execution/shuffle/segments.py``). Compiled
code puts plain ones straight into a dict; pickle reads all others.
"""

from __future__ import annotations

import io
import os
import pickle
import threading
from collections.abc import Callable, ItemsView, Iterable, Iterator, Mapping, Sequence, ValuesView
from contextlib import suppress
from functools import cache
from typing import Any, BinaryIO

from map_reduce.errors import BadKeyError, UserCodeError
from map_reduce.util.gc_pause import not_collecting
from map_reduce.util.native import compiled

Lists = tuple[list[Any], list[Any]]
"""Keys, and the result for each key."""

LoadNext = Callable[[BinaryIO], Any]
"""Returns the value of a file's next pickle."""


def lists_in(file: BinaryIO, job_id: str, load_next: LoadNext) -> Iterator[Lists]:
    """Yield the results from the file's position to its end.

    Raises:
        UserCodeError: the results do not unpickle in this process.
    """
    start = file.tell()
    end = file.seek(0, io.SEEK_END)
    file.seek(start)
    while file.tell() < end:
        try:
            with not_collecting():
                keys, values = load_next(file)
        except Exception as error:  # a user's class can raise anything while it unpickles
            raise UserCodeError(
                f"the results of job {job_id} cannot be unpickled here: "
                f"{type(error).__name__}: {error}"
            ) from error
        yield keys, values


def dict_in(
    parts: Iterable[tuple[BinaryIO, int]], job_id: str, load_next: LoadNext
) -> dict[Any, Any]:
    """Return the results of all parts, in order. Each part comes with its number of results.

    Raises:
        BadKeyError: several results have equal keys.
        UserCodeError: as :func:`lists_in`.
    """
    # A dict that has had another key than a str keeps the hashes of its keys. So it need not read
    # all over memory to tell keys apart, and a large one is filled a fifth sooner.
    results: dict[Any, Any] = {None: None}
    del results[None]
    total = 0
    for file, records in parts:
        total += records
        _take_ready(results, file)
        for keys, values in lists_in(file, job_id, load_next):
            results.update(zip(keys, values, strict=True))
            _take_ready(results, file)
    if len(results) < total:
        raise BadKeyError(
            f"{total - len(results)} of the {total} results of job {job_id} have a key that "
            "equals another result's key, so the values of equal keys were not reduced together. "
            "Equal keys need equal hashes, and if the job sorts, the `<` of keys has to agree "
            "with their `==`"
        )
    return results


def _take_ready(results: dict[Any, Any], file: BinaryIO) -> None:
    """Read the results that compiled code can read, and move on to the rest."""
    if compiled is None:
        return
    start = file.tell()
    with not_collecting():
        if isinstance(file, io.BytesIO):
            file.seek(compiled.take_results(results, file.getvalue(), start))
            return
        import mmap

        compiled.use_huge_pages(True)  # only for these objects: the process is the user's
        try:
            with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
                file.seek(compiled.take_results(results, data, start))
        finally:
            compiled.use_huge_pages(False)


# ----------------------------------------------------------------------
# Results on their way to the functions of later jobs.
#
# The script holds the bytes that the reduce tasks have written, and sends them with the functions.
# Workers look keys up in these bytes if they can (``native/lookup.h``), and otherwise make a dict.
# If the script reads the results, it makes the dict. From then on that dict is sent, because the
# script can have changed its values.
#
# This is only for plain results. Objects have to be pickled anew: their bytes hold their classes,
# and the globals that these use, as they were in the earlier job.


Parts = Sequence[tuple[bytes, int]]
"""The bytes of each task's results, and how many results they are."""

_HEAD = pickle.PROTO + b"\x05" + pickle.FRAME
_SEED_BYTES = 16
_BODY_AT = len(_HEAD) + 8
_PLAIN_BEGINNINGS = (pickle.EMPTY_LIST + pickle.MARK, pickle.EMPTY_LIST * 2)


def are_plain(data: bytes) -> bool:
    """Whether compiled code has written all these pickles, so that they hold only text, numbers and
    the like. Each of them is one frame, and unlike pickle it does not memoize the first list."""
    at = 0
    while data.startswith(_HEAD, at) and data.startswith(_PLAIN_BEGINNINGS, at + _BODY_AT):
        at += _BODY_AT + int.from_bytes(data[at + len(_HEAD) : at + _BODY_AT], "little")
    return at == len(data)


def dict_from(parts: Parts, job_id: str, load_next: LoadNext = pickle.load) -> dict[Any, Any]:
    """Do what :func:`dict_in` does."""
    return dict_in(((io.BytesIO(data), records) for data, records in parts), job_id, load_next)


class BroadcastDict(dict[Any, Any]):
    """A broadcast that is a dict. Its ``get`` takes arguments by name, as that of the others."""

    __slots__ = ()

    def get(self, key: Any, default: Any = None) -> Any:
        return dict.get(self, key, default)


class Broadcast(Mapping[Any, Any]):
    """The plain results of a job, as a mapping that is quick to pickle."""

    def __init__(self, parts: Parts, job_id: str) -> None:
        whole = b"".join(data for data, _ in parts), sum(records for _, records in parts)
        self._held: Parts | dict[Any, Any] = [whole]
        self._job_id = job_id
        self._lock = threading.Lock()

    def as_dict(self) -> dict[Any, Any]:
        """Return the results, always in the same dict."""
        with self._lock:
            if not isinstance(self._held, dict):
                self._held = dict_from(self._held, self._job_id)
            return self._held

    def __getitem__(self, key: Any) -> Any:
        return self.as_dict()[key]

    def __iter__(self) -> Iterator[Any]:
        return iter(self.as_dict())

    def __len__(self) -> int:
        held = self._held
        return len(held) if isinstance(held, dict) else sum(records for _, records in held)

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
        held = self._held
        if isinstance(held, dict):
            return BroadcastDict, (), None, None, iter(held.items())
        return arrived, (held, self._job_id)


def arrived(parts: Parts, job_id: str) -> Mapping[Any, Any]:
    """Return the results in the form that is fastest here. The pickle of a broadcast calls this."""
    if compiled is not None:
        with suppress(ValueError):
            return _indexed()(parts, job_id)
    return BroadcastDict(dict_from(parts, job_id))


@cache
def _indexed() -> Callable[[Parts, str], Broadcast]:
    assert compiled is not None
    lookup: Any = compiled.Lookup

    class IndexedBroadcast(lookup, Broadcast):  # type: ignore[misc]
        """A broadcast that looks keys up in its bytes. It makes its dict for other uses, and for
        unusual keys."""

        def __new__(cls, parts: Parts, job_id: str) -> Any:
            return lookup.__new__(cls, *parts[0], os.urandom(_SEED_BYTES))

    return IndexedBroadcast
