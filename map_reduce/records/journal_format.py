"""New."""

from __future__ import annotations

import zlib
from struct import Struct
from typing import NamedTuple

import msgspec

from map_reduce.errors import ConfigError
from map_reduce.messages.base import NOT_DECODABLE, msgpack_decoder
from map_reduce.records.paxos import Held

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
        raise DamagedJournal("the mark of the length on disk is damaged")
    try:
        header = msgpack_decoder(JournalHeader).decode(framed)
        held, end = _decode_entries(data)
    except NOT_DECODABLE as error:  # the checksum is right, but the content is not ours
        raise DamagedJournal(f"it cannot be understood: {error}") from error
    if end < size_bytes:
        raise DamagedJournal(f"byte {end} is damaged; {size_bytes} bytes had been on disk")
    return JournalContents(header, tuple(held.values()), len(data) - end)


def _decode_entries(data: bytes) -> tuple[dict[str, Held], int]:
    """The held records, and the end of the last complete entry."""
    held: dict[str, Held] = {}
    at = ENTRIES_AT
    while (entry := _unframed(data, at, len(data))) is not None:
        one = msgpack_decoder(Held).decode(entry)
        held.pop(one.name, None)
        if not one.is_nothing:
            held[one.name] = one
        at += _FRAME.size + len(entry)
    return held, at


def _framed(data: bytes) -> bytes:
    length = _LENGTH.pack(len(data))
    return _FRAME.pack(len(data), zlib.crc32(length + data)) + data


def _unframed(data: bytes, at: int, end: int) -> bytes | None:
    """The content of the frame at ``at``; None if there is no complete one."""
    if at + _FRAME.size > end:
        return None
    length, checksum = _FRAME.unpack_from(data, at)
    start = at + _FRAME.size
    if length == 0 or start + length > end:
        return None
    framed = data[start : start + length]
    return framed if zlib.crc32(_LENGTH.pack(length) + framed) == checksum else None
