"""Reads files in chunks, and decompresses files whose names end in ``.gz`` or ``.bz2``."""

from __future__ import annotations

import gzip
from collections.abc import Iterator
from functools import partial
from typing import Any

from map_reduce.system import require_module

CHUNK_BYTES = 1 << 16


def to_chunks(readable: Any, bufsize: int = CHUNK_BYTES) -> Iterator[bytes]:
    """Iterate over the contents of an open binary file in chunks of up to ``bufsize`` bytes."""
    return iter(partial(readable.read, bufsize), b"")


def gunzip_stream(fileobj: Any, bufsize: int = CHUNK_BYTES) -> Iterator[bytes]:
    """Iterate over the decompressed contents of an open gzip file, in chunks."""
    return to_chunks(gzip.GzipFile(fileobj=fileobj, mode="rb"), bufsize)


def bunzip2_stream(fileobj: Any, bufsize: int = CHUNK_BYTES) -> Iterator[bytes]:
    """Iterate over the decompressed contents of an open bzip2 file, in chunks."""
    require_module("bz2", "reading a .bz2 file")
    import bz2

    return to_chunks(bz2.BZ2File(fileobj), bufsize)


def is_compressed(path: str) -> bool:
    """Return whether a path has the file extension ``.gz`` or ``.bz2``."""
    return path.endswith((".gz", ".bz2"))


def decompress(readable: Any, path: str, bufsize: int = CHUNK_BYTES) -> Iterator[bytes]:
    """Iterate over an open file in chunks, decompressing it if ``path`` ends in .gz or .bz2."""
    if not is_compressed(path):
        return to_chunks(readable, bufsize)
    return (gunzip_stream if path.endswith(".gz") else bunzip2_stream)(readable, bufsize)
