"""Opens a compressed file as a stream of decompressed bytes.

The library for each compression format is imported on first use.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from map_reduce.errors import InputUnreadableError
from map_reduce.readers.storage.streams import DeferredErrorStream, ReadIntoStream, SmallReadStream
from map_reduce.system import require_module
from map_reduce.util import hints
from map_reduce.writers.compressors import import_zstd

_SINGLE_SEGMENT = 0x20
_USUAL_WINDOW_LOG_MAX = 27


def _open_gzip(source: Any, path: str) -> Any:
    import gzip

    if hasattr(source, "seek"):
        try:
            from isal import igzip
        except ImportError:
            # isal is not available on all platforms.
            pass
        else:
            fast: Any = igzip.IGzipFile
            return _FastGzip(source, fast(mode="rb", fileobj=ReadIntoStream(source)))
    return gzip.GzipFile(fileobj=source)


class _FastGzip:
    """A gzip reader that uses isal, which is three times as fast as Python's ``gzip`` module.

    If the data is corrupt, Python's module takes over at the same offset and reads in small steps.
    That recovers all but a few lines before the corruption, and produces a descriptive error.
    """

    def __init__(self, source: Any, fast: Any) -> None:
        self._source = source
        self._fast = fast
        self._slow: Any = None
        self._returned_bytes = 0

    def read(self, size: int = -1, /) -> bytes:
        if self._slow is None:
            try:
                data: bytes = self._fast.read(size)
            except MemoryError:
                raise
            except Exception:  # noqa: BLE001  gzip raises the error again
                import gzip

                self._source.seek(0)
                source: Any = SmallReadStream(self._source)
                slow = gzip.GzipFile(fileobj=source)
                slow.seek(self._returned_bytes)
                self._slow = DeferredErrorStream(slow)
            else:
                self._returned_bytes += len(data)
                return data
        rest: bytes = self._slow.read(size)
        return rest


def _open_bz2(source: Any, path: str) -> Any:
    require_module("bz2", f"reading {path!r}")
    import bz2

    return bz2.BZ2File(source)


def _open_xz(source: Any, path: str) -> Any:
    require_module("lzma", f"reading {path!r}")
    import lzma

    return lzma.LZMAFile(source)


def _open_zstd(source: Any, path: str) -> Any:
    try:
        zstd = import_zstd()
    except ImportError as error:
        raise _not_installed_error(path, "zstd") from error
    # Raise the maximum window size from its default of 128 MiB.
    window = zstd.DecompressionParameter.window_log_max
    return zstd.ZstdFile(source, options={window: window.bounds()[1]})


def has_long_window(head: bytes) -> bool:
    """Return whether decompressing a Zstandard file needs over 128 MiB, given its first bytes.

    The *window* is the recent output that a decompressor keeps in memory. A single-segment frame
    declares no window, and its content size applies instead (RFC 8878, section 3.1.1.1).
    """
    descriptor, window = head[4:6].ljust(2, b"\0")
    if not descriptor & _SINGLE_SEGMENT:
        return window > (_USUAL_WINDOW_LOG_MAX - 10) << 3
    # The content size follows the dictionary ID, whose length varies.
    start = 5 + (0, 1, 2, 4)[descriptor & 3]
    content_size = head[start : start + (1 << (descriptor >> 6))]
    return int.from_bytes(content_size, "little") > 1 << _USUAL_WINDOW_LOG_MAX


def _open_lz4(source: Any, path: str) -> Any:
    try:
        from lz4 import frame
    except ImportError as error:
        raise _not_installed_error(path, "lz4") from error
    return frame.LZ4FrameFile(source)


def _not_installed_error(path: str, packing: str) -> InputUnreadableError:
    package = "backports.zstd" if packing == "zstd" else packing
    return InputUnreadableError(
        f"{path!r} is compressed with {packing}; to read it, {hints.install(package)}; "
        f"or unpack it with {packing} -d"
    )


DECOMPRESSORS: dict[str, Callable[[Any, str], Any]] = {
    "gzip": _open_gzip,
    "bz2": _open_bz2,
    "xz": _open_xz,
    "zstd": _open_zstd,
    "lz4": _open_lz4,
}
