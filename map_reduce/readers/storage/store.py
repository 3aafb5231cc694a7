"""Sends requests about one address to its store, through fsspec.

Requests that fail for a transient reason are repeated a few times. A wait that the server names
in ``Retry-After`` does not count as one of them.
"""

from __future__ import annotations

import asyncio
import functools
import itertools
import logging
import os
import time
from collections.abc import Callable, Coroutine, Iterable, Mapping
from concurrent.futures import Future
from typing import Any, TypeVar

from map_reduce.errors import InputError, InputMissingError, MapReduceError
from map_reduce.messages.splits import FileText, Storage
from map_reduce.readers.storage import timeouts
from map_reduce.readers.storage.connections import PendingRequest, StoreConnections
from map_reduce.readers.storage.file_status import StoredFile, status_from_info
from map_reduce.readers.storage.local import changed_error
from map_reduce.readers.storage.store_errors import (
    FolderError,
    describe_store_error,
    is_permanent,
    is_refused,
    is_timeout,
    is_transient_error,
    read_error,
    vanished_error,
)
from map_reduce.util.redaction import S3_SCHEMES, redact_address
from map_reduce.util.retry_after import read_retry_after_s

log = logging.getLogger(__name__)

T = TypeVar("T")


OBJECT_STORES = (*S3_SCHEMES, "gs", "gcs")


class RemoteStore:
    """The client of a store for one address. :class:`WebStore` overrides the access to files.

    ``fails_fast``: give up early if no server answers there, since the address may be wrong.
    ``was_found``: the store has shown this file when the job was submitted.
    """

    _expiry_statuses: tuple[int, ...] = (401,)
    _info_method = "info"

    def __init__(self, connections: StoreConnections, address: str, storage: Storage) -> None:
        self.files = connections.first
        self.address = address
        self.storage = storage
        self.path = str(self.files._strip_protocol(address))
        self.fails_fast = False
        self.was_found = False
        self._scheme = address.partition("://")[0]
        self.retries_itself = self._has_coroutines = getattr(self.files, "async_impl", False)
        self._connections = connections

    def ask(
        self,
        method: str,
        *args: Any,
        seconds: float = 0,
        progress: Callable[[], object] = bool,
        **keywords: Any,
    ) -> PendingRequest[Any]:
        """Call a method of the file system. For the time limit see :class:`PendingRequest`."""
        if self._has_coroutines:
            response = self.run(getattr(self.files, f"_{method}")(*args, **keywords))
        else:
            response = self._connections.call(
                lambda files: getattr(files, method)(*args, **keywords)
            )
        return PendingRequest(response, seconds, progress)

    def run(self, response: Coroutine[Any, Any, T]) -> Future[T]:
        return asyncio.run_coroutine_threadsafe(response, self.files.loop)

    def retry(
        self,
        send: Callable[[], PendingRequest[T]],
        pending: PendingRequest[T] | None = None,
        check: Callable[[T], object] = bool,
        address: str = "",
    ) -> T:
        """Wait for an answer, and repeat the request if that can help.

        Args:
            pending: a request already sent.
            check: is called with the answer, and raises an error if the answer is wrong.
            address: what is requested, if it is not the store's own address.

        Raises:
            InputMissingError, InputUnreadableError: there is no such file, or it cannot be read.
        """
        sent = [pending] if pending else []

        def attempt() -> T:
            response = (sent.pop() if sent else send()).wait()
            check(response)
            return response

        return self.repeat(attempt, address, is_read=True)

    def call(self, method: str, *args: Any, **keywords: Any) -> Any:
        """Return the answer to :meth:`ask`, with the retries and errors of :meth:`repeat`."""
        return self.repeat(lambda: self.ask(method, *args, **keywords).wait())

    def repeat(self, attempt: Callable[[], T], address: str = "", *, is_read: bool = False) -> T:
        """Call a function that sends requests, and call it again if that can help.

        Raises its last error, which can contain credentials, or for a read as :meth:`retry`.
        """
        start_s = time.monotonic()
        address = address or self.address
        pauses_s = iter(timeouts.PAUSES_S[: 1 if self.retries_itself else None])
        for tries in itertools.count(1):
            try:
                return attempt()
            except (MapReduceError, MemoryError):
                raise
            except Exception as error:  # noqa: BLE001  each store has its own kinds
                last_error = error
            left_s = start_s + timeouts.TRIES_S_MAX - time.monotonic()
            wanted_s = read_retry_after_s(last_error)
            pause_s = max(wanted_s, timeouts.PAUSES_S[0]) if wanted_s else next(pauses_s, None)
            is_absent = is_timeout(last_error) or (tries > 1 and is_refused(last_error))
            if (
                pause_s is None
                or wanted_s > left_s
                or (self.fails_fast and is_absent)
                or is_permanent(last_error)
            ):
                break
            log.info(
                "requesting %s again: %s",
                redact_address(address),
                describe_store_error(last_error, self.storage, address),
            )
            time.sleep(pause_s)
        if not is_read:
            raise last_error
        expiry_statuses = self._expiry_statuses if self.was_found else ()
        raise read_error(address, last_error, self.storage, tries, expiry_statuses)

    def listing(
        self, folder: str, prefix: str | None = None, address: str = ""
    ) -> list[Mapping[str, Any]]:
        """Return the entries of a folder. Raises as :meth:`retry`.

        Args:
            prefix: lets an object store list, in one pass, the files at all depths whose paths in
                the folder begin with this text. The result can still contain subfolders.
            address: of the folder, for errors; by default the store's own.
        """
        from fsspec import AbstractFileSystem

        method = "find" if prefix is not None and self._scheme in OBJECT_STORES else "ls"
        keywords: dict[str, Any] = {"prefix": prefix} if prefix and method == "find" else {}
        if not self._has_coroutines and type(self.files).ls is AbstractFileSystem.ls:
            method, folder = "glob", self.path  # it can match patterns, but not list folders
        entries = self.retry(
            lambda: self.ask(
                method, folder or "/", detail=True, seconds=timeouts.LIST_S_MAX, **keywords
            ),
            address=address,
        )
        if method == "find" and self.repeat(
            lambda: self.can_omit_keys(folder, entries), address, is_read=True
        ):
            return self.listing(folder, address=address)
        return list(entries.values() if isinstance(entries, Mapping) else entries)

    def can_omit_keys(self, folder: str, keys: Iterable[str]) -> bool:
        """Whether these keys, from a recursive listing of the folder, can be incomplete. Call it
        through :meth:`repeat`."""
        return False

    def is_folder(self, path: str) -> bool:
        """Whether there are files below this path. Raises as :meth:`retry`."""
        info = self.retry(lambda: self.ask("info", path))
        if info["type"] == "directory" or self._scheme not in OBJECT_STORES:
            return bool(info["type"] == "directory")
        return any(entry["name"].startswith(f"{path}/") for entry in self.listing(path, prefix=""))

    def check_not_folder(self) -> None:
        """Raise FolderError if the key at this address only marks a folder of the same name."""
        if self._scheme not in OBJECT_STORES:
            return
        try:
            is_folder = self.is_folder(self.path)
        except InputError as error:
            if is_transient_error(error):
                raise
            return  # the user can read this key, but cannot list the bucket
        if is_folder:
            raise self._folder_error()

    def _folder_error(self) -> FolderError:
        folder = redact_address(self.address).rstrip("/")
        return FolderError(
            f"{folder!r} is a folder; for the files in it pass '{folder}/*', or '{folder}/**' "
            "to include subfolders"
        )

    def head(self, size: int) -> bytes:
        """Return the first bytes of the file. Raises as :meth:`retry`."""
        data: bytes = self.retry(lambda: self.ask("cat_file", self.path, start=0, end=size))
        return data

    def stat(self) -> StoredFile | None:
        """Return the file at the address itself, or None if there is none."""
        try:
            info = self.retry(lambda: self.ask(self._info_method, self.path))
        except InputMissingError:
            return None
        if info["type"] == "directory":
            raise self._folder_error()
        return status_from_info(self.address, info)

    def download(self, path: str) -> tuple[str, ...]:
        """Write the whole file to a local path, and return its ``Content-Encoding``."""
        open(path, "wb").close()  # its size shows the progress
        size = functools.partial(os.path.getsize, path)
        self.retry(lambda: self.ask("get_file", self.path, path, progress=size))
        status = self.stat()
        return status.encodings if status else ()

    def is_pattern(self) -> bool:
        return any(sign in self.path for sign in "*?[")

    def range(self, start: int, end: int, split: FileText) -> PendingRequest[bytes]:
        return self.ask("cat_file", self.path, start=start, end=end)

    def check_ranges(self, split: FileText) -> StoredFile | None:
        """Like :meth:`check`, to confirm that the ranges read so far are from the split's file."""
        return self.check(split)

    def check(self, split: FileText) -> StoredFile | None:
        """Return the file's current state. Raises InputChangedError if it has changed since it
        was cut."""
        status = self.stat()
        if status is None:
            raise vanished_error(split.path)
        if status.size != split.file_size:
            raise changed_error(
                split.path, f"it had {split.file_size} bytes and now has {status.size}"
            )
        if split.ending and status.mark != split.ending:  # jobs of 0.6.0 have none for hf://
            raise changed_error(split.path, "it was rewritten")
        return status


