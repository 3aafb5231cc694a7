"""Finds the file paths among the items of a cached run, for ``client/cache/edited_files.py``.

A path is an item, or a field of a tuple, list or dict. Only the file system can determine whether
a string is a path, so the search stops early if the first strings do not exist. No user code runs.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterable
from pathlib import PosixPath, WindowsPath
from typing import Any, NamedTuple

from map_reduce.fingerprints.items import digest_builtin_item

PROBES = 8
"""Number of initial items that are searched for a path, and of misses allowed for each hit."""

FIELDS_MAX = 64
"""Maximum number of fields to search in an item."""

_FILE_NAME = re.compile(r"(?!(?:\w+:)?//).{0,1024}(?:[/\\][^/\\\n]{1,255}|\.[A-Za-z]\w{0,9})")
"""Matches a string with a folder or a file extension, except for a URL."""


class PathItem(NamedTuple):
    """A path in an item.

    Attributes:
        position: the item's position among the items that were searched together.
        digest: identifies the whole item, or is None if it has fields that are not plain data.
    """

    position: int
    path: str
    digest: bytes | None


class PathFinder:
    """Searches the items of one input, in order."""

    def __init__(self) -> None:
        self._items_seen = 0
        # For each field position, the number of values that were paths, and that were not.
        self._hits: Counter[int] = Counter()
        self._misses: Counter[int] = Counter()

    def find(self, items: Iterable[Any]) -> list[PathItem]:
        """Return the paths in the input's next items."""
        found: list[PathItem] = []
        for position, item in enumerate(items):
            if self._items_seen >= PROBES and not self._hits:
                break
            self._items_seen += 1
            fields = _list_fields(item)
            paths = []
            for column, field in enumerate(fields[:FIELDS_MAX]):
                if self._is_path(column, field, is_in_row=field is not item):
                    self._hits[column] += 1
                    paths.append(field)
            if paths:
                plain = [str(field) if _is_path_object(field) else field for field in fields]
                digest = digest_builtin_item([type(paths[0]) is str, *plain])
                found += (PathItem(position, str(path), digest) for path in paths)
        return found

    def _is_path(self, column: int, value: Any, *, is_in_row: bool) -> bool:
        if type(value) is not str:
            return _is_path_object(value)
        if self._misses[column] >= PROBES * (self._hits[column] + 1):
            return False
        if _FILE_NAME.fullmatch(value):
            is_path = os.path.exists(value)
        else:
            # A row can have many strings, so only the likely ones are worth a system call.
            is_path = not is_in_row and "/" not in value and os.path.isfile(value)
        if not is_path:
            self._misses[column] += 1
        return is_path


def _is_path_object(value: Any) -> bool:
    # A subclass can override __str__, and a metaclass can override __eq__.
    return type(value) is PosixPath or type(value) is WindowsPath


def _list_fields(item: Any) -> list[Any]:
    if type(item) is dict:
        return [*item.values()]
    if issubclass(type(item), tuple):
        # A subclass can override __iter__.
        return [*tuple.__iter__(item)]
    return item if type(item) is list else [item]
