"""Implements the file search of ``search.py`` for remote stores, with few, concurrent requests."""

from __future__ import annotations

import time
from abc import abstractmethod
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

from map_reduce.client.inputs.discovery.patterns import Names, PathPattern
from map_reduce.client.inputs.discovery.search import MAGIC_BYTES, Entry, FileSearch, T, U
from map_reduce.errors import InputError, InputMissingError, InputUnreadableError, ambiguous_input
from map_reduce.readers.storage import file_status, store_errors, timeouts
from map_reduce.readers.storage import store as storage_store
from map_reduce.readers.storage.content_encoding import decode_content
from map_reduce.readers.storage.file_status import StoredFile
from map_reduce.readers.storage.remote import open_store
from map_reduce.readers.storage.store import RemoteStore
from map_reduce.util.redaction import redact_url
from map_reduce.util.scratch import temporary_path

LOOKUP_THREADS = 16
"""Maximum number of files or folders to look up concurrently."""


def map_in_threads(function: Callable[[T], U], items: Sequence[T]) -> list[U]:
    """Call ``function`` on all items in a thread pool, and return the results in order."""
    if len(items) < 2:
        return list(map(function, items))
    with ThreadPoolExecutor(LOOKUP_THREADS, "map-reduce-look-up") as threads:
        return list(threads.map(function, items))


class RemoteSearch(FileSearch[StoredFile]):
    """Base class for searches below the URL ``root``. Paths are unescaped URLs without a query."""

    _map = staticmethod(map_in_threads)

    def __init__(self, store: RemoteStore, given: str, root: str, parts: list[str]) -> None:
        super().__init__(given, f"{root}/", StoredFile(root, None, 0), PathPattern(parts))
        self._store = store
        self._until_s = time.monotonic() + timeouts.LIST_S_MAX

    @abstractmethod
    def _request_entries(self, path: Names, address: str) -> list[Entry[StoredFile]]:
        """Request a folder's entries. Unlike :meth:`_list`, always raise InputError on failure."""

    def _list(self, path: Names, folder: StoredFile) -> list[Entry[StoredFile]]:
        self._check_listing_deadline()
        try:
            return self._request_entries(path, folder.address)
        except InputError as error:
            if isinstance(error, InputMissingError):
                # A web page can have a dead link, and a folder can be deleted during the search.
                if path:
                    self.warnings.append(f"a folder no longer exists: {error}")
            elif path and not store_errors.is_transient_error(error):
                raise ambiguous_input(
                    "a folder cannot be listed, so files could be missing. To omit it, pass a "
                    f"pattern for each of the other folders. The cause: {error}"
                ) from None
            else:
                raise
            return []

    def _check_listing_deadline(self) -> None:
        if time.monotonic() > self._until_s:
            raise store_errors.transient_error(
                f"the files of {redact_url(self._store.address)!r} were not listed within "
                f"{timeouts.LIST_S_MAX:g} s; pass several narrower patterns"
            )

    def _sort_and_deduplicate(self, files: dict[str, StoredFile]) -> dict[str, StoredFile]:
        return dict(sorted(files.items(), key=lambda item: item[1].address))

    def _read(self, path: str) -> bytes:
        with temporary_path() as copy:
            encodings = open_store(path, self._store.storage).download(copy)
            with open(copy, "rb") as file:
                return b"".join(decode_content(file, encodings, redact_url(path)))

    def _try_read(self, path: str) -> bytes:
        try:
            return self._read(path)
        except InputError as error:
            if store_errors.is_transient_error(error):
                raise
            return b""

    def _read_magic(self, file: StoredFile) -> bytes | None:
        if file.size == 0:
            return b""
        try:
            store = open_store(
                file.address, file_status.get_storage_options(file, self._store.storage)
            )
            return store.head(min(MAGIC_BYTES, file.size or MAGIC_BYTES))
        except InputError:
            return None


class StoreSearch(RemoteSearch):
    """A search in a store that can list its files, such as S3 or HDFS."""

    def __init__(self, store: RemoteStore, *, is_folder: bool = False) -> None:
        address = store.address.rstrip("/") if is_folder else store.address
        if not address.endswith(store.path):
            plain = f"{address.partition('://')[0]}://{store.path}"
            raise InputUnreadableError(
                f"{redact_url(address)!r} contains more than a path, so it cannot be a "
                f"pattern; pass {redact_url(plain)!r}, and the other parts as storage_options"
            )
        self._server = address.removesuffix(store.path)
        self._has_keys = address.partition("://")[0] in storage_store.OBJECT_STORES
        # All folders that have appeared in listings so far.
        self._folders: set[Names] = set()
        self._no_match = (
            "no file" if "**" in address else "no file; for files in subfolders, use **"
        )
        if is_folder:
            root = address
            parts = ["**"]
        else:
            root, parts = split_at_wildcard(address, "*?[", len(self._server))
        if self._has_keys and len(root) < len(self._server):
            raise InputUnreadableError(
                f"{redact_url(address)!r} has a wildcard in its bucket name; pass a pattern "
                "for each bucket"
            )
        super().__init__(store, address, root, parts)
        if self._has_keys and self._pattern.prefix:
            self._unlisted.add(self._root)

    def _request_entries(self, path: Names, address: str) -> list[Entry[StoredFile]]:
        folder = address[len(self._server) :]
        prefix = "" if path else self._pattern.prefix
        is_deep = prefix or "**" in self._pattern.next_parts(path)
        # In an object key, every slash is significant, so trailing slashes must be kept.
        start = f"{folder if self._has_keys else folder.rstrip('/')}/".lstrip("/")
        entries = []
        for info in self._store.listing(
            folder, prefix if is_deep else None, address if path else ""
        ):
            is_folder = info["type"] == "directory"
            name = info["name"].lstrip("/")
            below = name.removeprefix(start).rstrip("/")
            if name.startswith(start) and below and (is_folder or not name.endswith("/")):
                names = (*path, *below.split("/"))
                self._folders.update(names[:end] for end in range(len(names) + is_folder))
                file = file_status.status_from_listing(f"{address}/{below}", info)
                entries.append((names, file, is_folder))
        return entries

    def _list_names(self, folder: str) -> list[str] | None:
        if folder.startswith(self._root):
            path = tuple(folder.removeprefix(self._root).split("/"))
            is_listed = path[0].startswith(self._pattern.prefix) and self._pattern.next_parts(
                path[:-1]
            )
            if is_listed and path not in self._folders:
                return None
        folder = folder.removeprefix(self._server)
        try:
            listing = self._store.listing(folder) if self._store.is_folder(folder) else []
        except InputError as error:
            if store_errors.is_transient_error(error):
                raise
            return None
        paths = [info["name"].rstrip("/") for info in listing]
        # Skip the marker object that can represent the folder itself.
        return [path.rpartition("/")[2] for path in paths if path != folder] or None


def split_at_wildcard(pattern: str, wildcards: str, start: int) -> tuple[str, list[str]]:
    """Split a pattern into a literal folder and the remaining components.

    The folder ends before the first wildcard at or after the index ``start``.
    """
    positions = (pattern.find(wildcard, start) for wildcard in wildcards)
    end = pattern.rindex("/", 0, min((at for at in positions if at >= 0), default=len(pattern)))
    return pattern[:end], pattern[end + 1 :].split("/")
