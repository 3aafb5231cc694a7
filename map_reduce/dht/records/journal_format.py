"""Encodes and decodes the journal file of a replica.

The parts of the file begin at these offsets::

    0      magic, with the version of this format
    64     length and CRC-32 of the header, and the header: identity and incarnation (msgpack)
    4096   how many bytes of the file are known to be on disk, and a CRC-32: the *mark*
    8192   entries, one after the other: length, CRC-32 of length and bytes, bytes (msgpack)

The parts are on separate pages, so that writing the mark cannot tear the header, nor an append
the mark. The mark is one write within a sector, after each synchronisation and before any reply.

**A torn tail or damage?** Reading ends at the first incomplete entry. If it is at or behind the
mark, it was never synchronised and no reply relied on it: it is a torn tail, and the entries
before it are the journal. If it is before the mark, an entry that others may rely on is lost: the
journal is damaged, and the whole memory is lost.

The mark itself is not synchronised. A killed process loses none of it, but a power cut can set it
back by one synchronisation. So one kind of damage looks like a torn tail: damage to exactly the
last write before a power cut.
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
_MARK = Struct("<QI")  # bytes, CRC-32 of the eight bytes before
_encoder = msgspec.msgpack.Encoder()


class JournalHeader(msgspec.Struct, frozen=True, array_like=True):
    """The replica's identity, and the last incarnation of its node."""

    identity: int
    incarnation: int


class DamagedJournal(Exception):
    """Bytes that were known to be on disk are missing or wrong."""


class JournalContents(NamedTuple):
    """The content of a journal, without a torn end of ``cut_bytes``."""

    header: JournalHeader
    held: tuple[Held, ...]  # the last entry of each name
    cut_bytes: int


def encode_start(header: JournalHeader) -> bytes:
    """All bytes before the entries, except the mark."""
    start = bytearray(ENTRIES_AT)
    start[: len(MAGIC + VERSION)] = MAGIC + VERSION
    framed = _framed(_encoder.encode(header))
    start[HEADER_AT : HEADER_AT + len(framed)] = framed
    return bytes(start)


def encode_entry(held: Held) -> bytes:
    return _framed(_encoder.encode(held))


def encode_mark(size_bytes: int) -> bytes:
    """The mark, which belongs at ``MARK_AT``."""
    data = _MARK.pack(size_bytes, 0)[: -_LENGTH.size]
    return _MARK.pack(size_bytes, zlib.crc32(data))


def decode(data: bytes) -> JournalContents:
    """Read a journal.

    Raises:
        DamagedJournal: bytes that were on disk are missing or wrong.
        ConfigError: another version of map-reduce wrote the journal.
    """
    if not data.startswith(MAGIC) or len(data) < ENTRIES_AT:
        raise DamagedJournal("it does not begin like a journal")
    if not data.startswith(MAGIC + VERSION):
        raise ConfigError("it was written by another version of map-reduce")
    framed = _unframed(data, HEADER_AT, MARK_AT)
    if framed is None:
        raise DamagedJournal("its header is damaged")
    size_bytes, _ = _MARK.unpack_from(data, MARK_AT)
    if encode_mark(size_bytes) != data[MARK_AT : MARK_AT + _MARK.size]:
        raise DamagedJournal("its length marker is damaged")
    try:
        header = msgpack_decoder(JournalHeader).decode(framed)
        held, end = _decode_entries(data)
    except NOT_DECODABLE as error:  # the checksum is right, but the content is not ours
        raise DamagedJournal(f"it cannot be decoded: {error}") from error
    if end < size_bytes:
        raise DamagedJournal(f"byte {end} is damaged; {size_bytes} bytes had been written to disk")
    return JournalContents(header, tuple(held.values()), len(data) - end)


def _decode_entries(data: bytes) -> tuple[dict[str, Held], int]:
    """The held records, and the end of the last complete entry."""
    held: dict[str, Held] = {}
    offset = ENTRIES_AT
    while (entry := _unframed(data, offset, len(data))) is not None:
        record_entry = msgpack_decoder(Held).decode(entry)
        held.pop(record_entry.name, None)
        if not record_entry.is_nothing:
            held[record_entry.name] = record_entry
        offset += _FRAME.size + len(entry)
    return held, offset


def _framed(data: bytes) -> bytes:
    length = _LENGTH.pack(len(data))
    return _FRAME.pack(len(data), zlib.crc32(length + data)) + data


def _unframed(data: bytes, offset: int, end: int) -> bytes | None:
    """The content of the frame at ``offset``; None if there is no complete one."""
    if offset + _FRAME.size > end:
        return None
    length, checksum = _FRAME.unpack_from(data, offset)
    start = offset + _FRAME.size
    if length == 0 or start + length > end:
        return None
    framed = data[start : start + length]
    return framed if zlib.crc32(_LENGTH.pack(length) + framed) == checksum else None
