"""Compresses the data that machines exchange (``docs/decisions/0069-data-is-compressed-once.md``).

The format is that of zlib, so a machine without ``isal`` reads and writes it too, only more slowly.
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
"""Data is compressed only if it shrinks to this share of its size."""

SAMPLES = 8
SAMPLE_BYTES = 4 << 10

LEVEL = 1


@functools.cache
def import_zlib() -> Any:
    """Return the fastest module with the functions of ``zlib``."""
    try:
        from isal import isal_zlib  # late: small jobs would not make up for the import
    except ImportError:  # not available for all machines
        return zlib
    return isal_zlib


def is_wanted(setting: int, *, is_local: bool) -> bool:
    """Whether to compress, by ``MR_COMPRESSION`` and by whether data stays on this machine."""
    return setting >= (2 if is_local else 1)


def may_shrink(file: BinaryIO) -> bool:
    """Whether compressing the file is worth a try. Of a long one, samples tell. Rewinds it."""
    size_bytes = file.seek(0, io.SEEK_END)
    sample = b""
    if size_bytes > 4 * SAMPLES * SAMPLE_BYTES:
        for number in range(SAMPLES):
            file.seek(size_bytes * number // SAMPLES)
            sample += file.read(SAMPLE_BYTES)
    file.seek(0)
    return compress(sample) is not None if sample else size_bytes >= COMPRESSED_BYTES_MIN


def compress(data: bytes) -> bytes | None:
    """Return the data compressed; None if it does not shrink."""
    if not may_shrink(io.BytesIO(data)):
        return None
    compressed: bytes = import_zlib().compress(data, LEVEL)
    return compressed if len(compressed) <= RATIO_MAX * len(data) else None


def compress_file(file: BinaryIO) -> Iterator[bytes]:
    """Yield the rest of the file compressed, chunk by chunk."""
    compressor = import_zlib().compressobj(LEVEL)
    while chunk := file.read(CHUNK_BYTES):
        yield compressor.compress(chunk)
    yield compressor.flush()


def decompress(data: bytes | memoryview, size_bytes: int, source: str) -> bytes:
    """Return the original bytes. See :func:`decompress_file`."""
    plain = io.BytesIO()  # joining the chunks would need twice the memory
    plain.writelines(decompress_file(io.BytesIO(data), size_bytes, source))
    return plain.getvalue()


def decompress_file(file: BinaryIO, size_bytes: int, source: str) -> Iterator[bytes]:
    """Yield the original bytes chunk by chunk, and never more than their stated size.

    Raises:
        BlockCorruptError: the file is damaged, or its content has another size. The message calls
            it ``source``.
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
