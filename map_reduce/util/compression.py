"""Compresses the data that is sent between machines.

The data is in zlib format, so a machine without ``isal`` can still read and write it, only more
slowly. See ``docs/decisions/0069-data-is-compressed-once.md``.
"""

from __future__ import annotations

import functools
import io
import zlib
from collections.abc import Iterator
from typing import Any, BinaryIO

from map_reduce.errors import BlockCorruptError

CHUNK_BYTES = 1 << 20

COMPRESSED_BYTES_MIN = 256
RATIO_MAX = 0.9
"""Maximum ratio of compressed to original size. Data that shrinks less stays uncompressed."""

SAMPLES = 8
SAMPLE_BYTES = 4 << 10

LEVEL = 1


@functools.cache
def import_zlib() -> Any:
    """Return the fastest available zlib-compatible module."""
    try:
        # Imported lazily, because the import would cost a small job more time than it saves.
        from isal import isal_zlib
    except ImportError:
        # isal is not available on every platform.
        return zlib
    return isal_zlib


def should_compress(setting: int, *, is_local: bool) -> bool:
    """Return whether to compress, given ``MR_COMPRESSION`` and whether the data stays local."""
    return setting >= (2 if is_local else 1)


def is_compressible(file: BinaryIO) -> bool:
    """Return whether a file is worth trying to compress, and rewind it.

    For a large file, the decision is made by compressing a few samples.
    """
    size_bytes = file.seek(0, io.SEEK_END)
    sample = b""
    if size_bytes > 4 * SAMPLES * SAMPLE_BYTES:
        for number in range(SAMPLES):
            file.seek(size_bytes * number // SAMPLES)
            sample += file.read(SAMPLE_BYTES)
    file.seek(0)
    return compress(sample) is not None if sample else size_bytes >= COMPRESSED_BYTES_MIN


def compress(data: bytes) -> bytes | None:
    """Return the compressed data, or None if compression saves too little."""
    if not is_compressible(io.BytesIO(data)):
        return None
    compressed: bytes = import_zlib().compress(data, LEVEL)
    return compressed if len(compressed) <= RATIO_MAX * len(data) else None


def compress_file(file: BinaryIO) -> Iterator[bytes]:
    """Compress a file from its current position, and yield the output in chunks."""
    compressor = import_zlib().compressobj(LEVEL)
    while chunk := file.read(CHUNK_BYTES):
        yield compressor.compress(chunk)
    yield compressor.flush()


def decompress(data: bytes | memoryview, size_bytes: int, source: str) -> bytes:
    """Decompress data in memory. See :func:`decompress_file` for the arguments and errors."""
    # Write to a buffer, because joining the chunks would need twice the memory.
    plain = io.BytesIO()
    plain.writelines(decompress_file(io.BytesIO(data), size_bytes, source))
    return plain.getvalue()


def decompress_file(file: BinaryIO, size_bytes: int, source: str) -> Iterator[bytes]:
    """Yield a file's decompressed contents in chunks, up to a total of ``size_bytes``.

    Raises:
        BlockCorruptError: the file is corrupt, or does not decompress to ``size_bytes``. The
            message refers to the file as ``source``.
    """
    library = import_zlib()
    decompressor = library.decompressobj()
    left_bytes = size_bytes
    while not decompressor.eof:
        data = decompressor.unconsumed_tail or file.read(CHUNK_BYTES)
        try:
            chunk = decompressor.decompress(data, min(CHUNK_BYTES, left_bytes + 1))
        except library.error as error:
            raise BlockCorruptError(f"{source} cannot be decompressed: {error}") from error
        left_bytes -= len(chunk)
        if left_bytes < 0 or not (data or chunk):
            break
        yield chunk
    if left_bytes or not decompressor.eof:
        raise BlockCorruptError(f"{source} does not decompress to its stated {size_bytes} bytes")
