"""A simple sequential implementation of MapReduce, as the reference for every job's result."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Any


def run_sequentially(
    records: Iterable[tuple[Any, Any]], map: Callable[..., Any], reduce: Callable[..., Any]
) -> dict[Any, Any]:
    groups: dict[Any, list[Any]] = {}
    for key, value in records:
        for k, v in map(key, value):
            groups.setdefault(normalize_nans(k), []).append(v)
    return {k: reduce(k, values) for k, values in groups.items()}


def normalize_nans(key: Any) -> Any:
    """Replace every NaN in a key with the same object, so that a dict groups all NaNs together."""
    if isinstance(key, float) and key != key:
        return math.nan
    if type(key) is tuple:
        return tuple(map(normalize_nans, key))
    return key


def comparable(results: dict[Any, Any]) -> list[tuple[str, str]]:
    """Convert results to a comparable form that distinguishes types and treats NaNs as equal."""
    return sorted((_text(k), _text(v)) for k, v in results.items())


def _text(value: Any) -> str:
    """Like ``repr``, but the same for equal frozensets in different processes."""
    if type(value) in (tuple, list, frozenset):
        parts = [_text(part) for part in value]
        if type(value) is frozenset:
            parts.sort()
        return f"{type(value).__name__}({', '.join(parts)})"
    return repr(value)
