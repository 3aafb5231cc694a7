"""Reads the pickled results of reduce tasks.

A task's output is a sequence of pickled ``([keys], [values])`` pairs, written by
``execution/outputs/result_writer.py``. The C extension loads built-in data directly into a dict.
Everything else is loaded with pickle.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, BinaryIO

from map_reduce._unpickling import serve_former_names
from map_reduce.errors import BadKeyError, UserCodeError
from map_reduce.pickling.constants import KeysAndValues
from map_reduce.util.gc_pause import gc_paused
from map_reduce.util.native import compiled

LoadNext = Callable[[BinaryIO], Any]
"""A function that loads the next pickle from a file."""

Parts = Sequence[tuple[bytes, int]]
"""The serialized output of each task, with the number of results that it contains."""

_FRAME_HEADER = pickle.PROTO + b"\x05" + pickle.FRAME

_BODY_OFFSET = len(_FRAME_HEADER) + 8

_PLAIN_PREFIXES = (pickle.EMPTY_LIST + pickle.MARK, pickle.EMPTY_LIST * 2)


def read_result_lists(file: BinaryIO, job_id: str, load_next: LoadNext) -> Iterator[KeysAndValues]:
    """Yield (keys, values) lists from a result file, starting at its current position.

    Raises:
        UserCodeError: the results cannot be unpickled in this process.
    """
    start = file.tell()
    end = file.seek(0, io.SEEK_END)
    file.seek(start)
    while file.tell() < end:
        try:
            with gc_paused():
                keys, values = load_next(file)
        except Exception as error:
            # A user's class can raise anything while it is unpickled.
            raise UserCodeError(
                f"the results of job {job_id} cannot be unpickled here: "
                f"{type(error).__name__}: {error}"
            ) from error
        yield keys, values


def read_result_dict(
    parts: Iterable[tuple[BinaryIO, int]], job_id: str, load_next: LoadNext
) -> dict[Any, Any]:
    """Read (file, result count) pairs into one dict, preserving their order.

    Raises:
        BadKeyError: several results have equal keys.
        UserCodeError: the results cannot be unpickled in this process.
    """
    # Once a dict has held a non-str key, CPython stores the hashes of its keys in the table. This
    # avoids cache misses when comparing keys, and fills a large dict about 20% faster.
    results: dict[Any, Any] = {None: None}
    del results[None]
    total = 0
    for file, records in parts:
        total += records
        _read_plain_results(results, file)
        for keys, values in read_result_lists(file, job_id, load_next):
            results.update(zip(keys, values, strict=True))
            _read_plain_results(results, file)
    if len(results) < total:
        raise BadKeyError(
            f"{total - len(results)} of the {total} results of job {job_id} have a key that "
            "equals another result's key, so the values of equal keys were not reduced together. "
            "Equal keys need equal hashes, and if the job sorts, the `<` of keys has to agree "
            "with their `==`"
        )
    return results


def _read_plain_results(results: dict[Any, Any], file: BinaryIO) -> None:
    """Load as many results as the C extension can read, and advance the file past them."""
    if compiled is None:
        return
    start = file.tell()
    with gc_paused():
        if isinstance(file, io.BytesIO):
            file.seek(compiled.take_results(results, file.getvalue(), start))
            return
        import mmap

        with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            file.seek(compiled.take_results(results, data, start))


def are_plain(data: bytes) -> bool:
    """Return whether the C extension wrote all pickles in ``data``, so they hold only plain values.

    Each such pickle is a single frame, and does not memoize its first list as pickle would.
    """
    offset = 0
    while data.startswith(_FRAME_HEADER, offset):
        body_start = offset + _BODY_OFFSET
        if not data.startswith(_PLAIN_PREFIXES, body_start):
            break
        body_length = int.from_bytes(data[offset + len(_FRAME_HEADER) : body_start], "little")
        offset = body_start + body_length
    return offset == len(data)


def load_result_dict(
    parts: Parts, job_id: str, load_next: LoadNext = pickle.load
) -> dict[Any, Any]:
    """Like :func:`read_result_dict`, but for task outputs that are already in memory."""
    return read_result_dict(
        ((io.BytesIO(data), records) for data, records in parts), job_id, load_next
    )


serve_former_names(__name__)
