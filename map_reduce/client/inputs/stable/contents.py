"""Describes the content of a split, so that a later run can find the split in the cache."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import astuple, replace

from map_reduce.messages.cache import ContentStamp, ObjectTokens
from map_reduce.messages.identifiers import digest_of
from map_reduce.messages.splits import TextFormat


class SplitContent(NamedTuple):
    """The description by which the cache identifies a split.

    Attributes:
        digest: equal for two splits only if ``map`` receives equal keys and records from them.
        place: the split's location, as eight hexadecimal digits. It is equal for two splits if
            their records also have the same origins.
        files: the display names of the files that the split reads. Empty for other data.
        stamps: see :class:`~map_reduce.messages.cache.CachedSplit`.
        tokens: the tokens of the script's classes and markers that occur in the split's items.
        former: the digests of the same files under other paths (``client/cache/moved_files.py``).
        unknown: the parts of the items that make ``digest`` differ in every run, if there are any.
        pathless: for whole files, whose keys are their paths, a digest of the records alone.
    """

    digest: bytes
    place: str = ""
    files: tuple[str, ...] = ()
    stamps: tuple[ContentStamp, ...] = ()
    tokens: ObjectTokens = ()
    former: tuple[bytes, ...] = ()
    unknown: str = ""
    pathless: bytes = b""

    @property
    def digests(self) -> tuple[bytes, ...]:
        """The digests under which the split can have entries."""
        return self.digest, *self.former

    def with_dependencies(self, *values: object) -> SplitContent:
        """Return a copy whose digests also depend on the given plain values."""
        former = tuple(digest_values(digest, *values) for digest in self.former)
        return self._replace(digest=digest_values(self.digest, *values), former=former)


def digest_values(*values: object) -> bytes:
    """Return a digest of the msgpack encoding of the given values."""
    return digest_of(msgspec.msgpack.encode(values))


def get_format_key_fields(format: TextFormat) -> tuple[object, ...]:
    """Return the fields of a file format that enter cache keys.

    For a format without cell rules, the result matches the encoding of the releases that predate
    them. Converter ids are omitted, because they are meaningless in another run.
    :func:`with_converters` adds the converters' code instead.
    """
    # The unread columns are omitted, because they are part of the feed's key.
    *rows, cells, _, partitions, _, found_partitions, skip_last, confirmed, _ = astuple(format.rows)
    if cells is not None:
        types = tuple(
            replace(one, form="", function=0) if one.function else one for one in cells.types
        )
        # The omitted field can only cause an error.
        *rules, named, _, empty_rows, currencies = astuple(replace(cells, types=types))
        rules += currencies
        rows.append([*rules, named] if named else rules)
        if empty_rows:
            rows.append({"empty_rows": empty_rows})
    if partitions:
        rows.append({"partitions": partitions})
    if found_partitions:
        rows.append({"found_partitions": found_partitions})
    if skip_last is not None or confirmed:
        rows.append({"skip_last": skip_last, "confirmed": confirmed})
    return (*astuple(format)[:-1], rows)


def with_converters(
    contents: Sequence[SplitContent | None], converters: Iterable[object]
) -> list[SplitContent | None]:
    """Return the split contents with digests that also depend on the input's functions."""
    # Imported lazily, because only a job with a cache needs it.
    from map_reduce.fingerprints import describe_unknown, fingerprint_items

    code = fingerprint_items([*converters])
    unknown = describe_unknown(code.parts)
    return [
        content
        and content.with_dependencies(code.digest)._replace(
            tokens=content.tokens + code.tokens, unknown=content.unknown or unknown
        )
        for content in contents
    ]


def location_digest(*origins: object) -> str:
    """Return the location digest (``SplitContent.place``) for records with these origins."""
    return digest_values(*origins)[:4].hex()
