"""Opens a compressed file as a stream of its original bytes.

The library for each compression is imported when it is first needed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from map_reduce.errors import InputUnreadableError
from map_reduce.readers.storage.streams import DeferredErrorStream, ReadIntoStream, SmallReadStream
from map_reduce.util import advice
from map_reduce.writers.compressors import import_zstd


def _open_gzip(source: Any, path: str) -> Any:
    import gzip

    if hasattr(source, "seek"):
        try:
            from isal import igzip
        except ImportError:  # not available for all machines
            pass
        else:
            fast: Any = igzip.IGzipFile
            return _FastGzip(source, fast(mode="rb", fileobj=ReadIntoStream(source)))
    return gzip.GzipFile(fileobj=source)


class _FastGzip:
    """Unpacks three times as fast as Python's own module. If there is damage, Python's module
    continues from the same place, in small steps: it returns all but a few lines before the damage,
    and describes it."""

    def __init__(self, source: Any, fast: Any) -> None:
        self._source = source
        self._fast = fast
        self._slow: Any = None
        self._returned_bytes = 0

    def read(self, size: int = -1, /) -> bytes:
        if self._slow is None:
            try:
                data: bytes = self._fast.read(size)
            except Exception:  # noqa: BLE001  the other module raises it too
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
    import bz2

    return bz2.BZ2File(source)


def _open_xz(source: Any, path: str) -> Any:
    import lzma

    return lzma.LZMAFile(source)


def _open_zstd(source: Any, path: str) -> Any:
    try:
        return import_zstd().ZstdFile(source)
    except ImportError as error:
        raise _not_installed_error(path, "zstd") from error


def _open_lz4(source: Any, path: str) -> Any:
    try:
        from lz4 import frame
    except ImportError as error:
        raise _not_installed_error(path, "lz4") from error
    return frame.LZ4FrameFile(source)


def _not_installed_error(path: str, packing: str) -> InputUnreadableError:
    package = "backports.zstd" if packing == "zstd" else packing
    return InputUnreadableError(
        f"{path!r} is compressed with {packing}; to read it, {advice.install(package)}; "
        f"or unpack it with {packing} -d"
    )


DECOMPRESSORS: dict[str, Callable[[Any, str], Any]] = {
    "gzip": _open_gzip,
    "bz2": _open_bz2,
    "xz": _open_xz,
    "zstd": _open_zstd,
    "lz4": _open_lz4,
}
