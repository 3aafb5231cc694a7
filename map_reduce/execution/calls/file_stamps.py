"""Finds the files and folders that an item names, and describes their current state."""

from __future__ import annotations

import gc
import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import PurePath
from types import ModuleType
from typing import Any

from map_reduce.execution.shuffle.serialization import SCALARS
from map_reduce.fingerprints.plain import digest_short
from map_reduce.messages.item_cache import FileStamp
from map_reduce.writers.frame_items import is_frame_class
from map_reduce.writers.values import frame_rows

FOLDER_FILES_MAX = 1000
"""Maximum number of entries that are inspected in a folder."""

FIELDS_MAX = 10_000
"""Maximum number of values that are searched in an item, or in one row of a batch or a group."""

SAMPLED_ROWS = 64
"""Number of rows that decide whether all rows of a batch, a group or a frame are searched."""

PATH_CHARACTERS_MAX = 1024


def list_paths(arguments: Sequence[Any], *, is_row: bool = False) -> list[str | PurePath]:
    """Return the values in a call's arguments that can be the path of a file.

    Args:
        is_row: whether the arguments are only rows inside an item.
    """
    paths: list[str | PurePath] = []
    fields = [*arguments]
    items = 0 if is_row else len(arguments)
    # This is a breadth-first search, so the list grows during the loop.
    for number, value in enumerate(islice(fields, FIELDS_MAX)):
        kind: Any = type(value)
        if kind is str:
            # Inside an item, a string needs a folder or an extension.
            is_name = number < items or "." in value or "/" in value or os.sep in value
            if is_name and len(value) <= PATH_CHARACTERS_MAX and "\n" not in value:
                paths.append(value)
        elif kind in SCALARS:
            continue
        elif issubclass(kind, PurePath):
            paths.append(value)
        elif issubclass(kind, dict):
            fields += islice(dict.values(value), FIELDS_MAX)
        elif not (kind is list or issubclass(kind, tuple) or is_frame_class(kind)):
            fields += _list_attributes(value)
        elif not is_row and len(value) > SAMPLED_ROWS and _has_files(value):
            paths += (path for row in _to_rows(value) for path in list_paths([row], is_row=True))
        else:
            fields += _to_rows(value[: SAMPLED_ROWS if is_frame_class(kind) else FIELDS_MAX])
    return paths


def _has_files(rows: Any) -> bool:
    """Return whether the first or the last rows of a sequence or a frame name an existing file."""
    count = SAMPLED_ROWS // 2
    sample = [*_to_rows(rows[:count]), *_to_rows(rows[len(rows) - count :])]
    return any(map(os.path.isfile, list_paths(sample, is_row=True)))


def _to_rows(rows: Any) -> Sequence[Any]:
    if isinstance(rows, list | tuple):
        return rows
    try:
        return frame_rows(rows) or []
    except ValueError:
        # Two columns have the same name.
        return []


def _list_attributes(value: Any) -> list[Any]:
    """Return the attributes of a dataclass or a plain object, without running any of its code."""
    if isinstance(value, type | ModuleType) or callable(value):
        return []
    referents = gc.get_referents(value)
    return [one for one in referents if type(one) in (str, dict, list) or isinstance(one, PurePath)]


def read_stamps(paths: Sequence[str | PurePath], item: Any) -> list[FileStamp]:
    """Return the stamp of each path that exists."""
    stamps = []
    for path in paths:
        # A field such as the "/" of a web log names a folder only by chance.
        if stamp := read_stamp(path, can_be_folder=path is item or isinstance(path, PurePath)):
            stamps.append((os.fsencode(path), stamp))
    return stamps


def is_awaited(path: str | PurePath) -> bool:
    """Return whether a value names a missing file that can appear later, unlike a URL or a word."""
    folder = os.path.dirname(path)
    is_path = isinstance(path, PurePath) or (len(folder) > 1 and os.path.isdir(folder))
    return is_path and not os.path.exists(path)


def read_stamp(path: str | PurePath, *, can_be_folder: bool = True) -> bytes:
    """Return a digest of sizes and modification times, or b"" if there is no such file."""
    try:
        status = os.stat(path)
    except (OSError, ValueError):
        return b""
    if not stat.S_ISDIR(status.st_mode):
        return digest_short(repr((status.st_size, status.st_mtime_ns)).encode())
    if not can_be_folder:
        return b""
    return digest_short(ascii([*islice(_iter_entries(path), FOLDER_FILES_MAX)]).encode())


def _iter_entries(folder: str | PurePath) -> Iterator[object]:
    for parent, folders, names in os.walk(folder):
        folders.sort()
        yield os.path.relpath(parent, folder)
        for name in sorted(names):
            # A file that has just been deleted is not part of the folder.
            with suppress(OSError):
                status = os.stat(os.path.join(parent, name))
                yield name, status.st_size, status.st_mtime_ns
