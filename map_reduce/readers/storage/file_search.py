"""Finds the files that an address names in a remote store.

An address can name one file, the matches of a pattern, or the folder of a table.

A pattern is matched by listing only the folders that it can enter. The ``glob`` of fsspec is not
used, because it leaves out files without an error: those in folders that cannot be listed, keys
that are also prefixes, and many forms of links in web pages.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from typing import NamedTuple, TypeVar
from urllib.parse import unquote

from map_reduce.errors import InputError, InputMissingError, InputUnreadableError
from map_reduce.messages.splits import Storage
from map_reduce.readers.storage import file_status, store_errors, table_folders, time_limits
from map_reduce.readers.storage import store as storage_store
from map_reduce.readers.storage.content_encoding import decode_content
from map_reduce.readers.storage.file_status import StoredFile
from map_reduce.readers.storage.patterns import PathPattern, without_temporary
from map_reduce.readers.storage.remote import open_store
from map_reduce.readers.storage.store import RemoteStore
from map_reduce.readers.storage.store_errors import FolderError
from map_reduce.readers.storage.web_listing import path_below, with_credentials
from map_reduce.readers.storage.web_store import WebStore
from map_reduce.util.redaction import redact_address

LOOKUP_THREADS = 16
"""How many files or folders are looked up at the same time."""

DEPTH_MAX = 32
"""The deepest folder of a web server, whose links can form a circle."""

EMPTY_PAGES_MAX = 10
"""A listing ends after this many pages without a new link. Some servers always offer a next one."""

T = TypeVar("T")
U = TypeVar("U")

_Names = tuple[str, ...]


class FoundFiles(NamedTuple):
    """The files of an address. ``is_listed``: it is a pattern or a folder, not a file's name."""

    files: list[StoredFile]
    is_listed: bool = False
    warnings: Sequence[str] = ()


def find_all_files(
    addresses: Sequence[str], storage: Storage, *, as_tables: bool = False
) -> dict[str, FoundFiles]:
    """Call :func:`find_files` for several addresses at once. Errors are returned, not raised."""

    def find_or_error(address: str) -> FoundFiles:
        try:
            return find_files(address, storage, as_tables=as_tables)
        except InputError as error:
            return FoundFiles([StoredFile(address, None, 0, error=error)])

    distinct = list(dict.fromkeys(addresses))
    return dict(zip(distinct, _in_threads(find_or_error, distinct), strict=True))


def find_files(address: str, storage: Storage, *, as_tables: bool = False) -> FoundFiles:
    """Return the file at an address, or the files that match it as a pattern, sorted by name.

    Args:
        as_tables: the files are tables, so the address can also be that of a table's folder.

    Raises:
        InputMissingError: there is no such file, or no match.
        InputUnreadableError: the store cannot be read or listed.
    """
    store = open_store(address, storage)
    store.fails_fast = True
    if isinstance(store, WebStore) and store.is_pattern():
        return _WebSearch(store).matches(as_tables=as_tables)
    try:
        if file := store.stat():
            if file.size == 0 or address.endswith("/"):
                store.check_not_folder()
            return FoundFiles([file])
    except FolderError as error:
        if not as_tables:
            raise InputUnreadableError(str(error)) from None
        return _StoreSearch(store, is_folder=True).table()
    if not store.is_pattern():
        raise InputMissingError(f"no file {redact_address(address)!r}")
    return _StoreSearch(store).matches(as_tables=as_tables)


def _in_threads(function: Callable[[T], U], items: Sequence[T]) -> list[U]:
    if len(items) < 2:
        return list(map(function, items))
    with ThreadPoolExecutor(LOOKUP_THREADS, "map-reduce-look-up") as threads:
        return list(threads.map(function, items))


class _ListedEntry(NamedTuple):
    """A file or folder, with its path below the folder where the search began."""

    path: _Names
    file: StoredFile
    is_folder: bool


