"""Adapts the libraries for HDFS, so that they behave like the other file systems."""

from __future__ import annotations

import functools
import re
import secrets
from typing import Any, Protocol

from map_reduce.readers.storage import s3
from map_reduce.util.redaction import (
    S3_SCHEMES,
)

PORT = 8020

_QUICK = {
    "dfs.client.failover.max.attempts": "4",
    "dfs.client.failover.sleep.base.millis": "100",
}
"""hdfs-native would ask a server that is down for minutes; requests are repeated in ``stores``."""

_REMOTE = re.compile(r'RPCError\("[^"]*", "(.*?)(?:\\n.*)?"\)$', re.DOTALL)
_Seconds = tuple[float, float]  # to connect, and to wait for an answer


class _FileSystem(Protocol):
    """What fsspec's classes have in common."""

    def open(self, path: str, mode: str) -> Any: ...

    def mv(self, path1: str, path2: str) -> None: ...

    def rm_file(self, path: str) -> None: ...


def file_system(scheme: str, options: dict[str, Any], answer_s: _Seconds) -> Any:
    """Connect to a file system.

    Args:
        answer_s: the time limits of a connection and of an answer, if its client has none.

    Raises:
        ImportError: its package is missing.
        Exception: each client has its own errors.
    """
    files = class_of(scheme)(**options, skip_instance_cache=True)
    if scheme == "webhdfs":
        files.session.request = functools.partial(files.session.request, timeout=answer_s)
    return files


@functools.cache
def class_of(scheme: str) -> Any:
    """The class of fsspec for a scheme, corrected."""
    import fsspec

    kind = fsspec.get_filesystem_class("s3" if scheme == "s3n" else scheme)
    if scheme in S3_SCHEMES:
        correction: type = s3.S3Corrections
    elif scheme not in SCHEMES:
        return kind
    elif scheme == "webhdfs":
        correction = _WebHdfs
    else:
        correction = _Native if kind.__module__.startswith("hdfs_native") else _OfHadoop
    return type(kind.__name__, (correction, kind), {})


class _Corrected:
    """What applies to all."""

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        if "://" in path:
            path = f"/{path.partition('://')[2].partition('/')[2]}"
        return path.rstrip("/") or "/"

    def _open(self, path: str, mode: str = "rb", autocommit: bool = True, **how: Any) -> Any:
        if not autocommit:
            return _Unnamed(self, path)  # type: ignore[arg-type]
        return super()._open(path, mode, **how)  # type: ignore[misc]


class _Native(_Corrected):
    """By hdfs-native. All options are settings of Hadoop."""

    def __init__(self, host: str = "", port: int | None = None, **options: Any) -> None:
        if "user" in options:
            raise ValueError(
                "the user cannot be given in the address or in storage_options; set "
                "HADOOP_USER_NAME, here and on every node"
            )
        settings = _QUICK | {name: str(value) for name, value in options.items()}
        try:
            super().__init__(host or None, port, **settings)  # type: ignore[call-arg]
        except RuntimeError:  # Hadoop's settings name no such service, or none at all
            if not host:
                raise ValueError(
                    "the address names no host, and nor do Hadoop's settings; write "
                    "hdfs://host/…, or set HADOOP_CONF_DIR"
                ) from None
            super().__init__(host, port or PORT, **settings)  # type: ignore[call-arg]

    @staticmethod
    def _get_kwargs_from_urls(address: str) -> dict[str, Any]:
        """The names of Hadoop's services have capitals, which the class would drop."""
        from fsspec.utils import infer_storage_options

        found = infer_storage_options(address)
        names = {"host": "host", "port": "port", "username": "user"}
        return {names[name]: value for name, value in found.items() if value and name in names}


class _OfHadoop(_Corrected):
    """By Hadoop's own library."""

    def cat_file(self, path: str, start: int, end: int) -> bytes:
        """Read a range. Unless told otherwise, the class opens a file so that only its beginning
        can be read."""
        data: bytes = super().cat_file(path, start, end, seekable=True)  # type: ignore[misc]
        return data


class _WebHdfs(_Corrected):
    """By the web interface."""

    _call: Any
    _apply_proxy: Any
    session: Any

    def cat_file(self, path: str, start: int | None = None, end: int | None = None) -> bytes:
        """Read a range. A file that the class opens would read megabytes more, and take the text of
        an error for data."""
        part = {} if end is None else {"offset": start or 0, "length": end - (start or 0)}
        told = self._call("OPEN", path=path, redirect=False, **part)
        if node := told.headers.get("Location"):
            told = self.session.get(self._apply_proxy(node))
            if not told.ok:
                raise _refusal(told)
        data: bytes = told.content
        return data

    def mv(self, path1: str, path2: str) -> None:
        """Rename a file. The class does not look at the answer."""
        told = self._call("RENAME", method="put", path=path1, destination=path2)
        if not told.json()["boolean"]:
            raise FileExistsError(f"{path1} cannot be renamed to {path2}")


def _refusal(told: Any) -> Exception:
    """The error that a node's answer stands for. Its status 403 can mean anything."""
    kinds = {
        "AccessControlException": PermissionError,
        "SecurityException": PermissionError,
        "FileNotFoundException": FileNotFoundError,
    }
    try:
        said = told.json()["RemoteException"]
        return kinds.get(said["exception"], ConnectionError)(said["message"])
    except (ValueError, KeyError, TypeError):  # from a gateway
        return ConnectionError(f"{told.status_code} {told.reason}")


class _Unnamed:
    """A new file, which has a hidden name until it is committed."""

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
            self.close()
        finally:
            self._files.rm_file(self._hidden)


def understood(error: BaseException) -> BaseException:
    """The same error, of Python's own type if hdfs-native has none for it."""
    if "AccessControlException" in str(error):
        return PermissionError(message_of(error))
    return error


def message_of(error: BaseException) -> str:
    """What an error says, without the data of its programmers: Java's stack, or the addresses of
    all nodes."""
    text = str(error).partition("\n\tat ")[0]
    if told := _REMOTE.match(text):
        return told[1].replace('\\"', '"')
    if "All DataNodes failed" in text:
        return "none of the DataNodes that have this part of the file answers"
    return text


def is_unfinished(name: str) -> bool:
    """Whether a program that was killed has left this file."""
    return re.fullmatch(r"\..+\.[0-9a-f]{8}\.unfinished", name, re.DOTALL) is not None


NATIVE = ("hdfs", "viewfs")
SCHEMES = (*NATIVE, "webhdfs")
