"""Calls a function with the elements of an item as its arguments, for ``server.map``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any


def call_with(function: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    return function(*arguments)


async def await_with(function: Callable[..., Awaitable[Any]], arguments: tuple[Any, ...]) -> Any:
    return await function(*arguments)
