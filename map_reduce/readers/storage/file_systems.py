"""Creates the fsspec file system for a URL scheme, with our workarounds mixed in."""

from __future__ import annotations

import functools
from typing import Any

from map_reduce.readers.storage import s3
from map_reduce.readers.storage.hdfs import (
    SCHEMES,
    LibhdfsMixin,
    NativeHdfsMixin,
    WebHdfsMixin,
)
from map_reduce.util.redaction import S3_SCHEMES

_Seconds = tuple[float, float]  # (connect timeout, read timeout)


class _RangeReadMixin:
    """A mixin for file systems that must open a file to read a range, such as Hugging Face's."""

    open: Any

    def cat_file(self, path: str, start: int = 0, end: int | None = None) -> bytes:
        """Read a byte range without reading megabytes ahead."""
        from fsspec.caching import ReadAheadCache

        # Not all file systems accept cache_type, so disable read-ahead after opening.
        with self.open(path, "rb") as file:
            if isinstance(getattr(file, "cache", None), ReadAheadCache):
                file.cache.blocksize = 0
            if end is None:
                return bytes(file.read()[start:])
            file.seek(start)
            return bytes(file.read(end - start))


def open_file_system(scheme: str, options: dict[str, Any], timeouts_s: _Seconds) -> Any:
    """Connect to a file system.

    Args:
        timeouts_s: the connect and read timeouts, for clients that have none of their own.

    Raises:
        ImportError: the file system's package is not installed.
        Exception: each client raises its own exception types.
    """
    files = file_system_class(scheme)(**options, skip_instance_cache=True)
    if scheme == "webhdfs":
        files.session.request = functools.partial(files.session.request, timeout=timeouts_s)
    return files


@functools.cache
def file_system_class(scheme: str) -> Any:
    """Return the fsspec class for a URL scheme, extended with any workarounds that it needs."""
    import fsspec

    base = fsspec.get_filesystem_class("s3" if scheme == "s3n" else scheme)
    if scheme in S3_SCHEMES:
        correction: type = s3.S3Mixin
    elif scheme not in SCHEMES:
        if base.async_impl or base.cat_file is not fsspec.AbstractFileSystem.cat_file:
            return base
        correction = _RangeReadMixin
    elif scheme == "webhdfs":
        correction = WebHdfsMixin
    elif base.__module__.startswith("hdfs_native"):
        correction = NativeHdfsMixin
    else:
        correction = LibhdfsMixin
    return type(base.__name__, (correction, base), {})
