"""Calls a function with the elements of an item as its arguments, for ``server.map``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from map_reduce.pickling.buffers import copy_on_write


def call_with(
    function: Callable[..., Any], arrays: Mapping[int, Any], arguments: tuple[Any, ...]
) -> Any:
    """``arrays``: arguments that all calls have, by their places. Each call gets a copy."""
    if arrays:
        arguments = tuple(
            _copy(arrays[place]) if place in arrays else value
            for place, value in enumerate(arguments)
        )
    return function(*arguments)


def _copy(array: Any) -> Any:
    from map_reduce.pickling.pickler import is_writable_memmap

    return array if is_writable_memmap(array) else copy_on_write(array)


async def await_with(
    function: Callable[..., Awaitable[Any]], arrays: Mapping[int, Any], arguments: tuple[Any, ...]
) -> Any:
    return await call_with(function, arrays, arguments)
