"""Small adapters for byte streams."""

from __future__ import annotations

from typing import Any, Protocol

SMALL_READ_BYTES = 256


class Stream(Protocol):
    """A readable byte stream. ``read`` returns fewer than ``size`` bytes only at the end."""

    def read(self, size: int = -1, /) -> bytes: ...


class DeferredErrorStream:
    """A stream that returns the bytes read before an error, and raises the error on the next call.

    Python's own streams discard those bytes.
    """

    def __init__(self, stream: Any) -> None:
        self._stream = stream
        self._damage: Exception | None = None

    def read(self, size: int = -1, /) -> bytes:
        if self._damage is not None:
            raise self._damage
        if size < 0:
            everything: bytes = self._stream.read()
            return everything
        chunks = []
        try:
            while size and (chunk := self._stream.read1(size)):
                chunks.append(chunk)
                size -= len(chunk)
        except Exception as error:
            if not chunks:
                raise
            self._damage = error
        return b"".join(chunks)


class SmallReadStream:
    """A stream that returns only a few bytes per read.

    A decompressor discards all output of the step that hits corrupt data, so small reads lose less.
    """

    def __init__(self, stream: Stream) -> None:
        self._stream = stream

    def read(self, size: int = -1, /) -> bytes:
        return self._stream.read(min(size, SMALL_READ_BYTES) if size >= 0 else SMALL_READ_BYTES)


class ReadIntoStream:
    """A wrapper that adds ``readinto``, which some readers require."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream

    def read(self, size: int = -1, /) -> bytes:
        return self._stream.read(size)

    def readinto(self, buffer: Any, /) -> int:
        data = self._stream.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)


class PipeStream:
    """A non-seekable stream that counts the bytes read, in order to support ``tell``."""

    def __init__(self, file: Stream) -> None:
        self._file = file
        self._position = 0

    def read(self, size: int = -1, /) -> bytes:
        data = self._file.read(size)
        self._position += len(data)
        return data

    def tell(self) -> int:
        return self._position


class PushbackStream:
    """A stream that first replays the bytes that were already read from the underlying stream."""

    def __init__(self, first: bytes, stream: Stream) -> None:
        self._first = first
        self._stream = stream

    def read(self, size: int = -1, /) -> bytes:
        if not self._first:
            return self._stream.read(size)
        if size < 0:
            size = len(self._first)
        data = self._first[:size]
        self._first = self._first[size:]
        return data
