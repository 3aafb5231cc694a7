"""Calls a function with the elements of an item as its arguments, for ``server.map``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any


def call_with(
    function: Callable[..., Any], arrays: Mapping[int, Any], arguments: tuple[Any, ...]
) -> Any:
    """``arrays``: arguments that all calls have, by their places. Each call gets a copy."""
    if arrays:
        arguments = tuple(
            arrays[place].copy("K") if place in arrays else value
            for place, value in enumerate(arguments)
        )
    return function(*arguments)


async def await_with(
    function: Callable[..., Awaitable[Any]], arrays: Mapping[int, Any], arguments: tuple[Any, ...]
) -> Any:
    return await call_with(function, arrays, arguments)
