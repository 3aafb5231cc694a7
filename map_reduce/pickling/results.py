"""Reads the results of reduce tasks: in a script, or in the workers of a job that uses them.

A task's results are a series of pickled ``([keys], [values])`` (``workers/segments.py``). Compiled
code puts plain ones straight into a dict; pickle reads all others.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable, Iterable, Iterator
from typing import Any, BinaryIO

from map_reduce.errors import BadKeyError, UserCodeError
from map_reduce.kernel import compiled
from map_reduce.machine import not_collecting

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


def dict_from(
    parts: Iterable[tuple[bytes, int]], job_id: str, load_next: LoadNext = pickle.load
) -> dict[Any, Any]:
    """Do the same with parts that are in memory. The pickle of a broadcast calls this function."""
    return dict_in(((io.BytesIO(data), records) for data, records in parts), job_id, load_next)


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
