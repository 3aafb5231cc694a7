"""Finds the matches of a pattern, or the files of a table's folder, in a remote store.

A pattern is matched by listing only the folders that it can enter. The ``glob`` of fsspec is not
used, because it leaves out files without an error: those in folders that cannot be listed, keys
that are also prefixes, and many forms of links in web pages.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple, TypeVar

from map_reduce.client.inputs.finding import table_folders
from map_reduce.client.inputs.finding.patterns import PathPattern, without_temporary
from map_reduce.errors import InputError, InputMissingError, InputUnreadableError
from map_reduce.readers.storage import file_status, store_errors, time_limits
from map_reduce.readers.storage import store as storage_store
from map_reduce.readers.storage.content_encoding import decode_content
from map_reduce.readers.storage.file_status import StoredFile
from map_reduce.readers.storage.remote import open_store
from map_reduce.readers.storage.store import RemoteStore
from map_reduce.util.redaction import redact_address
from map_reduce.util.scratch import temporary_path

LOOKUP_THREADS = 16
"""How many files or folders are looked up at the same time."""

T = TypeVar("T")
U = TypeVar("U")

Names = tuple[str, ...]


class FoundFiles(NamedTuple):
    """The files of an address. ``is_listed``: it is a pattern or a folder, not a file's name."""

    files: list[StoredFile]
    is_listed: bool = False
    warnings: Sequence[str] = ()


def in_threads(function: Callable[[T], U], items: Sequence[T]) -> list[U]:
    """Return the results for all items, in their order, from calls that run at the same time."""
    if len(items) < 2:
        return list(map(function, items))
    with ThreadPoolExecutor(LOOKUP_THREADS, "map-reduce-look-up") as threads:
        return list(threads.map(function, items))


class ListedEntry(NamedTuple):
    """A file or folder, with its path below the folder where the search began."""

    path: Names
    file: StoredFile
    is_folder: bool


class FileSearch:
    """A search for the files below ``root`` that match a pattern."""

    hint = ""
    """What to try if nothing matches."""

    def __init__(self, store: RemoteStore, root: str, pattern: PathPattern) -> None:
        self._store = store
        self._root = root
        self._pattern = pattern
        self._warnings: list[str] = []
        self._folders: set[Names] = set()  # all that were seen
        self._until_s = time.monotonic() + time_limits.LIST_S_MAX

    def matches(self, *, as_tables: bool) -> FoundFiles:
        """Return the matching files. Raises as :func:`find_files`."""
        files = self._files()
        kept = without_temporary(self._store.address, list(files), self._warnings)
        if as_tables:
            kept = [path for path in kept if path.rpartition("/")[2] not in table_folders.SUMMARIES]
            self._refuse_versioned_tables(kept)
        if not kept:
            pattern = redact_address(self._store.address)
            reasons = "".join(f"; {text}" for text in self._warnings) or self.hint
            raise InputMissingError(f"the pattern {pattern!r} matches no file{reasons}")
        return FoundFiles([files[path] for path in kept], True, self._warnings)

    def _files(self) -> dict[str, StoredFile]:
        """Return the matching files in order, by their addresses without queries and escapes."""
        files: dict[str, StoredFile] = {}
        folders = [ListedEntry((), StoredFile(self._root, None, 0), True)]
        entered: set[Names] = set()
        while folders:
            listings, folders = in_threads(self._list_or_warn, folders), []
            for entry in (entry for listing in listings for entry in listing):
                path = entry.path
                self._folders.update(path[:end] for end in range(len(path) + entry.is_folder))
                if not entry.is_folder:
                    if self._pattern.matches(path):
                        files.setdefault("/".join((self._root, *path)), entry.file)
                elif path not in entered and self._pattern.enters(path):
                    entered.add(path)
                    folders.append(entry)
        return dict(sorted(files.items(), key=lambda item: item[1].address))

    def _list_or_warn(self, folder: ListedEntry) -> list[ListedEntry]:
        """List a folder. As with local files, a subfolder without access causes a warning."""
        self._check_time()
        try:
            return self._list(folder)
        except InputError as error:
            if folder.path and not store_errors.is_transient_error(error):
                self._warnings.append(f"the files of a folder are skipped: {error}")
            elif not isinstance(error, InputMissingError):
                raise
            return []

    def _check_time(self) -> None:
        if time.monotonic() > self._until_s:
            raise store_errors.transient_error(
                f"the files of {redact_address(self._store.address)!r} were not listed within "
                f"{time_limits.LIST_S_MAX:g} s; pass several narrower patterns"
            )

    def _refuse_versioned_tables(self, paths: Sequence[str]) -> None:
        table_folders.refuse_versioned_tables(
            paths,
            lambda folders: in_threads(self._list_names, folders),
            lambda logs: in_threads(self._read, logs),
        )

    def _read(self, address: str) -> bytes:
        """Return the contents of a file."""
        with temporary_path() as path:
            encodings = open_store(address, self._store.storage).download(path)
            with open(path, "rb") as file:
                return b"".join(decode_content(file, encodings, redact_address(address)))

    def _list(self, folder: ListedEntry) -> list[ListedEntry]:
        """Return the entries of a folder; they can be at any depth below it."""
        raise NotImplementedError

    def _list_names(self, folder: str) -> list[str] | None:
        """Return the names in a folder, or None if it is empty, missing or not accessible."""
        raise NotImplementedError


