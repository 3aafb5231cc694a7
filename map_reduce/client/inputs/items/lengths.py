"""Asks the user's data for its length."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from map_reduce.errors import InputTypeError


def find_length(data: Any) -> int | None:
    """Return the number of items, or None if the data cannot tell it.

    Having ``__len__`` is not enough. It fails for a generator in tqdm, for a data loader over a
    stream, and for a range that is longer than any index, yet a loop over each of them works.
    """
    try:
        return len(data)
    except Exception:  # noqa: BLE001  each library raises an error of its own choice
        return None


def count_items(iterables: Sequence[Iterable[Any]]) -> int | None:
    """Return the number of calls that ``server.map`` makes, if it is known.

    Raises:
        InputTypeError: there is no iterable, or an argument is not one.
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
