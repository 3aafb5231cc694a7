"""Computes the digest under which a call's result is stored: the item, and the files it names."""

from __future__ import annotations

import gc
import os
from collections.abc import Sequence
from itertools import islice
from pathlib import PurePath
from types import ModuleType
from typing import Any

from map_reduce.execution.cache.by_item.file_stamps import read_stamp
from map_reduce.execution.shuffle.disk_list import DiskValues
from map_reduce.execution.shuffle.serialization import SCALARS
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.fingerprints.plain import digest_short
from map_reduce.messages.item_cache import FileStamp

FIELDS_MAX = 10_000
"""Maximum number of an item's values that are searched for paths."""

PATH_CHARACTERS_MAX = 1024


def digest_arguments(digester: ItemDigester, arguments: Sequence[Any]) -> bytes:
    """Return the digest of a call's arguments, or b"" if no later run could compute it."""
    item = arguments[-1]
    values = item[-1] if type(item) is tuple and item else item
    # Reading a large group once more could take longer than the call.
    if isinstance(values, DiskValues):
        return b""
    digester.unknown = ""
    try:
        digest = digester.digest(arguments)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  user classes can raise anything
        return b""
    return b"" if digester.unknown else digest


def is_immutable(value: Any) -> bool:
    """Return True only if no function can change a value."""
    if type(value) is tuple:
        return all(map(is_immutable, value))
    return type(value) is str or type(value) in SCALARS


def list_paths(arguments: Sequence[Any]) -> list[str | PurePath]:
    """Return the values in a call's arguments that can be the path of a file."""
    paths: list[str | PurePath] = []
    fields = [*arguments]
    # This is a breadth-first search, so the list grows during the loop.
    for number, value in enumerate(islice(fields, FIELDS_MAX)):
        kind = type(value)
        if kind is str:
            # Inside an item, a string needs a folder or an extension.
            is_name = number < len(arguments) or "." in value or "/" in value or os.sep in value
            if is_name and len(value) <= PATH_CHARACTERS_MAX and "\n" not in value:
                paths.append(value)
        elif kind in SCALARS:
            continue
        elif issubclass(kind, PurePath):
            paths.append(value)
        elif issubclass(kind, dict):
            fields += islice(dict.values(value), FIELDS_MAX)
        elif kind is list or issubclass(kind, tuple):
            fields += value[:FIELDS_MAX]
        else:
            fields += _list_attributes(value)
    return paths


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


def add_stamps(digest: bytes, stamps: Sequence[FileStamp]) -> bytes:
    """Return the digest of an item together with its files."""
    return digest_short(digest + repr(stamps).encode()) if stamps else digest
