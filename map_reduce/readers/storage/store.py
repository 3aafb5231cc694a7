"""Sends requests for one URL to its store, through fsspec.

Requests that fail with a transient error are retried a few times. A retry that the server schedules
with ``Retry-After`` does not count towards that limit.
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
    file_deleted_error,
    is_connection_refused,
    is_permanent,
    is_timeout,
    is_transient_error,
    read_error,
)
from map_reduce.util.redaction import S3_SCHEMES, redact_url
from map_reduce.util.retry_after import read_retry_after_s

log = logging.getLogger(__name__)

T = TypeVar("T")


OBJECT_STORES = (*S3_SCHEMES, "gs", "gcs")


class RemoteStore:
    """A store client for one URL. :class:`WebStore` overrides how files are accessed.

    Attributes:
        fails_fast: whether to stop retrying early if no server responds, since the URL might be
            wrong.
        was_found: whether the store reported this file when the job was submitted.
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

    def start_request(
        self,
        method: str,
        *args: Any,
        seconds: float = 0,
        progress: Callable[[], object] = bool,
        **keywords: Any,
    ) -> PendingRequest[Any]:
        """Start a call of a file system method. See :class:`PendingRequest` for the timeout."""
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
        """Send a read request and wait for the response, retrying on transient errors.

        Args:
            pending: an in-flight request to use as the first try.
            check: validates the response, and raises an exception if it is invalid.
            address: the requested URL, if it differs from this client's URL.

        Raises:
            InputMissingError, InputUnreadableError: the file does not exist, or cannot be read.
        """
        sent = [pending] if pending else []

        def attempt() -> T:
            response = (sent.pop() if sent else send()).wait()
            check(response)
            return response

        return self.call_with_retries(attempt, address, is_read=True)

    def call(self, method: str, *args: Any, **keywords: Any) -> Any:
        """Call a file system method, with the retries and errors of :meth:`call_with_retries`."""
        return self.call_with_retries(lambda: self.start_request(method, *args, **keywords).wait())

    def call_with_retries(
        self, attempt: Callable[[], T], address: str = "", *, is_read: bool = False
    ) -> T:
        """Call a function that sends requests, and retry it on transient errors.

        Raises the last error unchanged, which can contain credentials. If ``is_read`` is set,
        raises the same errors as :meth:`retry` instead.
        """
        start_s = time.monotonic()
        address = address or self.address
        pauses_s = iter(timeouts.RETRY_DELAYS_S[: 1 if self.retries_itself else None])
        for tries in itertools.count(1):
            try:
                return attempt()
            except (MapReduceError, MemoryError):
                raise
            except Exception as error:  # noqa: BLE001  error types vary by store
                last_error = error
            remaining_s = start_s + timeouts.TRIES_S_MAX - time.monotonic()
            wanted_s = read_retry_after_s(last_error)
            pause_s = (
                max(wanted_s, timeouts.RETRY_DELAYS_S[0]) if wanted_s else next(pauses_s, None)
            )
            is_unreachable = is_timeout(last_error) or (
                tries > 1 and is_connection_refused(last_error)
            )
            if (
                pause_s is None
                or wanted_s > remaining_s
                or (self.fails_fast and is_unreachable)
                or is_permanent(last_error)
            ):
                break
            log.info(
                "requesting %s again: %s",
                redact_url(address),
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
        """List the entries of a folder. Raises the same errors as :meth:`retry`.

        Args:
            prefix: makes an object store list recursively, in one pass, all files whose relative
                paths start with this string. The result can still contain subfolders.
            address: the folder's URL, for error messages. The default is this client's URL.
        """
        from fsspec import AbstractFileSystem

        method = "find" if prefix is not None and self._scheme in OBJECT_STORES else "ls"
        keywords: dict[str, Any] = {"prefix": prefix} if prefix and method == "find" else {}
        if not self._has_coroutines and type(self.files).ls is AbstractFileSystem.ls:
            # This file system supports glob patterns, but cannot list folders.
            method, folder = "glob", self.path
        entries = self.retry(
            lambda: self.start_request(
                method, folder or "/", detail=True, seconds=timeouts.LIST_S_MAX, **keywords
            ),
            address=address,
        )
        if method == "find" and self.call_with_retries(
            lambda: self.can_omit_keys(folder, entries), address, is_read=True
        ):
            return self.listing(folder, address=address)
        return list(entries.values() if isinstance(entries, Mapping) else entries)

    def can_omit_keys(self, folder: str, keys: Iterable[str]) -> bool:
        """Return whether the ``keys`` from a recursive folder listing might be incomplete.

        Call this method through :meth:`call_with_retries`.
        """
        return False

    def is_folder(self, path: str) -> bool:
        """Return whether there are files below a path. Raises the same errors as :meth:`retry`."""
        info = self.retry(lambda: self.start_request("info", path))
        if info["type"] == "directory" or self._scheme not in OBJECT_STORES:
            return bool(info["type"] == "directory")
        return any(entry["name"].startswith(f"{path}/") for entry in self.listing(path, prefix=""))

    def check_not_folder(self) -> None:
        """Raise FolderError if this URL's key is only a marker for a folder of the same name."""
        if self._scheme not in OBJECT_STORES:
            return
        try:
            is_folder = self.is_folder(self.path)
        except InputError as error:
            if is_transient_error(error):
                raise
            # The user can read this key, but is not allowed to list the bucket.
            return
        if is_folder:
            raise self._folder_error()

    def _folder_error(self) -> FolderError:
        folder = redact_url(self.address).rstrip("/")
        return FolderError(
            f"{folder!r} is a folder; for the files in it pass '{folder}/*', or '{folder}/**' "
            "to include subfolders"
        )

    def head(self, size: int) -> bytes:
        """Return the file's first ``size`` bytes. Raises the same errors as :meth:`retry`."""
        data: bytes = self.retry(
            lambda: self.start_request("cat_file", self.path, start=0, end=size)
        )
        return data

    def stat(self) -> StoredFile | None:
        """Return the metadata of the file at this exact URL, or None if it does not exist."""
        try:
            info = self.retry(lambda: self.start_request(self._info_method, self.path))
        except InputMissingError:
            return None
        if info["type"] == "directory":
            raise self._folder_error()
        return status_from_info(self.address, info)

    def download(self, path: str) -> tuple[str, ...]:
        """Download the whole file to a local path, and return its ``Content-Encoding``."""
        # Create the file first, because its size serves as the progress indicator.
        open(path, "wb").close()
        size = functools.partial(os.path.getsize, path)
        self.retry(lambda: self.start_request("get_file", self.path, path, progress=size))
        status = self.stat()
        return status.encodings if status else ()

    def is_pattern(self) -> bool:
        return any(sign in self.path for sign in "*?[")

    def range(self, start: int, end: int, split: FileText) -> PendingRequest[bytes]:
        return self.start_request("cat_file", self.path, start=start, end=end)

    def check_ranges(self, split: FileText) -> StoredFile | None:
        """Confirm that the ranges read so far came from the split's file. See :meth:`check`."""
        return self.check(split)

    def check(self, split: FileText) -> StoredFile | None:
        """Return the file's metadata. Raise InputChangedError if it changed after splitting."""
        status = self.stat()
        if status is None:
            raise file_deleted_error(split.path)
        if status.size != split.file_size:
            raise changed_error(
                split.path, f"it had {split.file_size} bytes and now has {status.size}"
            )
        # A store's listing can omit the checksum, even if the file's own metadata has one.
        if split.ending and status.mark != split.ending:
            raise changed_error(split.path, "it was rewritten")
        return status


class S3Store(RemoteStore):
    """A store client for S3.

    S3 returns an object's size and ETag with each range. If they always match the expected values,
    no extra request is needed to check that the object is unchanged.
    """

    _info_method = "object_info"

    def __init__(self, connections: StoreConnections, address: str, storage: Storage) -> None:
        super().__init__(connections, address, storage)
        # This set is immutable, because fsspec's I/O thread replaces it concurrently.
        self._seen: frozenset[StoredFile] = frozenset()

    def can_omit_keys(self, folder: str, keys: Iterable[str]) -> bool:
        """Return whether the store is a versioned SeaweedFS bucket, whose listings can omit keys.

        In such a bucket, SeaweedFS counts deleted keys against the page size, and skips the keys
        that no longer fit. It can be recognized because, unlike S3, it reports a subfolder as an
        existing object.
        """
        nested = next((key for key in keys if "/" in key.removeprefix(folder).strip("/")), None)
        if nested is None:
            return False
        bucket, subfolder, _ = self.files.split_path(nested.rpartition("/")[0])
        try:
            self.start_request("call_s3", "head_object", Bucket=bucket, Key=subfolder).wait()
        except (FileNotFoundError, PermissionError):
            return False
        try:
            return (
                "Status"
                in self.start_request("call_s3", "get_bucket_versioning", Bucket=bucket).wait()
            )
        except OSError:
            # Fall back to listing each subfolder, which is correct in any bucket.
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
