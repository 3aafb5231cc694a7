"""Encodes and decodes a replica's journal file.

The sections of the file start at these offsets::

    0      magic string, including the format version
    64     the header's length and CRC-32, and the header: identity and incarnation (msgpack)
    4096   the *mark*: the number of bytes that are known to be on disk, and a CRC-32
    8192   consecutive entries: length, CRC-32 of the length and data, data (msgpack)

The sections are on separate pages, so that writing the mark cannot tear the header, and an append
cannot tear the mark. The mark is updated with a single write within one sector, after each sync and
before any reply.

**Torn tail or corruption?** Reading stops at the first incomplete entry. If that entry is at or
after the mark, it was never synced and no reply relied on it. It is a torn tail, and the preceding
entries form the journal. If the entry is before the mark, other nodes might rely on it, so the
journal is corrupt and the replica's entire state is lost.

The mark itself is not synced. It survives a killed process, but a power cut can roll it back by one
sync. One kind of corruption is therefore mistaken for a torn tail: corruption of the very last
write before a power cut.
"""

from __future__ import annotations

import zlib
from struct import Struct
from typing import NamedTuple

import msgspec

from map_reduce.dht.records.paxos import Held
from map_reduce.errors import ConfigError
from map_reduce.messages.base import NOT_DECODABLE, msgpack_decoder

MAGIC = b"map-reduce records "
VERSION = b"1\n"
HEADER_AT = 64
MARK_AT = 4096
ENTRIES_AT = 8192
_FRAME = Struct("<II")  # length, CRC-32
_LENGTH = Struct("<I")
_MARK = Struct("<QI")  # synced size, CRC-32 of that size
_encoder = msgspec.msgpack.Encoder()


class JournalHeader(msgspec.Struct, frozen=True, array_like=True):
    """The header of a journal: the replica's identity, and its node's latest incarnation."""

    identity: int
    incarnation: int


class DamagedJournal(Exception):
    """Journal data that was known to be on disk is missing or corrupt."""


class JournalContents(NamedTuple):
    """A decoded journal. ``cut_bytes`` is the size of the torn tail that was discarded."""

    header: JournalHeader
    # The latest entry for each record name.
    held: tuple[Held, ...]
    cut_bytes: int


def encode_start(header: JournalHeader) -> bytes:
    """Encode the part of a journal that precedes the entries, leaving the mark blank."""
    start = bytearray(ENTRIES_AT)
    start[: len(MAGIC + VERSION)] = MAGIC + VERSION
    framed = _encode_frame(_encoder.encode(header))
    start[HEADER_AT : HEADER_AT + len(framed)] = framed
    return bytes(start)


def encode_entry(held: Held) -> bytes:
    return _encode_frame(_encoder.encode(held))


def encode_mark(size_bytes: int) -> bytes:
    """Encode the mark that records how much of the journal is synced, to write at ``MARK_AT``."""
    data = _MARK.pack(size_bytes, 0)[: -_LENGTH.size]
    return _MARK.pack(size_bytes, zlib.crc32(data))


def decode(data: bytes) -> JournalContents:
    """Decode the contents of a journal file.

    Raises:
        DamagedJournal: data that was known to be on disk is missing or corrupt.
        ConfigError: the journal was written by another version of map-reduce.
    """
    if not data.startswith(MAGIC) or len(data) < ENTRIES_AT:
        raise DamagedJournal("it does not begin like a journal")
    if not data.startswith(MAGIC + VERSION):
        raise ConfigError("it was written by another version of map-reduce")
    framed = _decode_frame(data, HEADER_AT, MARK_AT)
    if framed is None:
        raise DamagedJournal("its header is damaged")
    size_bytes, _ = _MARK.unpack_from(data, MARK_AT)
    if encode_mark(size_bytes) != data[MARK_AT : MARK_AT + _MARK.size]:
        raise DamagedJournal("its length marker is damaged")
    try:
        header = msgpack_decoder(JournalHeader).decode(framed)
        held, end = _decode_entries(data)
    except NOT_DECODABLE as error:
        # The checksum is valid, but the content is not in the expected format.
        raise DamagedJournal(f"it cannot be decoded: {error}") from error
    if end < size_bytes:
        raise DamagedJournal(f"byte {end} is damaged; {size_bytes} bytes had been written to disk")
    return JournalContents(header, tuple(held.values()), len(data) - end)


def _decode_entries(data: bytes) -> tuple[dict[str, Held], int]:
    """Return the journal's records by name, and the end offset of the last complete entry."""
    held: dict[str, Held] = {}
    offset = ENTRIES_AT
    while (entry := _decode_frame(data, offset, len(data))) is not None:
        record_entry = msgpack_decoder(Held).decode(entry)
        held.pop(record_entry.name, None)
        if not record_entry.is_empty:
            held[record_entry.name] = record_entry
        offset += _FRAME.size + len(entry)
    return held, offset


def _encode_frame(data: bytes) -> bytes:
    length = _LENGTH.pack(len(data))
    return _FRAME.pack(len(data), zlib.crc32(length + data)) + data


def _decode_frame(data: bytes, offset: int, end: int) -> bytes | None:
    """Return the payload of the frame at ``offset``, or None if it is incomplete or corrupt."""
    if offset + _FRAME.size > end:
        return None
    length, checksum = _FRAME.unpack_from(data, offset)
    start = offset + _FRAME.size
    if length == 0 or start + length > end:
        return None
    framed = data[start : start + length]
    return framed if zlib.crc32(_LENGTH.pack(length) + framed) == checksum else None
