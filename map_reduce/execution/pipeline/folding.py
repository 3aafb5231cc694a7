"""Implements ``Pipeline.reduce`` as a ``reduce_by_key`` with a single key."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Iterable
from typing import Any

KEY = "all items"


def with_one_key(item: Any) -> tuple[str, Any]:
    return KEY, item


def fold(
    function: Callable[[Any, Any], Any], initial: tuple[Any, ...], key: str, values: Iterable[Any]
) -> Any:
    """Fold the values with ``function``, starting from a copy of ``initial[0]`` if there is one."""
    return functools.reduce(function, values, *copy.deepcopy(initial))
