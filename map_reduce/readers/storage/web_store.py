"""Reads files and index pages from HTTP servers."""

from __future__ import annotations

import functools
import io
import logging
import os
import re
from collections.abc import Callable
from typing import Any, NamedTuple

from map_reduce.errors import InputMissingError
from map_reduce.messages.splits import FileText, Storage
from map_reduce.readers.storage import timeouts
from map_reduce.readers.storage.connections import PendingRequest
from map_reduce.readers.storage.content_encoding import decode_content, parse_encodings
from map_reduce.readers.storage.file_status import StoredFile, strong_version, version_checksum
from map_reduce.readers.storage.local import changed_error
from map_reduce.readers.storage.store import RemoteStore
from map_reduce.readers.storage.store_errors import describe_store_error
from map_reduce.readers.storage.web_requests import WebResponse, send_request
from map_reduce.util.redaction import redact_url, split_url
from map_reduce.util.retry_after import parse_http_date

log = logging.getLogger(__name__)

TRIES_PER_MIRROR = 24
"""Number of retries for each unexpected ETag before concluding that the file has changed.

If mirrors are chosen at random, the chance of missing the right mirror is below one in ten million.
"""

MIRRORS_MAX = 8
"""Maximum number of different ETags that are assumed to come from mirrors of the same file.

If a URL has more ETags for the same size and date, they do not identify its contents.
"""


class WebPage(NamedTuple):
    """A fetched web page. ``html`` is "" if the page has another content type.

    ``address`` is the base URL for relative links. ``next_page`` comes from the ``Link`` header.
    """

    address: str
    html: str = ""
    next_page: str = ""


class _RangeResponse(NamedTuple):
    data: bytes
    size: int | None  # size of the whole file
    mark: int
    in_ranges: bool
    encodings: tuple[str, ...]
    redirect: str
    version: str
    modified_ns: int


