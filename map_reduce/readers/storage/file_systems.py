"""Creates the file system of fsspec for a scheme, with our corrections."""

from __future__ import annotations

import functools
from typing import Any

from map_reduce.readers.storage import s3
from map_reduce.readers.storage.hdfs import (
    SCHEMES,
    LibhdfsCorrections,
    NativeCorrections,
    WebHdfsCorrections,
)
from map_reduce.util.redaction import S3_SCHEMES

_Seconds = tuple[float, float]  # to connect, and to wait for an answer


class _PlainCorrections:
    """For a file system that has to open a file to read a range, such as that of Hugging Face."""

    open: Any

    def cat_file(self, path: str, start: int = 0, end: int | None = None) -> bytes:
        """Read a range, without the megabytes after it."""
        from fsspec.caching import ReadAheadCache

        with self.open(path, "rb") as file:  # not all file systems accept cache_type
            if isinstance(getattr(file, "cache", None), ReadAheadCache):
                file.cache.blocksize = 0
            if end is None:
                return bytes(file.read()[start:])
            file.seek(start)
            return bytes(file.read(end - start))


def open_file_system(scheme: str, options: dict[str, Any], timeouts_s: _Seconds) -> Any:
    """Connect to a file system.

    Args:
        timeouts_s: the time limits of a connection and of an answer, if its client has none.

    Raises:
        ImportError: its package is missing.
        Exception: each client has its own errors.
    """
    files = file_system_class(scheme)(**options, skip_instance_cache=True)
    if scheme == "webhdfs":
        files.session.request = functools.partial(files.session.request, timeout=timeouts_s)
    return files


@functools.cache
def file_system_class(scheme: str) -> Any:
    """Return the class of fsspec for a scheme, with the corrections that it needs."""
    import fsspec

    base = fsspec.get_filesystem_class("s3" if scheme == "s3n" else scheme)
    if scheme in S3_SCHEMES:
        correction: type = s3.S3Corrections
    elif scheme not in SCHEMES:
        if base.async_impl or base.cat_file is not fsspec.AbstractFileSystem.cat_file:
            return base
        correction = _PlainCorrections
    elif scheme == "webhdfs":
        correction = WebHdfsCorrections
    else:
        correction = (
            NativeCorrections if base.__module__.startswith("hdfs_native") else LibhdfsCorrections
        )
    return type(base.__name__, (correction, base), {})
