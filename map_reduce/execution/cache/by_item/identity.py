"""Computes the digest under which a call's result is stored."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from map_reduce.execution.shuffle.disk_list import DiskValues
from map_reduce.execution.shuffle.serialization import SCALARS
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.fingerprints.plain import digest_short
from map_reduce.messages.call_cache import FileState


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


def add_contents(digest: bytes, states: Sequence[FileState]) -> bytes:
    """Return the digest of an item together with the contents of its files."""
    return digest_short(b"".join([digest, *(state.content or state.stamp for state in states)]))
