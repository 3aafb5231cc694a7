"""Adds a hint to Python's errors for ``len(pipeline)`` and ``pipeline["a"]``.

A pipeline cannot have ``__len__`` or ``__getitem__``, not even to raise an error: pandas, Polars
and pyarrow would treat it as a sequence, and no longer iterate over it. However, Python's own
errors include the name that the class was created with, so the hint is made part of that name.
"""

from __future__ import annotations

from typing import Any

_HINT = 'for len, write count(); for ["a"], select("a") or assign(a=f); for [:5], take(5)'


class WithOperatorHints(type):
    """A metaclass that adds a hint to the class name shown in the interpreter's own errors."""

    def __new__(cls, name: str, bases: tuple[type, ...], namespace: dict[str, Any]) -> Any:
        return super().__new__(cls, f"{name} ({_HINT})", bases, {"__qualname__": name, **namespace})

    @property
    def __name__(cls) -> str:  # type: ignore[override]
        return cls.__qualname__.rpartition(".")[2]
