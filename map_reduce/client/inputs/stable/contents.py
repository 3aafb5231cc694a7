"""Describes what is in a split, so that a later run can recognise it."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from map_reduce.messages.cache import ContentStamp, ObjectTokens
from map_reduce.messages.identifiers import digest_of


class SplitContent(NamedTuple):
    """What the cache knows a split by.

    Attributes:
        digest: is equal for two splits only if ``map`` gets equal keys and records from them.
        place: eight hexadecimal digits that are equal if the records also have the same origins.
        files: the names of the files that it is read from, for people; none for other data.
        stamps: see :class:`~map_reduce.messages.cache.CachedSplit`.
        tokens: of the script's classes and markers among its items.
    """

    digest: bytes
    place: str = ""
    files: tuple[str, ...] = ()
    stamps: tuple[ContentStamp, ...] = ()
    tokens: ObjectTokens = ()


def digest_values(*values: object) -> bytes:
    """Return a digest of plain values and messages."""
    return digest_of(msgspec.msgpack.encode(values))


def place_of(*origins: object) -> str:
    """Return the ``place`` of a split whose records come from there."""
    return digest_values(*origins)[:4].hex()
