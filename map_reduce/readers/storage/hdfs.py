"""Workarounds that make fsspec's HDFS file systems behave like the other file systems.

There are three HDFS clients: the hdfs-native package, which needs no Java; Hadoop's own libhdfs,
through pyarrow; and the WebHDFS REST API. fsspec has a class for each. However, these classes treat
``?`` or ``#`` as the end of a path, read more than was requested, or expose files before they are
complete. ``file_systems.py`` combines each of them with a mixin from this module.
"""

from __future__ import annotations

import contextlib
import re
import secrets
from typing import Any, Protocol

from map_reduce.util import hints

NAMENODE_PORT = 8020


_FAST_FAILOVER = {
    "dfs.client.failover.max.attempts": "4",
    "dfs.client.failover.sleep.base.millis": "100",
}
"""Settings that stop hdfs-native from retrying an unreachable server for minutes.

``store.py`` does the retrying instead.
"""


_RPC_ERROR = re.compile(r'RPCError\("[^"]*", "(.*?)(?:\\n.*)?"\)$', re.DOTALL)

NATIVE_SCHEMES = ("hdfs", "viewfs")

SCHEMES = (*NATIVE_SCHEMES, "webhdfs")


class _FileSystem(Protocol):
    """The methods of an fsspec file system that are needed to write a file."""

    def open(self, path: str, mode: str) -> Any: ...

    def mv(self, path1: str, path2: str) -> None: ...

    def rm_file(self, path: str) -> None: ...


class _HdfsMixin:
    """Workarounds that all three HDFS clients need."""

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        if "://" in path:
            path = f"/{path.partition('://')[2].partition('/')[2]}"
        return path.rstrip("/") or "/"

    def _open(self, path: str, mode: str = "rb", autocommit: bool = True, **options: Any) -> Any:
        if not autocommit:
            return _UncommittedFile(self, path)  # type: ignore[arg-type]
        return super()._open(path, mode, **options)  # type: ignore[misc]


class NativeHdfsMixin(_HdfsMixin):
    """Workarounds for hdfs-native. All options are passed on as Hadoop settings."""

    def __init__(self, host: str = "", port: int | None = None, **options: Any) -> None:
        if "user" in options:
            raise ValueError(
                "the user cannot be given in the address or in storage_options; "
                + hints.set_variable_hint("HADOOP_USER_NAME")
            )
        settings = _FAST_FAILOVER | {name: str(value) for name, value in options.items()}
        try:
            super().__init__(host or None, port, **settings)  # type: ignore[call-arg]
        except RuntimeError:
            # Hadoop's configuration does not define this name service, or defines none at all.
            if not host:
                raise ValueError(
                    "neither the address nor Hadoop's settings name a host; write hdfs://host/…, "
                    "or set HADOOP_CONF_DIR"
                ) from None
            super().__init__(host, port or NAMENODE_PORT, **settings)  # type: ignore[call-arg]

    @staticmethod
    def _get_kwargs_from_urls(address: str) -> dict[str, Any]:
        """Parse a URL, preserving the case of the Hadoop name service, unlike the base class."""
        from fsspec.utils import infer_storage_options

        options = infer_storage_options(address)
        names = {"host": "host", "port": "port", "username": "user"}
        return {names[name]: value for name, value in options.items() if value and name in names}


class LibhdfsMixin(_HdfsMixin):
    """Workarounds for libhdfs, Hadoop's own client library."""

    def cat_file(self, path: str, start: int | None = None, end: int | None = None) -> bytes:
        """Read a byte range.

        The base class opens files as non-seekable streams, and ignores the range in older versions.
        """
        from fsspec import AbstractFileSystem

        data: bytes = AbstractFileSystem.cat_file(self, path, start, end, seekable=True)
        return data


class WebHdfsMixin(_HdfsMixin):
    """Workarounds for the WebHDFS client."""

    _call: Any
    _apply_proxy: Any
    session: Any

    def cat_file(self, path: str, start: int | None = None, end: int | None = None) -> bytes:
        """Read a byte range with a direct request.

        The base class's file objects would read megabytes ahead, and mistake error messages for
        data.
        """
        part = {} if end is None else {"offset": start or 0, "length": end - (start or 0)}
        response = self._call("OPEN", path=path, redirect=False, **part)
        if node := response.headers.get("Location"):
            response = self.session.get(self._apply_proxy(node))
            if not response.ok:
                raise _response_error(response)
        data: bytes = response.content
        return data

    def mv(self, path1: str, path2: str) -> None:
        """Rename a file and check the response, which the base class ignores."""
        response = self._call("RENAME", method="put", path=path1, destination=path2)
        if not response.json()["boolean"]:
            raise FileExistsError(f"{path1} cannot be renamed to {path2}")


def _response_error(response: Any) -> Exception:
    """Return the exception for a DataNode's error response, whose status 403 is ambiguous."""
    kinds = {
        "AccessControlException": PermissionError,
        "SecurityException": PermissionError,
        "FileNotFoundException": FileNotFoundError,
    }
    try:
        exception = response.json()["RemoteException"]
        return kinds.get(exception["exception"], ConnectionError)(exception["message"])
    except (ValueError, KeyError, TypeError):
        # The response is not in Hadoop's format, for example because a gateway sent it.
        return ConnectionError(f"{response.status_code} {response.reason}")


class _UncommittedFile:
    """A new HDFS file that has a hidden temporary name until it is committed."""

    def __init__(self, files: _FileSystem, path: str) -> None:
        folder, _, name = path.rpartition("/")
        self._files = files
        self._path = path
        self._hidden = f"{folder}/.{name}.{secrets.token_hex(4)}.unfinished"
        self._file = files.open(self._hidden, "wb")
        self.write = self._file.write
        self.closed = False

    def close(self) -> None:
        if not self.closed:
            self.closed = True
            self._file.close()

    def commit(self) -> None:
        self._files.mv(self._hidden, self._path)

    def discard(self) -> None:
        try:
            # An error from close() would mask the error of a failed write.
            with contextlib.suppress(Exception):
                self.close()
        finally:
            self._files.rm_file(self._hidden)


def as_builtin_error(error: BaseException) -> BaseException:
    """Convert an HDFS access-control error to PermissionError, and return other errors as is."""
    if "AccessControlException" in str(error):
        return PermissionError(plain_message(error))
    return error


def plain_message(error: BaseException) -> str:
    """Return an HDFS error's message without the Java stack trace or the DataNode addresses."""
    text = str(error).partition("\n\tat ")[0]
    if match := _RPC_ERROR.match(text):
        return match[1].replace('\\"', '"')
    if "All DataNodes failed" in text:
        return "none of the DataNodes that have this part of the file responded"
    return text


def is_unfinished(name: str) -> bool:
    """Return whether ``name`` is the hidden temporary name of an uncommitted file."""
    return re.fullmatch(r"(.*/)?\.[^/]+\.[0-9a-f]{8}\.unfinished", name, re.DOTALL) is not None
