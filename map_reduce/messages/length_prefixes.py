"""Frames the values of a file that a process appends to, so that a crash spoils only the last."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

_LENGTH_BYTES = 8


def add_length_prefix(value: object) -> bytes:
    """Return a value's MessagePack encoding, preceded by its length."""
    data = msgspec.msgpack.encode(value)
    return len(data).to_bytes(_LENGTH_BYTES, "big") + data


def iter_complete_frames(data: bytes) -> Iterator[memoryview]:
    """Yield the encoded values in a file's content, without a truncated one at the end."""
    rest = memoryview(data)
    while (end := _LENGTH_BYTES + int.from_bytes(rest[:_LENGTH_BYTES], "big")) <= len(rest):
        yield rest[_LENGTH_BYTES:end]
        rest = rest[end:]
