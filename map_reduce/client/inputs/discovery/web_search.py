"""Finds the matches of a pattern on a web server by following the links in its listings."""

from __future__ import annotations

from fnmatch import fnmatchcase
from urllib.parse import unquote

from map_reduce.client.inputs.discovery.patterns import Names
from map_reduce.client.inputs.discovery.search import Entry
from map_reduce.client.inputs.discovery.store_search import (
    RemoteSearch,
    map_in_threads,
    split_at_wildcard,
)
from map_reduce.client.inputs.discovery.web_links import PageLinks, parse_links, relative_link_parts
from map_reduce.errors import InputError, InputMissingError, InputUnreadableError
from map_reduce.readers.storage import store_errors
from map_reduce.readers.storage.file_status import StoredFile
from map_reduce.readers.storage.remote import open_store
from map_reduce.readers.storage.web_requests import with_credentials
from map_reduce.readers.storage.web_store import WebPage, WebStore
from map_reduce.util.redaction import redact_url

DEPTH_MAX = 32
"""Maximum folder depth on a web server. The limit is needed because links can form a cycle."""

EMPTY_PAGES_MAX = 10
"""Maximum number of consecutive pages without a new link, after which a listing is complete.

Some servers always link to a next page.
"""


class WebSearch(RemoteSearch):
    """A search that follows the links in a web server's directory listings.

    If the pattern has a query string, such as an access token, it is added to the links.
    """

    _no_match = "no file; patterns work only on servers that list their files"

    def __init__(self, store: WebStore) -> None:
        location, mark, query = store.address.partition("?")
        root, parts = split_at_wildcard(location, "*[", location.find("/", len("https://")))
        super().__init__(store, store.address, root, [*map(unquote, parts)])
        # Do not probe for manifests, because web servers report a missing file with all kinds of
        # errors.
        self._unlisted.clear()
        self._address = root
        self._web = store
        self._query = mark + query

    def _sort_and_deduplicate(self, files: dict[str, StoredFile]) -> dict[str, StoredFile]:
        links = super()._sort_and_deduplicate(files)
        files = dict(zip(links, map_in_threads(self._stat, list(links.values())), strict=True))
        listed = {self._key(file.address) for file in files.values() if not file.redirect}
        return {
            path: file
            for path, file in files.items()
            if not (file.redirect and (self._is_folder(file) or self._key(file.redirect) in listed))
        }

    def _key(self, address: str) -> tuple[Names | None, str]:
        return relative_link_parts(self._address, address), address.partition("?")[2]

    def _stat(self, link: StoredFile) -> StoredFile:
        if link.error is not None:
            return link
        try:
            if file := open_store(link.address, self._store.storage).stat():
                return file
            raise InputMissingError(f"no file {redact_url(link.address)!r}")
        except InputError as error:
            return link._replace(error=error)

    @staticmethod
    def _is_folder(file: StoredFile) -> bool:
        """Return whether the server redirected the URL to the same name with a trailing slash."""
        is_same = bool(file.redirect) and relative_link_parts(file.address, file.redirect) == ()
        return is_same and file.redirect.partition("?")[0].endswith("/")

    def _request_entries(self, path: Names, address: str) -> list[Entry[StoredFile]]:
        if len(path) > DEPTH_MAX:
            raise store_errors.transient_error(
                f"the folders of {redact_url(self._address)!r} are more than {DEPTH_MAX} "
                "levels deep, so their links probably form a cycle; pass a pattern without **"
            )
        location, mark, query = address.partition("?")
        address = f"{location.rstrip('/')}/{mark + query or self._query}"
        moved_to, links = self._links(address)
        by_path: dict[tuple[Names, bool], list[str]] = {}
        for link in links:
            below = relative_link_parts(address, link)
            if below is None:
                below = relative_link_parts(moved_to, link)
            if below is None:
                self._warn_about_skipped_link(path, link)
            elif below:
                is_folder = link.partition("?")[0].endswith("/")
                by_path.setdefault((path + below, is_folder), []).append(link)
        entries = [
            (names, self._choose_link(same, is_folder=is_folder), is_folder)
            for (names, is_folder), same in by_path.items()
        ]
        if any(is_folder for _, is_folder in by_path):
            return entries
        # Some servers omit the trailing slash in links to folders, so the entries have to be
        # probed.
        return map_in_threads(self._classify, entries)

    def _links(self, address: str) -> tuple[str, list[str]]:
        """Return the URL of a listing after redirects, and the links on all of its pages."""
        try:
            start = self._web.page(address)
        except InputMissingError:
            # Some servers only find a folder if its URL has no trailing slash.
            location, mark, query = address.partition("?")
            start = self._web.page(location.rstrip("/") + mark + query, base=address)
        moved_to = start.address
        first = self._parse(start)
        links = dict.fromkeys(first.entries)
        waiting = [(page, 0) for page in first.pages]
        seen = {address, moved_to}
        while waiting:
            page, empty_pages = waiting.pop()
            if page in seen or empty_pages == EMPTY_PAGES_MAX:
                continue
            seen.add(page)
            self._check_listing_deadline()
            try:
                more = self._parse(self._web.page(self._add_credentials(page)))
            except InputError as error:
                raise store_errors.transient_error(
                    f"a page of the file listing is missing: {error}"
                ) from None
            is_new = any(
                link not in links and relative_link_parts(moved_to, link) for link in more.entries
            )
            links |= dict.fromkeys(more.entries)
            waiting += [(page, 0 if is_new else empty_pages + 1) for page in more.pages]
        return moved_to, [link for link in links if link not in seen or link.endswith("/")]

    def _parse(self, page: WebPage) -> PageLinks:
        try:
            links = parse_links(page.html, page.address)
        except (ValueError, AssertionError) as error:
            # Python's HTML parser raises AssertionError for some malformed pages.
            raise store_errors.read_error(page.address, error, self._store.storage, 1) from None
        if page.next_page:
            links.pages.append(page.next_page)
        return links

    def _add_credentials(self, link: str) -> str:
        """Add the pattern's credentials and query to a link on the same server."""
        link = with_credentials(link, self._address)
        is_here = link.startswith("/".join(self._address.split("/")[:3]) + "/")
        if not (self._query and is_here) or self._query[1:] in link:
            return link
        return f"{link}{'&' if '?' in link else '?'}{self._query[1:]}"

    def _choose_link(self, links: list[str], *, is_folder: bool) -> StoredFile:
        """Choose one of several links to the same name, preferring a link without a query."""
        link = min(links, key=lambda link: "?" in link)
        file = StoredFile(self._add_credentials(link), None, 0)
        if is_folder or "?" not in link or len({other.partition("?")[2] for other in links}) == 1:
            return file
        error = InputUnreadableError(
            f"the page has several links to {redact_url(link)!r} that differ in their query, "
            "and they could be one file or several; pass the addresses that you want to read"
        )
        return file._replace(error=error)

    def _classify(self, entry: Entry[StoredFile]) -> Entry[StoredFile]:
        path, link, _ = entry
        if not self._pattern.next_parts(path):
            return entry
        file = self._stat(link)
        if file.error is not None and store_errors.is_transient_error(file.error):
            raise file.error
        return path, link, self._is_folder(file)

    def _warn_about_skipped_link(self, folder: Names, link: str) -> None:
        """Warn about a skipped link to another folder or server, if its name would match."""
        name = unquote(link.partition("?")[0].rpartition("/")[2])
        wanted = self._pattern.file_name
        is_alike = wanted != "*" and fnmatchcase(name, wanted)
        if is_alike and self._pattern.matches((*folder, name)):
            if relative_link_parts(self._address, link) and "**" in self._pattern.next_parts(()):
                # The search will find the file when it lists the file's own folder.
                return
            self.warnings.append(
                f"links that lead out of {redact_url(self._address)!r} are skipped, such as "
                f"{redact_url(link)!r}; to read them, pass their addresses"
            )

    def _read(self, path: str) -> bytes:
        return super()._read(path + self._query)

    def _list_names(self, folder: str) -> list[str] | None:
        try:
            links = self._parse(self._web.try_page(f"{folder}/{self._query}")).entries
        except InputError:
            # A page that cannot be parsed is not a directory listing.
            return None
        return [path[0] for link in links if (path := relative_link_parts(folder, link))] or None
