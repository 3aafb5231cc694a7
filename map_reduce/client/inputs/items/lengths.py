"""Determines the number of calls that ``server.map`` makes for its iterables."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from map_reduce.client.inputs.items.chunking import find_length, is_standard_collection
from map_reduce.errors import InputTypeError


def has_exact_length(data: Any) -> bool:
    """Return whether iterating over ``data`` is certain to yield ``len(data)`` items.

    This holds for lists and arrays. A data frame, in contrast, counts its rows but yields its
    columns.
    """
    is_array = hasattr(type(data), "dtype") and hasattr(type(data), "shape")
    return (is_array or is_standard_collection(data)) and find_length(data) is not None


def count_items(iterables: Sequence[Iterable[Any]]) -> int | None:
    """Return the number of calls that ``server.map`` will make, or None if it is unknown.

    Raises:
        InputTypeError: no iterable was passed, or an argument is not iterable.
    """
    if not iterables:
        raise InputTypeError("map needs the items after the function: server.map(function, items)")
    for iterable in iterables:
        if not (hasattr(iterable, "__iter__") or hasattr(iterable, "__getitem__")):
            raise InputTypeError(
                f"map needs a list or another iterable of items, not {type(iterable).__name__}"
            )
    lengths = [length for length in map(find_length, iterables) if length is not None]
    return min(lengths) if len(lengths) == len(iterables) else None
