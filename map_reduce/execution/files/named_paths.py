"""Finds the files and folders that an item or a result names."""

from __future__ import annotations

import gc
import os
import re
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import PurePath
from types import ModuleType
from typing import Any

from map_reduce.execution.shuffle.serialization import SCALARS
from map_reduce.pickling.ownership import is_user_class, unwrap_watched

PATH_CHARACTERS_MAX = 1024

_SYSTEM_FOLDER = re.compile("/(bin|dev|etc|home|lib|media|opt|proc|root|run|sys|tmp|usr|var)/?")
"""Such a string is the key of a web log far more often than an input, and it can be huge."""

_COLLECTIONS = (list, tuple, set, frozenset, deque)

_access: Callable[[str, int], bool] = unwrap_watched(os.access)
"""A search is not a read, and must not pay for reporting one."""


def list_paths(values: Sequence[Any]) -> list[str]:
    """Return the paths in some values that exist, or that can appear later.

    A string inside another value needs a folder or an extension, because a word or the "/home" of a
    web log names a file only by chance. A missing file needs an existing folder, or a ``Path``.
    """
    paths: dict[str, None] = {}
    checked = set()
    for value, is_whole in iter_leaves(values, (str, PurePath, os.DirEntry)):
        if isinstance(value, str):
            text = str.__str__(value)
            is_name = is_whole or "." in text or "/" in text[1:] or os.sep in text[1:]
            is_short = len(text) <= PATH_CHARACTERS_MAX and "\n" not in text
            if not (is_name and is_short and text.strip("./")) or text in checked:
                continue
            checked.add(text)
            if _SYSTEM_FOLDER.fullmatch(text):
                continue
            if _exists(text) or ((folder := os.path.dirname(text)).strip("/") and _exists(folder)):
                paths[text] = None
        else:
            paths[os.fsdecode(value)] = None
    return [*filter(_is_valid, paths)] if paths else []


def _is_valid(path: str) -> bool:
    try:
        return b"\0" not in os.fsencode(path)
    except UnicodeError:
        return False


def _exists(path: str) -> bool:
    try:
        # Unlike os.path.exists, this raises no exception for a missing file, which saves a third.
        return _access(path, os.F_OK)
    except ValueError:
        return False


def iter_leaves(values: Sequence[Any], kinds: tuple[type, ...]) -> Iterator[tuple[Any, bool]]:
    """Yield each object of some types, and whether it is one of the values itself."""
    found = [*values]
    seen: set[int] = set()
    # This is a breadth-first search, so the list grows during the loop.
    for number, value in enumerate(found):
        kind = type(value)
        if issubclass(kind, kinds):
            yield value, number < len(values)
        elif kind not in SCALARS and id(value) not in seen:
            seen.add(id(value))
            found += _list_parts(value)


def _list_parts(value: Any) -> Iterable[Any]:
    """Return the parts of a container or a plain object, without running the user's code."""
    kind: Any = type(value)
    if issubclass(kind, dict):
        return dict.values(value)
    for base in _COLLECTIONS:
        if issubclass(kind, base):
            return base.__iter__(value)
    package = str(kind.__module__).partition(".")[0]
    if package in ("numpy", "pandas", "polars", "pyarrow"):
        return _list_cells(value, package)
    if issubclass(kind, type | ModuleType) or not (is_user_class(kind) or package == "types"):
        return ()
    return gc.get_referents(value)


def _list_cells(value: Any, package: str) -> Iterable[Any]:
    """Return the columns of a frame, or the values of an array or a column that can hold text."""
    name = type(value).__name__
    if package == "numpy":
        is_array = isinstance(value, sys.modules["numpy"].ndarray | sys.modules["numpy"].void)
        return value.ravel().tolist() if is_array and value.dtype.kind in "OUTV" else ()
    if package == "pandas" and name == "DataFrame":
        return [value.index, *(column for _, column in value.items())]
    if package == "pandas":
        is_column = name in ("Series", "Index")
        return value.tolist() if is_column and value.dtype.kind in "OU" else ()
    if name in ("DataFrame", "Table", "RecordBatch"):
        return [*(value.get_columns() if package == "polars" else value.columns)]
    if name == "Series":
        return () if value.dtype.is_numeric() else value.to_list()
    has_text = hasattr(value, "to_pylist") and "string" in str(getattr(value, "type", ""))
    return value.to_pylist() if has_text else ()
