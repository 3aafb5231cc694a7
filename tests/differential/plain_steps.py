"""The steps of a pipeline as plain loops over lists, written from the manual.

This module and ``plain_reducers.py`` are the oracle, so they must not import the library.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

GetKey = Callable[[Any], Any]

NAN_KEY = object()


def is_nan(value: Any) -> bool:
    return value != value


def as_group_key(value: Any) -> Any:
    """Return a hashable form of a value, in which all NaNs are equal."""
    if isinstance(value, tuple):
        return tuple(map(as_group_key, value))
    if isinstance(value, dict):
        return frozenset(map(as_group_key, value.items()))
    return NAN_KEY if is_nan(value) else value


def as_sort_key(value: Any) -> Any:
    """Return a form of a value in which None is the smallest, and NaN the largest."""
    if isinstance(value, tuple):
        return 1, tuple(map(as_sort_key, value))
    if value is None:
        return (0,)
    return (2,) if is_nan(value) else (1, value)


def group(items: Iterable[Any], get_key: GetKey) -> list[tuple[Any, list[Any]]]:
    groups: dict[Any, tuple[Any, list[Any]]] = {}
    for item in items:
        key = get_key(item)
        _, members = groups.setdefault(as_group_key(key), (key, []))
        members.append(item)
    return list(groups.values())


def group_values(pairs: Iterable[Any]) -> list[tuple[Any, list[Any]]]:
    groups = group(pairs, lambda pair: pair[0])
    return [(key, [value for _, value in members]) for key, members in groups]


def sort(items: list[Any], get_key: GetKey, reverse: bool | list[bool]) -> list[Any]:
    if isinstance(reverse, bool):
        return sorted(items, key=lambda item: as_sort_key(get_key(item)), reverse=reverse)
    for position in reversed(range(len(reverse))):
        items = sort(items, lambda item, at=position: get_key(item)[at], reverse[position])
    return items


def can_match(key: Any, has_several_columns: bool) -> bool:
    """Return whether a join key can have matches. A function's tuple can contain None."""
    if key is None or _contains_nan(key):
        return False
    return not (has_several_columns and None in key)


def _contains_nan(key: Any) -> bool:
    return any(map(_contains_nan, key)) if isinstance(key, tuple) else is_nan(key)


def join(
    left: list[Any],
    right: list[Any],
    keys: tuple[GetKey, GetKey],
    how: str,
    has_several_columns: bool,
) -> Iterator[Any]:
    left_key, right_key = keys
    positions: dict[Any, list[int]] = {}
    for position, item in enumerate(right):
        if can_match(right_key(item), has_several_columns):
            positions.setdefault(right_key(item), []).append(position)
    matched = set()
    for item in left:
        matches = positions.get(left_key(item), [])
        if how in ("semi", "anti"):
            if bool(matches) == (how == "semi"):
                yield item
            continue
        matched.update(matches)
        for position in matches:
            yield item, right[position]
        if not matches and how in ("left", "outer"):
            yield item, None
    if how in ("right", "outer"):
        yield from ((None, item) for at, item in enumerate(right) if at not in matched)


def name_right_columns(left: list[str], right: list[str], shared: list[str]) -> dict[str, str]:
    """Return the name that each column of the right side has in a merged row, except for keys."""
    return {name: f"{name}_right" if name in left else name for name in right if name not in shared}


def merge(
    pair: tuple[Any, Any], left_columns: list[str], right_names: dict[str, str], shared: list[str]
) -> dict[str, Any]:
    left, right = pair
    if left is None:
        left = {name: right[name] if name in shared else None for name in left_columns}
    added = {new: None if right is None else right[old] for old, new in right_names.items()}
    return left | added
