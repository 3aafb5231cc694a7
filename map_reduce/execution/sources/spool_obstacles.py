"""Finds the records that can be copied, but whose steps would see something else after spooling."""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from map_reduce.execution.operations.outlines import (
    has_identity,
    iter_values,
    outline_parts,
)
from map_reduce.pickling.markers import get_token

PATH_CHARACTERS_MAX = 1024

PATHS_MAX = 64
"""Maximum number of a record's strings, and of a folder's entries, that are inspected."""

FILE_CLOCK_LAG_S = 0.02
"""Maximum time by which the clock of file systems is behind the system's clock."""


class SpoolObstacles:
    """Inspects the records of one part. It must be created before the reader starts.

    Args:
        list_constants: returns the unchanged objects that several records have in common.
    """

    def __init__(self, list_constants: Callable[[], list[Any]]) -> None:
        self._list_constants = list_constants
        self._start_s = time.time() - FILE_CLOCK_LAG_S

    def find(self, record: Any) -> str:
        """Return why the reader must not run ahead of a record's steps, or "" if it can."""
        for constant in self._list_constants():
            kind: Any = type(constant)
            if has_identity(kind) and get_token(constant) is None:
                return f"they share a {kind.__name__!r}, whose copy would not equal the original"
        for path in islice(_iter_paths(record), PATHS_MAX):
            if self._is_new(path):
                return f"read() has written {os.fspath(path)!r}, and could overwrite or delete it"
        return ""

    def _is_new(self, path: Any) -> bool:
        """Return whether a file, or an entry of a folder, was written after the reader started."""
        try:
            states = [os.stat(path)]
            if stat.S_ISDIR(states[0].st_mode):
                with os.scandir(path) as entries:
                    states += [entry.stat() for entry in islice(entries, PATHS_MAX)]
        except (OSError, ValueError):
            return False
        return any(max(state.st_mtime, state.st_ctime) >= self._start_s for state in states)


def _iter_paths(record: Any) -> Iterator[Any]:
    """Yield the values in a record that could name a file."""
    for _, content in outline_parts([record]).values():
        for value in iter_values(content):
            is_short_string = type(value) is str and 1 < len(value) <= PATH_CHARACTERS_MAX
            if is_short_string or issubclass(type(value), os.PathLike):
                yield value
