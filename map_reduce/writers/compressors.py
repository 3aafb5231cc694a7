"""Creates the compressors for saved result files."""

from __future__ import annotations

from typing import Any, Protocol

from map_reduce.errors import ConfigError
from map_reduce.util import hints
from map_reduce.writers.chunking import has_fixed_chunks

CHUNK_BYTES = 1 << 20
"""Size of the fixed chunks in which text is compressed (``chunking.py``)."""

_GZIP_WBITS = 16 + 15
"""The zlib ``wbits`` value for a gzip header (16) and the largest window (15)."""


class Compressor(Protocol):
    """The interface of an incremental compressor."""

    def compress(self, data: bytes, /) -> bytes: ...

    def flush(self) -> bytes: ...


class _ChunkedCompressor:
    """Passes data to another compressor in chunks of a fixed size."""

    def __init__(self, compressor: Compressor) -> None:
        self._compressor = compressor
        self._waiting = bytearray()

    def compress(self, data: bytes, /) -> bytes:
        self._waiting += data
        chunks = []
        while len(self._waiting) >= CHUNK_BYTES:
            chunks.append(self._compress_chunk())
        return b"".join(chunks)

    def flush(self) -> bytes:
        last = self._compress_chunk() if self._waiting else b""
        return last + self._compressor.flush()

    def _compress_chunk(self) -> bytes:
        chunk = bytes(self._waiting[:CHUNK_BYTES])
        del self._waiting[:CHUNK_BYTES]
        return self._compressor.compress(chunk)


def make_compressor(packing: str) -> Compressor:
    """Return a compressor for one of ``formats.COMPRESSIONS``.

    Raise ConfigError if the required package is not installed.
    """
    if packing == "gz":
        gzip = _make_gzip_compressor()
        return _ChunkedCompressor(gzip) if has_fixed_chunks() else gzip
    try:
        compressor: Compressor = import_zstd().ZstdCompressor()
    except ImportError:
        raise ConfigError(
            f"to save results compressed with Zstandard, {hints.install('backports.zstd')}; gz "
            "needs no extra package"
        ) from None
    return compressor


def _make_gzip_compressor() -> Compressor:
    """Return a gzip compressor, from isal if possible. ``docs/decisions/0001`` has benchmarks."""
    try:
        from isal import isal_zlib
    except ImportError:
        # isal is not available on every platform.
        import zlib

        return zlib.compressobj(wbits=_GZIP_WBITS)
    return isal_zlib.compressobj(isal_zlib.ISAL_BEST_COMPRESSION, wbits=_GZIP_WBITS)


def import_gzip() -> Any:
    """Return a module for reading gzip files, preferring isal's, which is three times as fast."""
    try:
        from isal import igzip
    except ImportError:
        import gzip

        return gzip
    return igzip


def import_zstd() -> Any:
    """Return the Zstandard module. Raise ImportError if it is not installed."""
    try:
        # Zstandard is part of the standard library since Python 3.14.
        from compression import zstd as module  # type: ignore[import-not-found]
    except ImportError:
        from backports import zstd as module
    return module
