"""Defines the segment, the format in which map outputs are sent to reduce tasks.

A map task's output consists of one or more segments per non-empty partition, in partition order. A
reduce task fetches the segments of adjacent partitions as one contiguous range.

    ┌ header ─────────────────────────────────────────────┐┌ body ──────────────────────────┐
    │ "MRs1"  partition  keys  values  hashes  bytes  crc ││ pickled (keys, counts, values) │
    └─────────────────────────────────────────────────────┘└────────────────────────────────┘

``values`` holds the values of all keys consecutively, and ``counts`` holds the number of values per
key. ``counts`` is None if every key has one value, as it does after a combiner. Two flat lists
pickle several times faster than one list per key. A key can occur more than once, with its values
in order (``partitions.encode_unsorted_pairs``).

``hashes`` is the fingerprint of the keys (``keys.py``) in the writing process, modulo 2**64. If a
reader computes a different fingerprint, the keys' hashes differ between processes, so equal keys
might be in different partitions.

A compressed segment starts with "MRz1". Its body consists of two lengths and the compressed pickle.
If the values are identical to the keys, as they are for ``distinct()``, they are omitted, because
the repetition is too far apart for the compressor's window.
"""

from __future__ import annotations

import io
import struct
import zlib
from typing import Any, NamedTuple

from map_reduce.errors import BlockCorruptError
from map_reduce.execution.shuffle.keys import fingerprint_keys
from map_reduce.execution.shuffle.serialization import dump_lists, load, load_lists
from map_reduce.util.compression import compress, decompress, import_zlib

MAGIC, SUMS_MAGIC = b"MRs1", b"MRs+"
"""The magic numbers of a normal segment, and of one marked by :func:`mark_as_sums`."""

_MAGICS = (MAGIC, SUMS_MAGIC, b"MRz1", b"MRz+")
# A compressed body starts with the length of the uncompressed pickle and the length of the omitted
# values.
_LENGTHS = struct.Struct("<QQ")

_KEYS_START = 11
_END_BYTES = 2
"""Lengths of the prefix and suffix around the lists in a pickle written by the C extension."""

HEADER = struct.Struct("<4sIQQQQI")
# The header fields that the checksum covers, in addition to the body.
_CHECKSUMMED_FIELDS = struct.Struct("<IQQQQ")
FINGERPRINT_MODULUS = 1 << 64

FAST_CRC_BYTES_MIN = 1 << 16
"""Body size from which the CRC is computed with ``isal``, which is ten times faster than zlib."""

_CONTENTS = "keys or values of the job"


class SegmentHeader(NamedTuple):
    """The header of a segment.

    ``added`` is true if the map task summed the integer values although the job has no combiner.
    """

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
    """A decoded segment: keys with their values, which are unpickled on first use.

    ``keys[i]`` owns the next ``counts[i]`` items of ``values``, or one item if ``counts`` is None.

    Attributes:
        body: the pickled lists. It is empty once they have been unpickled.
    """

    __slots__ = ("_lists", "body")

    def __init__(self, keys: list[Any], counts: list[int] | None, values: list[Any]) -> None:
        self._lists: _Lists | None = (keys, counts or None, values)
        self.body: bytes | memoryview = b""

    @classmethod
    def packed(cls, body: bytes | memoryview) -> Segment:
        """Create a segment from a pickled body, which is unpickled on first use."""
        segment = cls([], None, [])
        segment._lists = None
        segment.body = body
        return segment

    @property
    def lists(self) -> _Lists:
        """The keys, counts and values. Raises FunctionError if they cannot be unpickled."""
        if self._lists is None:
            keys, counts, values = load_lists(self.body, _CONTENTS)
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


def split_segment(segment: Segment) -> Segment:
    """Return a segment whose values are fragments, or the same segment if they do not qualify."""
    # Imported lazily, because only pipelines use fragments.
    from map_reduce.execution.shuffle.splitting import split_lists

    def loads(data: bytes, imports: Any = None) -> Any:
        return load(data, _CONTENTS, buffers=imports)

    lists = split_lists(io.BytesIO(segment.body), loads, is_segment=True)
    return Segment(*lists) if lists else segment


def encode_segment(partition: int, keys: list[Any], counts: list[int], values: list[Any]) -> bytes:
    """Encode a partition's keys and values as a segment.

    ``counts`` holds the number of values per key. It can be empty if every key has one value.

    Raises:
        Exception: any exception from pickling a user's class.
    """
    # Every key has at least one value, so equal lengths mean exactly one value per key.
    if len(values) == len(keys):
        counts = []
    body = dump_lists(keys, counts, values, apart=1)
    return with_header(partition, len(keys), len(values), fingerprint_keys(keys), body)


def with_header(partition: int, keys: int, values: int, fingerprint: int, body: bytes) -> bytes:
    """Return a complete segment, by prepending a header to ``body``."""
    fields = (partition, keys, values, fingerprint % FINGERPRINT_MODULUS, len(body))
    return HEADER.pack(MAGIC, *fields, _checksum(fields, body)) + body


def mark_as_sums(segment: bytes) -> bytes:
    """Return a copy of the segment that is marked as holding ints pre-summed without a combiner."""
    return b"".join((SUMS_MAGIC, memoryview(segment)[len(MAGIC) :]))


def compress_segment(header: SegmentHeader, body: bytes) -> tuple[bytes, bytes]:
    """Return a segment's encoded header and its body, which is compressed if that saves space."""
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
    """Parse the segment header at the start of ``data``.

    Raises:
        BlockCorruptError: the data does not start with a valid header.
    """
    if len(data) < HEADER.size:
        raise BlockCorruptError(f"{source} ends within the header of a segment")
    magic, *fields = HEADER.unpack_from(data)
    if magic not in _MAGICS:
        raise BlockCorruptError(f"{source} has no segment where one should begin")
    return SegmentHeader._make((*fields, magic.endswith(b"+"), magic.startswith(b"MRz")))


def decode_segment(header: SegmentHeader, body: bytes | memoryview, source: str) -> Segment:
    """Verify a segment's checksum, and decompress its body if necessary.

    Raises:
        BlockCorruptError: the checksum or the stated size does not match the data.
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
    crc32 = zlib.crc32 if len(body) < FAST_CRC_BYTES_MIN else import_zlib().crc32
    return crc32(body, zlib.crc32(_CHECKSUMMED_FIELDS.pack(*fields)))
