"""Opens sources that can be read only once, and peeks at their start without consuming it."""

from __future__ import annotations

import io
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import BinaryIO, NamedTuple

from map_reduce.readers.storage.streams import PushbackStream, Stream

STANDARD_INPUT = "/dev/stdin"

PEEK_BYTES = 1 << 19


class _PeekedPipe(NamedTuple):
    first: bytes
    file: BinaryIO


_peeked_pipes: dict[tuple[int, int], _PeekedPipe] = {}
"""Pipes that have been peeked at, with their buffered first bytes, keyed by device and inode."""


def peek_pipe(path: str) -> bytes:
    """Return a pipe's first bytes, which :func:`open_pipe` later replays. Raises OSError."""
    identity = _device_and_inode(path)
    if identity not in _peeked_pipes:
        with ExitStack() as undo:
            file = undo.enter_context(_open(path))
            _peeked_pipes[identity] = _PeekedPipe(file.read(PEEK_BYTES), file)
            undo.pop_all()
    return _peeked_pipes[identity].first


@contextmanager
def open_pipe(path: str) -> Iterator[Stream]:
    """Open a pipe for reading, including any bytes that were only peeked at. Raises OSError."""
    peeked = _peeked_pipes.pop(_device_and_inode(path), None)
    first, file = _PeekedPipe(b"", _open(path)) if peeked is None else peeked
    with file:
        yield file if peeked is None else _ReplayingPipe(first, file)


class _ReplayingPipe(PushbackStream):
    """Replays a pipe's peeked bytes. It avoids short reads, and never reads again after EOF."""

    def __init__(self, first: bytes, file: BinaryIO) -> None:
        super().__init__(first, file if len(first) == PEEK_BYTES else io.BytesIO())

    def read(self, size: int = -1, /) -> bytes:
        data = super().read(size)
        if size < 0 or len(data) < size:
            data += super().read(max(-1, size - len(data)))
        return data


def _open(path: str) -> BinaryIO:
    return os.fdopen(os.dup(0), "rb") if path == STANDARD_INPUT else open(path, "rb")


def _device_and_inode(path: str) -> tuple[int, int]:
    status = os.fstat(0) if path == STANDARD_INPUT else os.stat(path)
    return status.st_dev, status.st_ino
