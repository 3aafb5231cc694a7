"""Converts JSON Lines to a JSON array with one item per line, and back.

All other code thus writes, merges and splits the "json" format in the same way as "jsonl".
"""

from __future__ import annotations

import io
from collections.abc import Iterator
from typing import Any, BinaryIO

from map_reduce.writers.compressors import Compressor

_START = b"[\n"
_END = b"]\n"
_EMPTY = b"[]\n"


class ArrayPacker:
    """A :class:`Compressor` that turns JSON Lines into an array, and optionally compresses it."""

    def __init__(self, compressor: Compressor | None) -> None:
        self._compressor = compressor
        # A line's end is held back, because only a further item needs a comma.
        self._pending = _START

    def compress(self, data: bytes, /) -> bytes:
        if not data:
            return b""
        text = self._pending + data.removesuffix(b"\n").replace(b"\n", b",\n")
        self._pending = b",\n" if data.endswith(b"\n") else b""
        return self._compressor.compress(text) if self._compressor else text

    def flush(self) -> bytes:
        end = _EMPTY if self._pending == _START else b"\n" + _END
        if self._compressor is None:
            return end
        return self._compressor.compress(end) + self._compressor.flush()


class ArrayLines(io.RawIOBase):
    """Reads the output of :class:`ArrayPacker` as JSON Lines. Raises ValueError for other JSON."""

    def __init__(self, file: BinaryIO) -> None:
        self._chunks = _read_items(file)
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        rest = self._rest or memoryview(next(self._chunks, b""))
        size = min(len(buffer), len(rest))
        buffer[:size] = rest[:size]
        self._rest = rest[size:]
        return size


def _read_items(file: BinaryIO) -> Iterator[bytes]:
    if file.readline(len(_EMPTY)) not in (_START, _EMPTY):
        raise ValueError("it is not a JSON array with one item per line")
    while lines := file.readlines(io.DEFAULT_BUFFER_SIZE):
        if lines[-1] == _END:
            lines.pop()
        yield b"".join(lines).replace(b",\n", b"\n")
