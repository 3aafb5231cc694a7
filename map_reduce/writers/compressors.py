"""Creates the compressors for files of results."""

from __future__ import annotations

from typing import Any, Protocol

from map_reduce.errors import ConfigError
from map_reduce.util import hints

_GZIP_WBITS = 16 + 15
"""The header of gzip, and the largest window."""


class Compressor(Protocol):
    """Compresses data piece by piece."""

    def compress(self, data: bytes, /) -> bytes: ...

    def flush(self) -> bytes: ...


def make_compressor(packing: str) -> Compressor:
    """Return a compressor for one of ``formats.COMPRESSIONS``. Raises ConfigError if it is not
    installed."""
    if packing == "gz":
        return _make_gzip_compressor()
    try:
        compressor: Compressor = import_zstd().ZstdCompressor()
    except ImportError:
        raise ConfigError(
            f"to save results compressed with Zstandard, {hints.install('backports.zstd')}; gz "
            "needs no extra package"
        ) from None
    return compressor


def _make_gzip_compressor() -> Compressor:
    """Use isal if it is installed. ``docs/decisions/0001`` has the measurements."""
    try:
        from isal import isal_zlib
    except ImportError:  # not available for all machines
        import zlib

        return zlib.compressobj(wbits=_GZIP_WBITS)
    return isal_zlib.compressobj(isal_zlib.ISAL_BEST_COMPRESSION, wbits=_GZIP_WBITS)


def import_gzip() -> Any:
    """Return a module that reads gzip files. That of isal is three times as fast."""
    try:
        from isal import igzip
    except ImportError:
        import gzip

        return gzip
    return igzip


def import_zstd() -> Any:
    """Return the module for Zstandard. Raises ImportError if there is none."""
    try:
        from compression import zstd as module  # type: ignore[import-not-found]  # Python 3.14
    except ImportError:
        from backports import zstd as module
    return module
