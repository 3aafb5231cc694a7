"""Records how a call has changed the columns of its row, so that a reuse can repeat the change."""

from __future__ import annotations

from typing import Any

_MISSING = object()


def find_edit(before: dict[Any, Any], row: dict[Any, Any], result: Any) -> tuple[Any, ...]:
    """Return the edit that turns a shallow copy of a row into the row. It is plain data."""
    changed = {
        name: value for name, value in row.items() if before.get(name, _MISSING) is not value
    }
    return [*row], changed, result is row


def apply_edit(edit: tuple[Any, ...], row: dict[Any, Any], result: Any) -> Any:
    """Change a row as the stored call did, and return the call's result."""
    names, changed, returns_row = edit
    edited = {name: changed[name] if name in changed else row[name] for name in names}
    row.clear()
    row.update(edited)
    return row if returns_row else result