class WebStore(RemoteStore):
    """A store client for HTTP servers. Each response includes the file's size and version."""

    # These statuses suggest that access has expired, because the file was readable when the job was
    # submitted.
    _expiry_statuses = (400, 401, 403)

    def __init__(self, files: Any, address: str, storage: Storage) -> None:
        super().__init__(files, address, storage)
        self.retries_itself = False

    def stat(self) -> StoredFile | None:
        """Return the file's metadata, or None. Uses GET, because many servers reject HEAD."""
        try:
            response = self.retry(lambda: PendingRequest(self.run(self._get(0, 1))))
        except InputMissingError:
            return None
        file = StoredFile(self.address, response.size, response.mark, response.in_ranges)
        return file._replace(
            encodings=response.encodings,
            redirect=response.redirect,
            version=response.version,
            modified_ns=response.modified_ns,
        )

    def page(self, address: str, base: str = "") -> WebPage:
        """Fetch a page, following redirects. Raises the same errors as :meth:`retry`.

        Args:
            base: the base URL for relative links, if it differs from ``address`` and there is no
                redirect.
        """
        return self.retry(
            lambda: PendingRequest(self.run(self._fetch_page(address, base)), timeouts.LIST_S_MAX),
            address=address,
        )

    def try_page(self, address: str) -> WebPage:
        """Fetch a page that probably does not exist, and return an empty page on any error.

        The request is not retried, because servers report missing pages with all kinds of errors.
        """
        try:
            return PendingRequest(self.run(self._fetch_page(address))).wait()
        except Exception as error:  # noqa: BLE001  aiohttp raises many error types
            log.debug(
                "no page %s: %s",
                redact_url(address),
                describe_store_error(error, self.storage, address),
            )
            return WebPage(address)

    async def _fetch_page(self, address: str, base: str = "") -> WebPage:
        response, redirect = await self._request(address)
        async with response:
            page_address = redirect or base or address
            if "Content-Type" in response.headers and "html" not in response.content_type:
                return WebPage(page_address)
            body = io.BytesIO(await response.read())
            data = b"".join(
                decode_content(body, await self._pending_encodings(response), redact_url(address))
            )
            try:
                text = data.decode(response.charset or "utf-8", "replace")
            except LookupError:
                text = data.decode("utf-8", "replace")
            next_page = response.links.get("next")
            return WebPage(page_address, text, str(next_page["url"]) if next_page else "")

    def download(self, path: str) -> tuple[str, ...]:
        async def write() -> tuple[str, ...]:
            response, _ = await self._request(self.path)
            async with response:
                with open(path, "wb") as file:
                    async for chunk in response.content.iter_any():
                        file.write(chunk)
                        # Flush, because the file's size serves as the progress indicator.
                        file.flush()
                return await self._pending_encodings(response)

        size = functools.partial(os.path.getsize, path)
        return self.retry(lambda: PendingRequest(self.run(write()), progress=size))

    def is_pattern(self) -> bool:
        """Return whether the path contains ``*``. In a URL, ``?`` and ``[`` are not wildcards."""
        return "*" in split_url(self.path)[2].partition("/")[2]

    def range(self, start: int, end: int, split: FileText) -> PendingRequest[bytes]:
        """Request a byte range. If the server sends only part of it, request the remainder."""
        chunks: list[bytes] = []

        async def data() -> bytes:
            position = start
            while position < end:
                chunks.append(await self._fetch_range_if_unchanged(position, end, split))
                position += len(chunks[-1])
            return b"".join(chunks)

        return PendingRequest(self.run(data()), progress=chunks.__len__)

    async def _fetch_range_if_unchanged(self, start: int, end: int, split: FileText) -> bytes:
        """Download the start of a byte range, ensuring that the file's version has not changed.

        A different ETag means that either the file has changed or another mirror responded. The
        request is therefore retried on new connections until it reaches a mirror with the original
        ETag.
        """
        others: dict[int, int] = {}  # unexpected ETag checksum -> modification time

        def is_wanted(response: _RangeResponse) -> bool:
            if response.size != split.file_size:
                raise changed_error(
                    split.path, f"it had {split.file_size} bytes and now has {response.size}"
                )
            if response.mark == split.ending:
                return True
            others[response.mark] = response.modified_ns
            return len(others) > MIRRORS_MAX and is_date_unchanged()

        def is_date_unchanged() -> bool:
            return split.file_mtime_ns != 0 and {*others.values()} == {split.file_mtime_ns}

        tries = 0
        while tries <= TRIES_PER_MIRROR * len(others) and len(others) <= MIRRORS_MAX:
            response = await self._get(start, end, is_wanted, keep_alive=not tries)
            if response.data:
                return response.data
            if is_wanted(response):
                raise ConnectionError("the server no longer sends parts of the file")
            tries += 1
        if not is_date_unchanged():
            raise changed_error(split.path, "it was rewritten")
        raise changed_error(
            split.path,
            "it has another ETag, but the same size and date (if another mirror answers, pass the "
            "address of one mirror, or download the file)",
        )

    def check(self, split: FileText) -> None:
        """Do nothing, because every response has already been validated."""

    async def _request(
        self, address: str, byte_range: str = "", *, keep_alive: bool = True
    ) -> WebResponse:
        """Send a request, and raise unless the response has data or rejects the range."""
        headers = {"Range": f"bytes={byte_range}"} if byte_range else {}
        if not keep_alive:
            headers["Connection"] = "close"
        result = await send_request(self.files, address, headers)
        response = result.response
        if not (byte_range and response.status == 416):
            response.raise_for_status()
            if response.status >= 300 or response.status == 202:
                response.close()
                raise ConnectionError(f"the server sent status {response.status} instead of data")
        if response.status == 206 and not byte_range:
            header = response.headers.get("Content-Range", "")
            whole = re.fullmatch(r"bytes 0-(\d+)/(\d+)", header)
            if not whole or int(whole[1]) + 1 != int(whole[2]):
                response.close()
                raise ConnectionError(
                    f"the server sent {header or 'a part'} instead of the whole file"
                )
        return result

    async def _pending_encodings(self, response: Any) -> tuple[str, ...]:
        """Return the response's ``Content-Encoding``, or () if aiohttp decodes it automatically."""
        session = await self.files.set_session()
        header = response.headers.get("Content-Encoding")
        return () if session.auto_decompress else parse_encodings(header)

    async def _get(
        self,
        start: int,
        end: int,
        is_wanted: Callable[[_RangeResponse], bool] = bool,
        *,
        as_range: bool = True,
        keep_alive: bool = True,
    ) -> _RangeResponse:
        """Request a byte range, and read the body only if ``is_wanted`` accepts the headers."""
        byte_range = f"{start}-{end - 1}" if as_range else ""
        response, redirect = await self._request(self.path, byte_range, keep_alive=keep_alive)
        async with response:
            header = response.headers.get("Content-Range", "")
            content_range = re.fullmatch(r"bytes (?:(\d+)-\d+|\*)/(\d+)", header)
            size = int(content_range[2]) if content_range else None
            encodings = parse_encodings(response.headers.get("Content-Encoding"))
            modified_ns = _modified_ns(response.headers.get("Last-Modified", ""))
            mark = version_checksum(response.headers)
            version = strong_version(response.headers)
            result = _RangeResponse(
                b"",
                size,
                mark,
                in_ranges=True,
                encodings=encodings,
                redirect=redirect,
                version=version,
                modified_ns=modified_ns,
            )
            if response.status == 416:
                # The range starts at or beyond the end of the file.
                if size is not None and size <= start:
                    return result._replace(encodings=())
                # The file might be empty, or the server might reject all ranges. Retry without one.
                response.close()
                return await self._get(start, end, as_range=False)
            if response.status == 206 and content_range:
                if content_range[1] != str(start):
                    raise ConnectionError(
                        f"the server sent {header} instead of the bytes starting at {start}"
                    )
                if not is_wanted(result):
                    return result
                if not (data := await response.read()) and size:
                    raise ConnectionError(f"the server sent nothing instead of {header}")
                return result._replace(data=data[: end - start])
            length = response.headers.get("Content-Length", "") if response.status == 200 else ""
            # The server is sending the whole file, so abort the transfer.
            response.close()
            return result._replace(size=int(length) if length.isdigit() else None, in_ranges=False)


def _modified_ns(header: str) -> int:
    """Parse ``Last-Modified`` to nanoseconds. Return 0 if it is missing or out of range."""
    date_ns = int(parse_http_date(header)) * 10**9
    return date_ns if 0 < date_ns < 1 << 63 else 0