class _FileSearch:
    """A search for the files below ``root`` that match a pattern."""

    hint = ""
    """What to try if nothing matches."""

    def __init__(self, store: RemoteStore, root: str, pattern: PathPattern) -> None:
        self._store = store
        self._root = root
        self._pattern = pattern
        self._warnings: list[str] = []
        self._folders: set[_Names] = set()  # all that were seen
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
        folders = [_ListedEntry((), StoredFile(self._root, None, 0), True)]
        entered: set[_Names] = set()
        while folders:
            listings, folders = _in_threads(self._list_or_warn, folders), []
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

    def _list_or_warn(self, folder: _ListedEntry) -> list[_ListedEntry]:
        """List a folder. As with local files, a subfolder without access causes a warning."""
        self._check_time()
        try:
            return self._list(folder)
        except InputError as error:
            if folder.path and not store_errors.is_transient_error(error):
                self._warnings.append(f"the files of a folder are left out: {error}")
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
            lambda folders: _in_threads(self._list_names, folders),
            lambda logs: _in_threads(self._read, logs),
        )

    def _read(self, address: str) -> bytes:
        """Return the contents of a file."""
        with tempfile.NamedTemporaryFile(prefix="map-reduce-") as file:
            encodings = open_store(address, self._store.storage).download(file.name)
            return b"".join(decode_content(file, encodings, redact_address(address)))

    def _list(self, folder: _ListedEntry) -> list[_ListedEntry]:
        """Return the entries of a folder; they can be at any depth below it."""
        raise NotImplementedError

    def _list_names(self, folder: str) -> list[str] | None:
        """Return the names in a folder, or None if it is empty, missing or not accessible."""
        raise NotImplementedError


class _StoreSearch(_FileSearch):
    """A search in a store that lists its files, such as S3 or HDFS."""

    def __init__(self, store: RemoteStore, *, is_folder: bool = False) -> None:
        address = store.address.rstrip("/") if is_folder else store.address
        if not address.endswith(store.path):
            plain = f"{address.partition('://')[0]}://{store.path}"
            raise InputUnreadableError(
                f"{redact_address(address)!r} has more parts than a path, so it cannot be a "
                f"pattern; pass {redact_address(plain)!r}, and the other parts as storage_options"
            )
        self._server = address.removesuffix(store.path)
        self.hint = "" if "**" in address else "; for files in subfolders, use **"
        if is_folder:
            root, parts = address, ["**"]
        else:
            root, parts = _split_at_wildcard(address, "*?[", len(self._server))
        if (
            len(root) < len(self._server)
            and address.partition("://")[0] in storage_store.OBJECT_STORES
        ):
            raise InputUnreadableError(
                f"{redact_address(address)!r} has a wildcard in the name of its bucket; pass a "
                "pattern for each bucket"
            )
        super().__init__(store, root, PathPattern(parts))

    def table(self) -> FoundFiles:
        """Return the files of the table in this folder. Raises as :func:`find_files`."""
        files = self._files()

        def read_heads(paths: list[str]) -> list[bytes | None]:
            return _in_threads(self._head, [files[path] for path in paths])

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

    def _list(self, folder: _ListedEntry) -> list[_ListedEntry]:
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
                entries.append(_ListedEntry((*folder.path, *below.split("/")), file, is_folder))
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


