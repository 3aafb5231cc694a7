"""Hints for a step that treats a pair as a row.

A worker does not know which step has made a pair, so the hint depends on the pair's shape.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def is_pair(item: Any) -> bool:
    return type(item) is tuple and len(item) == 2


def find_pair_hint(item: Any) -> str:
    """Return how to get rows instead of this pair, or "" if the item is not a pair."""
    if not is_pair(item):
        return ""
    if isinstance(item[1], list):
        return (
            "the item is a (key, items) pair, not a row. If it comes from group_by(key), replace "
            'that step with aggregate(key, total=("amount", reducers.sum)) or '
            "map_groups(key, lambda rows: rows[:2]), or continue with map_values(len)"
        )
    sides = [side for side in item if side is not None]
    if sides and all(isinstance(side, Mapping) for side in sides):
        return (
            "the item is a (left, right) pair, not a row. If it comes from a join, pass merge=True "
            "to join"
        )
    hint = (
        "the item is a (key, value) pair, not a row. Select its parts by position, as in "
        "sort(key=1) or map(lambda pair: pair[1])"
    )
    if type(item[1]) is int:
        hint += ". For rows of counts, write aggregate(key, count=reducers.count)"
    return hint
