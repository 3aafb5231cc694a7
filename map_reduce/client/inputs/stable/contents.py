"""Describes what is in a split, so that a later run can recognise it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import astuple, replace

from map_reduce.messages.cache import ContentStamp, ObjectTokens
from map_reduce.messages.identifiers import digest_of
from map_reduce.messages.splits import TextFormat


class SplitContent(NamedTuple):
    """What the cache knows a split by.

    Attributes:
        digest: is equal for two splits only if ``map`` gets equal keys and records from them.
        place: eight hexadecimal digits that are equal if the records also have the same origins.
        files: the names of the files that it is read from, for people; none for other data.
        stamps: see :class:`~map_reduce.messages.cache.CachedSplit`.
        tokens: of the script's classes and markers among its items.
        list_other_digests: returns the digests of equal items whose results can be reused too.
        released: its digests in the releases 0.6.0, 0.5.0 and 0.4.0, if one of them differs from
            ``digest``. The cache looks for entries under these too.
    """

    digest: bytes
    place: str = ""
    files: tuple[str, ...] = ()
    stamps: tuple[ContentStamp, ...] = ()
    tokens: ObjectTokens = ()
    list_other_digests: Callable[[], Iterable[bytes]] = tuple
    released: tuple[bytes, ...] = ()

    @property
    def digests(self) -> tuple[bytes, ...]:
        """Its digest today, and in 0.6.0, 0.5.0 and 0.4.0."""
        return self.digest, *(self.released or (self.digest,) * 3)

    def depending_on(self, *values: object) -> SplitContent:
        """Return a content whose digests also depend on some plain values."""
        released = tuple(digest_values(digest, *values) for digest in self.released)
        return self._replace(digest=digest_values(self.digest, *values), released=released)


def digest_values(*values: object) -> bytes:
    """Return a digest of plain values and messages."""
    return digest_of(msgspec.msgpack.encode(values))


def format_for_keys(format: TextFormat) -> tuple[object, ...]:
    """Return a format as it counts for the cache.

    Without rules for cells, that is what the releases before them have encoded. The numbers of
    converters mean nothing in another run: :func:`with_converters` adds their code instead.
    """
    *rows, cells, _, partitions, _ = astuple(format.rows)  # a feed's key has the unread columns
    if cells is not None:
        types = tuple(replace(one, function=0) for one in cells.types)
        *rules, named, _, empty_rows = astuple(replace(cells, types=types))  # _ is for a warning
        rows.append([*rules, named] if named else rules)
        if empty_rows == "skip":
            rows.append({"empty_rows": empty_rows})
    if partitions:
        rows.append({"partitions": partitions})
    return (*astuple(format)[:-1], rows)


def with_converters(
    contents: Sequence[SplitContent | None], converters: Iterable[object]
) -> list[SplitContent | None]:
    """Return the contents of splits whose cells these functions convert."""
    from map_reduce.fingerprints import fingerprint_items  # late: only for a job with a cache

    code = fingerprint_items([*converters])
    return [
        content and content.depending_on(code.digest)._replace(tokens=content.tokens + code.tokens)
        for content in contents
    ]


def place_of(*origins: object) -> str:
    """Return the ``place`` of a split whose records come from there."""
    return digest_values(*origins)[:4].hex()
