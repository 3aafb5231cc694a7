"""Compares results strictly: by value and by type, with NaN equal to NaN."""

from __future__ import annotations

from collections import Counter
from datetime import datetime
from typing import Any

SHOWN_ITEMS_MAX = 3
SHOWN_CHARACTERS_MAX = 600


def freeze(value: Any, orders_columns: bool = True) -> Any:
    """Return a hashable form of a value that also distinguishes types and UTC offsets."""
    kind = type(value)
    if kind is dict:
        cells = [(name, freeze(cell, orders_columns)) for name, cell in value.items()]
        return kind, tuple(cells) if orders_columns else frozenset(cells)
    if kind is list or kind is tuple:
        return kind, tuple(freeze(part, orders_columns) for part in value)
    if kind is datetime:
        return kind, value.isoformat()
    return kind, value if value == value else "NaN"


def describe_difference(
    actual: list[Any], expected: list[Any], is_ordered: bool, orders_columns: bool = True
) -> str | None:
    """Return how two lists differ, or None if they do not."""
    actual_forms = [freeze(item, orders_columns) for item in actual]
    expected_forms = [freeze(item, orders_columns) for item in expected]
    if actual_forms == expected_forms:
        return None
    actual_counts = Counter(actual_forms)
    expected_counts = Counter(expected_forms)
    if actual_counts != expected_counts:
        lines = [f"got {len(actual)} items, expected {len(expected)}"]
        lines += _show_some("unexpected", actual, actual_forms, actual_counts - expected_counts)
        lines += _show_some("missing", expected, expected_forms, expected_counts - actual_counts)
        return "\n".join(lines)
    if not is_ordered:
        return None
    index = next(at for at, form in enumerate(actual_forms) if form != expected_forms[at])
    return (
        f"the order differs at item {index}\n"
        f"  got: {_show(actual[index])}\n  expected: {_show(expected[index])}"
    )


def _show_some(label: str, items: list[Any], forms: list[Any], surplus: Counter[Any]) -> list[str]:
    chosen = [item for item, form in zip(items, forms, strict=True) if form in surplus]
    shown = sorted(map(_show, chosen))[:SHOWN_ITEMS_MAX]
    return [f"{surplus.total()} {label}", *(f"  {text}" for text in shown)]


def _show(item: Any) -> str:
    return repr(item)[:SHOWN_CHARACTERS_MAX]