class StoreSearch(FileSearch):
    """A search in a store that lists its files, such as S3 or HDFS."""

    def __init__(self, store: RemoteStore, *, is_folder: bool = False) -> None:
        address = store.address.rstrip("/") if is_folder else store.address
        if not address.endswith(store.path):
            plain = f"{address.partition('://')[0]}://{store.path}"
            raise InputUnreadableError(
                f"{redact_address(address)!r} contains more than a path, so it cannot be a "
                f"pattern; pass {redact_address(plain)!r}, and the other parts as storage_options"
            )
        self._server = address.removesuffix(store.path)
        self.hint = "" if "**" in address else "; for files in subfolders, use **"
        if is_folder:
            root, parts = address, ["**"]
        else:
            root, parts = split_at_wildcard(address, "*?[", len(self._server))
        if (
            len(root) < len(self._server)
            and address.partition("://")[0] in storage_store.OBJECT_STORES
        ):
            raise InputUnreadableError(
                f"{redact_address(address)!r} has a wildcard in its bucket name; pass a pattern "
                "for each bucket"
            )
        super().__init__(store, root, PathPattern(parts))

    def table(self) -> FoundFiles:
        """Return the files of the table in this folder. Raises as :func:`find_files`."""
        files = self._files()

        def read_heads(paths: list[str]) -> list[bytes | None]:
            return in_threads(self._head, [files[path] for path in paths])

        paths = table_folders.table_files(self._root, list(files), read_heads, self._warnings)
        self._refuse_versioned_tables(paths)
        return FoundFiles([files[path] for path in paths], True, self._warnings)

    def _head(self, file: StoredFile) -> bytes | None:
        if file.size == 0:
            return b""
        try:
            store = open_store(file.address, file_status.storage_for(file, self._store.storage))
            return store.head(
                min(table_folders.MAGIC_BYTES, file.size or table_folders.MAGIC_BYTES)
            )
        except InputError:
            return None

    def _list(self, folder: ListedEntry) -> list[ListedEntry]:
        path = folder.file.address[len(self._server) :]
        prefix = "" if folder.path else self._pattern.prefix
        is_deep = bool(prefix) or self._pattern.is_recursive(folder.path)
        is_key = (
            self._server.partition("://")[0] in storage_store.OBJECT_STORES
        )  # each slash counts
        start = f"{path if is_key else path.rstrip('/')}/".lstrip("/")
        entries = []
        address = folder.file.address if folder.path else ""
        for info in self._store.listing(path, prefix if is_deep else None, address):
            is_folder = info["type"] == "directory"
            name = info["name"].lstrip("/")
            below = name.removeprefix(start).rstrip("/")
            if name.startswith(start) and below and (is_folder or not name.endswith("/")):
                file = file_status.status_from_listing(f"{folder.file.address}/{below}", info)
                entries.append(ListedEntry((*folder.path, *below.split("/")), file, is_folder))
        return entries

    def _list_names(self, folder: str) -> list[str] | None:
        if folder.startswith(f"{self._root}/"):
            path = tuple(folder[len(self._root) + 1 :].split("/"))
            is_parent_listed = len(path) > 1 and self._pattern.enters(path[:-1])
            if is_parent_listed and path not in self._folders:
                return None
        try:
            if not self._store.is_folder(folder.removeprefix(self._server)):
                return None
            listing = self._store.listing(folder.removeprefix(self._server))
        except InputError as error:
            if store_errors.is_transient_error(error):
                raise
            return None
        return [info["name"].rstrip("/").rpartition("/")[2] for info in listing] or None


def split_at_wildcard(pattern: str, wildcards: str, start: int) -> tuple[str, list[str]]:
    """Return the folder before the first wildcard from ``start`` on, and the parts after it."""
    places = (pattern.find(sign, start) for sign in wildcards)
    end = pattern.rindex("/", 0, min((at for at in places if at >= 0), default=len(pattern)))
    return pattern[:end], pattern[end + 1 :].split("/")
