"""Job functions for ``test_input_kinds.py``, in a small module that workers import quickly."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from map_reduce import origin


def names(key: Any, value: Any) -> Iterator[tuple[Any, Any]]:
    """Yield each known name in the record, paired with the name of the record's file."""
    assert isinstance(origin().number, int)
    text = value.decode() if isinstance(value, bytes) else str(value)
    for name in ("ann", "bob", "bad"):
        if name in text:
            yield name, Path(origin().file).name


def names_but_one(key: Any, value: Any) -> Any:
    if "bad" in str(value):
        raise ValueError(f"number {origin().number}")
    return names(key, value)


def places(name: str, files: list[str]) -> list[str]:
    return sorted(files)
