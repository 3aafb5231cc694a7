"""Finds a column whose name is spelled in another way: ``Unit Price`` for ``unit_price``."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Any


def fold_name(name: str) -> str:
    """Return what all spellings of a name share: it has no capitals, spaces or underscores."""
    return "".join(name.casefold().replace("_", " ").split()) or name


def find_name(name: object, names: Iterable[Any]) -> str | None:
    """Return the name itself if it is among ``names``, or else its only other spelling there."""
    return _find_name(name, tuple(names)) if isinstance(name, str) else None


@lru_cache(maxsize=256)
def _find_name(name: str, names: tuple[Any, ...]) -> str | None:
    if name in names:
        return name
    folded = fold_name(name)
    found = [other for other in names if isinstance(other, str) and fold_name(other) == folded]
    return found[0] if len(found) == 1 else None


class AnySpellingRow(dict[str, Any]):
    """A row with the names of its own file, in which ``row[name]`` finds other spellings, too."""

    __slots__ = ()

    def __missing__(self, name: str) -> Any:
        if (found := find_name(name, self)) is None:
            raise KeyError(name)
        return self[found]
