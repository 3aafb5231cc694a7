"""Matches column names loosely, so that ``unit_price`` finds the column ``Unit Price``."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Any


def fold_name(name: str) -> str:
    """Normalise a column name by case-folding it and removing its spaces and underscores."""
    return "".join(name.casefold().replace("_", " ").split()) or name


def find_name(name: object, names: Iterable[Any]) -> str | None:
    """Return ``name`` if it is in ``names``, else its unique loose match there, else None."""
    return _find_name(name, tuple(names)) if isinstance(name, str) else None


@lru_cache(maxsize=256)
def _find_name(name: str, names: tuple[Any, ...]) -> str | None:
    if name in names:
        return name
    folded = fold_name(name)
    found = [other for other in names if isinstance(other, str) and fold_name(other) == folded]
    return found[0] if len(found) == 1 else None


class AnySpellingRow(dict[str, Any]):
    """A row that keeps its file's column names, but accepts other spellings in ``row[name]``."""

    __slots__ = ()

    def __missing__(self, name: str) -> Any:
        if (found := find_name(name, self)) is None:
            raise KeyError(name)
        return self[found]


class AssignedRow(AnySpellingRow):
    """An :class:`AnySpellingRow` with new columns. It is pickled as a plain dict.

    A step with call limits reads stored items, and their class is part of its paid results' keys.
    """

    __slots__ = ()

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (), None, None, iter(self.items())
