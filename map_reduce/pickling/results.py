"""Reads the pickled results of reduce tasks.

A task's results are a series of pickled ``([keys], [values])``, as
``execution/reduce/output_writer.py`` writes them. Compiled code puts plain ones straight into a
dict; pickle reads all others.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, BinaryIO

from map_reduce._legacy import serve_former_names
from map_reduce.errors import BadKeyError, UserCodeError
from map_reduce.util.gc_pause import gc_paused
from map_reduce.util.native import compiled

Lists = tuple[list[Any], list[Any]]
"""Keys, and the result for each key."""


LoadNext = Callable[[BinaryIO], Any]
"""Returns the value of a file's next pickle."""

Parts = Sequence[tuple[bytes, int]]
"""The bytes of each task's results, and how many results they are."""

_FRAME_HEADER = pickle.PROTO + b"\x05" + pickle.FRAME

_BODY_OFFSET = len(_FRAME_HEADER) + 8

_PLAIN_PREFIXES = (pickle.EMPTY_LIST + pickle.MARK, pickle.EMPTY_LIST * 2)


def read_result_lists(file: BinaryIO, job_id: str, load_next: LoadNext) -> Iterator[Lists]:
    """Yield the results from the file's position to its end.

    Raises:
        UserCodeError: the results do not unpickle in this process.
    """
    start = file.tell()
    end = file.seek(0, io.SEEK_END)
    file.seek(start)
    while file.tell() < end:
        try:
            with gc_paused():
                keys, values = load_next(file)
        except Exception as error:  # a user's class can raise anything while it unpickles
            raise UserCodeError(
                f"the results of job {job_id} cannot be unpickled here: "
                f"{type(error).__name__}: {error}"
            ) from error
        yield keys, values


def read_result_dict(
    parts: Iterable[tuple[BinaryIO, int]], job_id: str, load_next: LoadNext
) -> dict[Any, Any]:
    """Return the results of all parts, in order. Each part comes with its number of results.

    Raises:
        BadKeyError: several results have equal keys.
        UserCodeError: as :func:`read_result_lists`.
    """
    # A dict that has had another key than a str keeps the hashes of its keys. So it need not read
    # all over memory to tell keys apart, and a large one is filled a fifth sooner.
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
    """Read the results that compiled code can read, and move on to the rest."""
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
    """Whether compiled code has written all these pickles, so that they hold only text, numbers and
    the like. Each of them is one frame, and unlike pickle it does not memoize the first list."""
    at = 0
    while data.startswith(_FRAME_HEADER, at) and data.startswith(
        _PLAIN_PREFIXES, at + _BODY_OFFSET
    ):
        at += _BODY_OFFSET + int.from_bytes(
            data[at + len(_FRAME_HEADER) : at + _BODY_OFFSET], "little"
        )
    return at == len(data)


def load_result_dict(
    parts: Parts, job_id: str, load_next: LoadNext = pickle.load
) -> dict[Any, Any]:
    """Return the results of parts that are in memory, as :func:`read_result_dict` does."""
    return read_result_dict(
        ((io.BytesIO(data), records) for data, records in parts), job_id, load_next
    )


serve_former_names(__name__)
