"""Defines the segment, the format in which map outputs reach reduce tasks.

A map task's output has its partitions one after another, each as a segment; empty partitions have
none. A reduce task gets the segments of neighbouring partitions in one piece.

    ┌ header ─────────────────────────────────────────────┐┌ body ──────────────────────────┐
    │ "MRs1"  partition  keys  values  hashes  bytes  crc ││ pickled (keys, counts, values) │
    └─────────────────────────────────────────────────────┘└────────────────────────────────┘

``values`` holds the values of all keys one after another, and ``counts`` the number for each key
(None: one each, as after a combiner). Two flat lists pickle several times faster than a list for
each key. A key can occur several times, each time with later values
(``partitions.encode_unsorted_pairs``).

``hashes`` is the fingerprint (``keys.py``), modulo 2**64, of the keys in the process that wrote
them. If a reader computes another one, the keys' hashes differ between processes, and equal keys
may be in different partitions.

A compressed segment begins with "MRz1". Its body is two lengths and the compressed pickle. If the
values only repeat the keys, as for ``distinct()``, they are left out: a compressor does not look
back that far.
"""

from __future__ import annotations

import struct
import zlib
from typing import Any, NamedTuple

from map_reduce.errors import BlockCorruptError
from map_reduce.execution.shuffle.keys import fingerprint_keys
from map_reduce.execution.shuffle.serialization import dump_lists, load_lists
from map_reduce.util.compression import compress, decompress, import_zlib

MAGIC, SUMS_MAGIC = b"MRs1", b"MRs+"
"""The first bytes of a segment; see :func:`mark_as_sums`."""

_MAGICS = (MAGIC, SUMS_MAGIC, b"MRz1", b"MRz+")
_LENGTHS = struct.Struct("<QQ")  # of the pickle as it was compressed, and of the values left out

_KEYS_START = 11
_END_BYTES = 2
"""A pickle of the compiled part has so many bytes before its first list, and after its last."""

HEADER = struct.Struct("<4sIQQQQI")
_COVERED = struct.Struct("<IQQQQ")  # what the checksum covers besides the body
FINGERPRINT_MODULUS = 1 << 64

LONG_BYTES = 1 << 16
"""Longer bodies get their checksum from ``isal``, which computes the same ten times faster."""


class SegmentHeader(NamedTuple):
    """The header of a segment. ``added``: whether its ints were added up without a combiner."""

    partition: int
    keys: int
    values: int
    hashes: int
    body_bytes: int
    crc: int
    added: bool = False
    is_compressed: bool = False


_Lists = tuple[list[Any], "list[int] | None", list[Any]]


class Segment:
    """Keys with their values: ``counts[i]`` of ``values`` belong to ``keys[i]``, or one if None.

    Attributes:
        body: the pickled lists until their first use; then empty.
    """

    __slots__ = ("_lists", "body")

    def __init__(self, keys: list[Any], counts: list[int] | None, values: list[Any]) -> None:
        self._lists: _Lists | None = (keys, counts, values)
        self.body: bytes | memoryview = b""

    @classmethod
    def packed(cls, body: bytes | memoryview) -> Segment:
        """Create a segment that is not unpickled yet."""
        segment = cls([], None, [])
        segment._lists = None
        segment.body = body
        return segment

    @property
    def lists(self) -> _Lists:
        """Keys, counts and values. Raises FunctionError if one cannot be unpickled here."""
        if self._lists is None:
            keys, counts, values = load_lists(self.body, "keys or values of the job")
            self._lists = (keys, counts or None, values)
            self.body = b""
        return self._lists

    @property
    def keys(self) -> list[Any]:
        return self.lists[0]

    @property
    def counts(self) -> list[int] | None:
        return self.lists[1]

    @property
    def values(self) -> list[Any]:
        return self.lists[2]


def encode_segment(partition: int, keys: list[Any], counts: list[int], values: list[Any]) -> bytes:
    """Encode a partition with these keys. ``counts`` has the number of each key's values, and can
    be empty if each has one.

    Raises:
        Exception: whatever user classes raise on being pickled.
    """
    if len(values) == len(keys):  # and no key is without values
        counts = []
    body = dump_lists(keys, counts, values, apart=1)
    return with_header(partition, len(keys), len(values), fingerprint_keys(keys), body)


def with_header(partition: int, keys: int, values: int, fingerprint: int, body: bytes) -> bytes:
    """Add the header to a body."""
    fields = (partition, keys, values, fingerprint % FINGERPRINT_MODULUS, len(body))
    return HEADER.pack(MAGIC, *fields, _checksum(fields, body)) + body


def mark_as_sums(segment: bytes) -> bytes:
    """The segment, with a mark that its ints were added up without a combiner."""
    return b"".join((SUMS_MAGIC, memoryview(segment)[len(MAGIC) :]))


def compress_segment(header: SegmentHeader, body: bytes) -> tuple[bytes, bytes]:
    """Return the encoded header and the body of a segment, compressed if it shrinks."""
    list_bytes = (len(body) - _KEYS_START - _END_BYTES) // 2
    keys = memoryview(body)[_KEYS_START : _KEYS_START + list_bytes]
    is_repeated = body.endswith(keys, 0, -_END_BYTES)
    kept = body[: -len(keys) - _END_BYTES] + body[-_END_BYTES:] if is_repeated else body
    if (compressed := compress(kept)) is None:
        return HEADER.pack(_MAGICS[header.added], *header[:6]), body
    body = _LENGTHS.pack(len(kept), len(body) - len(kept)) + compressed
    fields = (*header[:4], len(body))
    return HEADER.pack(_MAGICS[2 + header.added], *fields, _checksum(fields, body)), body


def read_header(data: bytes, source: str) -> SegmentHeader:
    """Read the header at the start of ``data``.

    Raises:
        BlockCorruptError: there is no valid header.
    """
    if len(data) < HEADER.size:
        raise BlockCorruptError(f"{source} ends within the header of a segment")
    magic, *fields = HEADER.unpack_from(data)
    if magic not in _MAGICS:
        raise BlockCorruptError(f"{source} has no segment where one should begin")
    return SegmentHeader._make((*fields, magic.endswith(b"+"), magic.startswith(b"MRz")))


def decode_segment(header: SegmentHeader, body: bytes | memoryview, source: str) -> Segment:
    """Decode a segment.

    Raises:
        BlockCorruptError: header and body do not match their checksum, or their stated size.
    """
    if _checksum(header[:5], body) != header.crc:
        raise BlockCorruptError(
            f"partition {header.partition} of {source} does not match its checksum"
        )
    if header.is_compressed:
        size_bytes, list_bytes = _LENGTHS.unpack_from(body)
        body = decompress(body[_LENGTHS.size :], size_bytes, source)
        if keys := body[_KEYS_START : _KEYS_START + list_bytes]:
            body = b"".join((body[:-_END_BYTES], keys, body[-_END_BYTES:]))
    return Segment.packed(body)


def _checksum(fields: tuple[int, ...], body: bytes | memoryview) -> int:
    crc32 = zlib.crc32 if len(body) < LONG_BYTES else import_zlib().crc32
    return crc32(body, zlib.crc32(_COVERED.pack(*fields)))