class _WebSearch(_FileSearch):
    """A search along the links of a web server's pages. A query of the pattern, such as a token,
    is added to each link that has none."""

    hint = "; patterns work only on servers that list their files"

    def __init__(self, store: WebStore) -> None:
        location, mark, query = store.address.partition("?")
        root, parts = _split_at_wildcard(location, "*[", location.find("/", len("https://")))
        super().__init__(store, root, PathPattern([unquote(part) for part in parts]))
        self._web = store
        self._query = mark + query

    def _files(self) -> dict[str, StoredFile]:
        links = super()._files()
        files = dict(zip(links, _in_threads(self._stat, list(links.values())), strict=True))
        listed = {self._key(file.address) for file in files.values() if not file.redirect}
        return {
            path: file
            for path, file in files.items()
            if not (file.redirect and (self._is_folder(file) or self._key(file.redirect) in listed))
        }

    def _key(self, address: str) -> tuple[_Names | None, str]:
        return path_below(self._root, address), address.partition("?")[2]

    def _stat(self, link: StoredFile) -> StoredFile:
        if link.error is not None:
            return link
        try:
            if file := open_store(link.address, self._store.storage).stat():
                return file
            raise InputMissingError(f"no file {redact_address(link.address)!r}")
        except InputError as error:
            return link._replace(error=error)

    @staticmethod
    def _is_folder(file: StoredFile) -> bool:
        """Whether the server has redirected to the same name with a slash."""
        is_same = bool(file.redirect) and path_below(file.address, file.redirect) == ()
        return is_same and file.redirect.partition("?")[0].endswith("/")

    def _list(self, folder: _ListedEntry) -> list[_ListedEntry]:
        if len(folder.path) > DEPTH_MAX:
            raise store_errors.transient_error(
                f"the folders of {redact_address(self._root)!r} are more than {DEPTH_MAX} deep, so "
                "their links probably form a circle; pass a pattern without **"
            )
        location, mark, query = folder.file.address.partition("?")
        address = f"{location.rstrip('/')}/{mark + query or self._query}"
        moved_to, links = self._links(address)
        by_path: dict[tuple[_Names, bool], list[str]] = {}
        for link in links:
            path = path_below(address, link)
            if path is None:
                path = path_below(moved_to, link)
            if path is None:
                self._warn_of_link(folder, link)
            elif path:
                is_folder = link.partition("?")[0].endswith("/")
                by_path.setdefault(((*folder.path, *path), is_folder), []).append(link)
        entries = [
            _ListedEntry(path, self._choose_link(same, is_folder=is_folder), is_folder)
            for (path, is_folder), same in by_path.items()
        ]
        if any(entry.is_folder for entry in entries):
            return entries
        return _in_threads(self._classify, entries)  # some servers write no slash after folders

    def _links(self, address: str) -> tuple[str, list[str]]:
        """Return the address of a listing after redirects, and the links on all of its pages."""
        try:
            moved_to, first = self._web.page(address)
        except InputMissingError:  # some servers know a folder only without the slash
            location, mark, query = address.partition("?")
            moved_to, first = self._web.page(location.rstrip("/") + mark + query, base=address)
        links = dict.fromkeys(first.entries)
        waiting = [(page, 0) for page in first.pages]
        seen = {address, moved_to}
        while waiting:
            page, empty_pages = waiting.pop()
            if page in seen or empty_pages == EMPTY_PAGES_MAX:
                continue
            seen.add(page)
            self._check_time()
            try:
                _, more = self._web.page(self._authorise(page))
            except InputError as error:
                raise store_errors.transient_error(
                    f"a page of the list of files is missing: {error}"
                ) from None
            is_new = any(link not in links and path_below(moved_to, link) for link in more.entries)
            links |= dict.fromkeys(more.entries)
            waiting += [(page, 0 if is_new else empty_pages + 1) for page in more.pages]
        return moved_to, [link for link in links if link not in seen or link.endswith("/")]

    def _authorise(self, link: str) -> str:
        """Add the pattern's credentials and query to a link on the same server."""
        link = with_credentials(link, self._root)
        is_here = link.startswith("/".join(self._root.split("/")[:3]) + "/")
        if not (self._query and is_here) or self._query[1:] in link:
            return link
        return f"{link}{'&' if '?' in link else '?'}{self._query[1:]}"

    def _choose_link(self, links: list[str], *, is_folder: bool) -> StoredFile:
        """Choose one of the links to a name, if possible one without a query."""
        link = min(links, key=lambda link: "?" in link)
        file = StoredFile(self._authorise(link), None, 0)
        if is_folder or "?" not in link or len({other.partition("?")[2] for other in links}) == 1:
            return file
        error = InputUnreadableError(
            f"the page has several links to {redact_address(link)!r} that differ in their query, "
            "and they can be one file or several; pass the addresses that you want to read"
        )
        return file._replace(error=error)

    def _classify(self, entry: _ListedEntry) -> _ListedEntry:
        if not self._pattern.enters(entry.path):
            return entry
        file = self._stat(entry.file)
        if file.error is not None and store_errors.is_transient_error(file.error):
            raise file.error
        return entry._replace(is_folder=self._is_folder(file))

    def _warn_of_link(self, folder: _ListedEntry, link: str) -> None:
        """Warn of a link to another folder or server, if its name looks like that of a match."""
        name = unquote(link.partition("?")[0].rpartition("/")[2])
        wanted = self._pattern.file_name
        is_alike = wanted != "*" and fnmatchcase(name, wanted)
        if is_alike and self._pattern.matches((*folder.path, name)):
            if path_below(self._root, link) and self._pattern.is_recursive(()):
                return  # the search reaches it in its own folder
            self._warnings.append(
                f"links that lead out of {redact_address(self._root)!r} are left out, such as "
                f"{redact_address(link)!r}; to read them, pass their addresses"
            )

    def _read(self, address: str) -> bytes:
        return super()._read(address + self._query)

    def _list_names(self, folder: str) -> list[str] | None:
        links = self._web.try_links(f"{folder}/{self._query}")
        return [path[0] for link in links if (path := path_below(folder, link))] or None


def _split_at_wildcard(pattern: str, wildcards: str, start: int) -> tuple[str, list[str]]:
    """Return the folder before the first wildcard from ``start`` on, and the parts after it."""
    places = (pattern.find(sign, start) for sign in wildcards)
    end = pattern.rindex("/", 0, min((at for at in places if at >= 0), default=len(pattern)))
    return pattern[:end], pattern[end + 1 :].split("/")
