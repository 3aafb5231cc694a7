"""Calls a function with an item's elements as separate arguments, like ``itertools.starmap``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

from map_reduce.calls import is_async
from map_reduce.pickling.buffers import copy_on_write


def spread(function: Callable[..., Any], arrays: Mapping[int, Any]) -> Callable[[Any], Any]:
    """Adapt a function to take its arguments as one tuple.

    ``server.map`` and ``with_column`` both use this wrapper, so their calls have the same cache
    keys.
    """
    return partial(await_with if is_async(function) else call_with, function, arrays)


def adapt_to_tuple_batches(function: Callable[..., Any]) -> Callable[[Any], Any]:
    """Adapt a function that takes one list per column to take a batch of tuples."""
    return partial(await_with_lists if is_async(function) else call_with_lists, function)


def call_with(
    function: Callable[..., Any], arrays: Mapping[int, Any], arguments: tuple[Any, ...]
) -> Any:
    """Call the function with the unpacked ``arguments``.

    ``arrays`` maps argument positions to arrays that all calls share. Each call receives a copy.
    """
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


def call_with_lists(function: Callable[..., Any], batch: list[tuple[Any, ...]]) -> Any:
    return function(*map(list, zip(*batch, strict=True)))


async def await_with_lists(function: Callable[..., Any], batch: list[tuple[Any, ...]]) -> Any:
    return await call_with_lists(function, batch)
