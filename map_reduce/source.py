"""Defines ``Source``, the input whose records come from the user's own function."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from typing import Any, Generic, TypeVar

from map_reduce.errors import InputTypeError, with_article

_Part = TypeVar("_Part")
_Record_co = TypeVar("_Record_co", covariant=True)


class Source(Generic[_Record_co]):
    """Your own format as input. Each item is a record that ``read`` yields for one of the parts.

    >>> from map_reduce import ServerInterface, Source
    >>> def read(month):
    ...     for day in (1, 2):
    ...         yield f"{month}-{day:02}"
    >>> ServerInterface().read(Source(["2026-01", "2026-02"], read)).collect()
    ['2026-01-01', '2026-01-02', '2026-02-01', '2026-02-02']

    Args:
        parts: picklable values that can be read independently, such as paths or ranges of keys.
            They are listed at the start of each run. An iterator is listed only once.
        read: takes a part, and yields or returns its records. It runs in a worker, and later steps
            see each record as a ``for`` loop would.
        version: takes a part, and returns a value that changes whenever the part's records or their
            order change. It runs in the script. With the cache, a part is read again only if its
            version or the code has changed. A part that is the path of a file needs no version.
            Any other part without one is read in every run.

    Raises:
        InputTypeError: an argument has the wrong type.
    """

    def __init__(
        self,
        parts: Iterable[_Part],
        read: Callable[[_Part], Iterable[_Record_co]],
        *,
        version: Callable[[_Part], object] | None = None,
    ) -> None:
        _check_parts(parts)
        _check_function("read", read)
        if version is not None:
            _check_function("version", version)
        self._parts: Iterable[Any] = [*parts] if isinstance(parts, Iterator) else parts
        self._read: Callable[[Any], Iterable[_Record_co]] = read
        self._version: Callable[[Any], object] | None = version

    def __repr__(self) -> str:
        # A partial has no name of its own, and its arguments can contain credentials.
        function = getattr(self._read, "func", self._read)
        return f"Source({getattr(function, '__name__', type(function).__name__)})"


def _check_parts(parts: object) -> None:
    kind = with_article(type(parts).__name__)
    if isinstance(parts, str | bytes | os.PathLike):
        raise InputTypeError(
            f"the parts of a Source are {kind}, not a list. For a single part, pass [part]. For a "
            "pattern, pass sorted(glob.glob(pattern))"
        )
    if isinstance(parts, Set) and not isinstance(parts, type({}.keys()) | type({}.items())):
        raise InputTypeError(f"the parts of a Source are {kind}, which has no order; sort them")
    if isinstance(parts, Mapping):
        raise InputTypeError(
            f"the parts of a Source are {kind}; pass its keys(), values() or items(), or [part] if "
            "it is a single part"
        )
    if not isinstance(parts, Iterable):
        raise InputTypeError(
            f"the parts of a Source are {kind}; pass a list, as in Source(parts, read)"
        )


def _check_function(name: str, function: object) -> None:
    if not callable(function):
        raise InputTypeError(
            f"{name} must be a function that takes a part, but it is "
            f"{with_article(type(function).__name__)}"
        )
    if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
        raise InputTypeError(
            f"{name} cannot be an async function; write it with def, and call asyncio.run() in it"
        )
