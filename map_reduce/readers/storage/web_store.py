"""Sends requests about one address to a web server."""

from __future__ import annotations

import functools
import io
import logging
import os
import re
from typing import Any, NamedTuple

from map_reduce.errors import InputMissingError
from map_reduce.messages.splits import FileText, Storage
from map_reduce.readers.storage import time_limits
from map_reduce.readers.storage.connections import PendingRequest
from map_reduce.readers.storage.content_encoding import decode_content, parse_encodings
from map_reduce.readers.storage.file_status import StoredFile, strong_version, version_checksum
from map_reduce.readers.storage.local import changed_error
from map_reduce.readers.storage.store import RemoteStore
from map_reduce.readers.storage.store_errors import describe_store_error
from map_reduce.readers.storage.web_listing import PageLinks, parse_links
from map_reduce.util.redaction import redact_address, split_address

log = logging.getLogger(__name__)


class _RangeResponse(NamedTuple):
    data: bytes
    size: int | None  # of the whole file
    mark: int
    in_ranges: bool
    encodings: tuple[str, ...]
    redirect: str
    version: str


class WebStore(RemoteStore):
    """A web server. Each of its answers contains the file's size and mark."""

    def __init__(self, files: Any, address: str, storage: Storage) -> None:
        super().__init__(files, address, storage)
        self.retries_itself = False

    def stat(self) -> StoredFile | None:
        """See :meth:`RemoteStore.stat`. Many servers refuse HEAD requests, so none is sent."""
        try:
            response = self.retry(lambda: PendingRequest(self.run(self._get(0, 1))))
        except InputMissingError:
            return None
        file = StoredFile(self.address, response.size, response.mark, response.in_ranges)
        return file._replace(
            encodings=response.encodings, redirect=response.redirect, version=response.version
        )

    def page(self, address: str, base: str = "") -> tuple[str, PageLinks]:
        """Return a page's final address and its links. Raises as :meth:`retry`.

        Args:
            base: what relative links refer to, if it is not the address and there is no redirect.
        """
        return self.retry(
            lambda: PendingRequest(self.run(self._page(address, base)), time_limits.LIST_S_MAX),
            address=address,
        )

    def try_links(self, address: str) -> list[str]:
        """Return the links of a page that probably does not exist. There is only one request,
        because servers report a missing page with all kinds of errors."""
        try:
            return PendingRequest(self.run(self._page(address))).wait()[1].entries
        except Exception as error:  # noqa: BLE001  aiohttp has many kinds
            log.debug(
                "no page %s: %s",
                redact_address(address),
                describe_store_error(error, self.storage, address),
            )
            return []

    async def _page(self, address: str, base: str = "") -> tuple[str, PageLinks]:
        async with await self._request(address) as response:
            page_address = str(response.url) if response.history else base or address
            if "Content-Type" in response.headers and "html" not in response.content_type:
                return page_address, PageLinks([], [])
            body = io.BytesIO(await response.read())
            data = b"".join(
                decode_content(
                    body, await self._pending_encodings(response), redact_address(address)
                )
            )
            try:
                text = data.decode(response.charset or "utf-8", "replace")
            except LookupError:
                text = data.decode("utf-8", "replace")
            links = parse_links(text, page_address)
            if next_page := response.links.get("next"):
                links.pages.append(str(next_page["url"]))
            return page_address, links

    def download(self, path: str) -> tuple[str, ...]:
        async def write() -> tuple[str, ...]:
            async with await self._request(self.path) as response:
                with open(path, "wb") as file:
                    async for piece in response.content.iter_any():
                        file.write(piece)
                        file.flush()  # the file's size shows the progress
                return await self._pending_encodings(response)

        size = functools.partial(os.path.getsize, path)
        return self.retry(lambda: PendingRequest(self.run(write()), progress=size))

    def is_pattern(self) -> bool:
        """Question marks begin a query, and brackets contain an IPv6 address."""
        return "*" in split_address(self.path)[2].partition("/")[2]

    def range(self, start: int, end: int, split: FileText) -> PendingRequest[bytes]:
        async def data() -> bytes:
            response = await self._get(start, end)
            if response.size != split.file_size:
                raise changed_error(
                    split.path, f"it had {split.file_size} bytes and has {response.size}"
                )
            if response.mark != split.ending:
                raise changed_error(split.path, "it was rewritten")
            if not response.in_ranges:
                raise ConnectionError("the server no longer sends parts of the file")
            return response.data

        return PendingRequest(self.run(data()))

    def check(self, split: FileText) -> None:
        """Does nothing: each answer was checked."""

    async def _request(self, address: str, byte_range: str = "") -> Any:
        """Send a request, and return the answer if it has data or refuses the range."""
        session = await self.files.set_session()
        options = dict(self.files.kwargs)
        if byte_range:
            options["headers"] = {**options.get("headers", {}), "Range": f"bytes={byte_range}"}
        response = await session.get(self.files.encode_url(address), **options)
        if not (byte_range and response.status == 416):
            response.raise_for_status()
            if response.status >= 300 or response.status == 202:
                response.close()
                raise ConnectionError(f"the server sent status {response.status} instead of data")
        return response

    async def _pending_encodings(self, response: Any) -> tuple[str, ...]:
        """The answer's ``Content-Encoding``, unless the user lets aiohttp decode it."""
        session = await self.files.set_session()
        header = response.headers.get("Content-Encoding")
        return () if session.auto_decompress else parse_encodings(header)

    async def _get(self, start: int, end: int, *, as_range: bool = True) -> _RangeResponse:
        byte_range = f"{start}-{end - 1}" if as_range else ""
        async with await self._request(self.path, byte_range) as response:
            header = response.headers.get("Content-Range", "")
            content_range = re.fullmatch(r"bytes (?:(\d+)-\d+|\*)/(\d+)", header)
            size = int(content_range[2]) if content_range else None
            encodings = parse_encodings(response.headers.get("Content-Encoding"))
            redirect = str(response.url) if response.history else ""
            mark, version = version_checksum(response.headers), strong_version(response.headers)
            result = _RangeResponse(b"", size, mark, True, encodings, redirect, version)
            if response.status == 416:
                if size is not None and size <= start:  # there are no such bytes
                    return result._replace(encodings=())
                response.close()  # the file may be empty, or the server may refuse all ranges
                return await self._get(start, end, as_range=False)
            if response.status == 206 and content_range:
                if content_range[1] != str(start):
                    raise ConnectionError(
                        f"the server sent {header} instead of the bytes from {start} on"
                    )
                return result._replace(data=await response.read())
            length = response.headers.get("Content-Length", "") if response.status == 200 else ""
            response.close()  # the whole file is on its way
            return result._replace(size=int(length) if length.isdigit() else None, in_ranges=False)