class S3Store(RemoteStore):
    """S3 sends an object's size and ETag with each range. If all of these are as expected, no
    further request is needed to check the object."""

    _info_method = "object_info"

    def __init__(self, connections: StoreConnections, address: str, storage: Storage) -> None:
        super().__init__(connections, address, storage)
        self._seen: frozenset[StoredFile] = frozenset()  # replaced by the thread of fsspec

    def can_omit_keys(self, folder: str, keys: Iterable[str]) -> bool:
        """In a versioned bucket, SeaweedFS counts deleted keys against the page size, and skips the
        keys that no longer fit. Unlike S3, it reports a subfolder as an existing object."""
        nested = next((key for key in keys if "/" in key.removeprefix(folder).strip("/")), None)
        if nested is None:
            return False
        bucket, subfolder, _ = self.files.split_path(nested.rpartition("/")[0])
        try:
            self.ask("call_s3", "head_object", Bucket=bucket, Key=subfolder).wait()
        except (FileNotFoundError, PermissionError):
            return False
        try:
            return "Status" in self.ask("call_s3", "get_bucket_versioning", Bucket=bucket).wait()
        except OSError:  # listing each subfolder is correct in any bucket
            return True

    def range(self, start: int, end: int, split: FileText) -> PendingRequest[bytes]:
        async def fetch() -> bytes:
            data: bytes
            data, info = await self.files._object_range(self.path, start, end)
            self._seen |= {status_from_info(self.address, info)}
            return data

        return PendingRequest(self.run(fetch()))

    def check_ranges(self, split: FileText) -> StoredFile | None:
        seen = self._seen
        if split.ending and {(one.size, one.mark) for one in seen} == {
            (split.file_size, split.ending)
        }:
            return next(iter(seen))
        return self.check(split)
