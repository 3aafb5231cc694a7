"""Computes the digest under which a call's result is stored: the item, and the files it names."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from map_reduce.execution.shuffle.disk_list import DiskValues
from map_reduce.execution.shuffle.serialization import SCALARS
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.fingerprints.plain import digest_short
from map_reduce.messages.item_cache import FileStamp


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


def add_stamps(digest: bytes, stamps: Sequence[FileStamp]) -> bytes:
    """Return the digest of an item together with its files."""
    return digest_short(digest + repr(stamps).encode()) if stamps else digest
