"""Functions of the jobs in test_input_kinds.py: a small module, as each worker imports it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from map_reduce import origin


def names(key: Any, value: Any) -> Iterator[tuple[Any, Any]]:
    """What a record is about, and where it is from."""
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
