"""Reads files at addresses such as ``s3://bucket/a.csv`` or ``hdfs://host/a.csv`` with fsspec.

A file is read in ranges, so that many workers can share it. The first range is small, because often
only little is needed. The next ones grow as long as they arrive quickly, and each is requested
while the previous one is used. Requests that fail for a temporary reason are repeated a few times.

A file is identified by its size and a mark: a checksum of its ETag, or of similar data from its
store. Both are recorded at submission, and compared after each read.

Addresses and options can contain credentials. So all messages go through
:mod:`map_reduce.util.redaction`, and errors are raised without fsspec's errors as their cause.

**Hadoop** has three clients: the package hdfs-native, which needs no Java; Hadoop's own library, by
pyarrow; and Hadoop's web interface. fsspec has a class for each. But these take a ``?`` or ``#``
for the end of a path, read more than was asked for, or show files before they are complete. The
classes here are the same without that.
"""

from __future__ import annotations

import asyncio
import errno
import functools
import io
import logging
import os
import re
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec

from map_reduce.errors import (
    InputError,
    InputMissingError,
    InputUnreadableError,
    shortened,
)
from map_reduce.messages.splits import FileText, Rows, Storage, TextFormat
from map_reduce.readers.kinds import kind_of
from map_reduce.readers.storage import s3
from map_reduce.readers.storage.content_encoding import decoded, encodings_of, needs_decoding
from map_reduce.readers.storage.hdfs import (
    NATIVE,
    SCHEMES,
    class_of,
    file_system,
    message_of,
    understood,
)
from map_reduce.readers.storage.local import OpenFile, changed
from map_reduce.readers.storage.web_listing import PageLinks, links_of
from map_reduce.util.redaction import (
    S3_SCHEMES,
    WEB_SCHEMES,
    redact_address,
    redact_store_error,
    split_address,
)

log = logging.getLogger(__name__)

T = TypeVar("T")

# ------------------------------------------------------------------ reading with fsspec


RANGE_BYTES_MIN, RANGE_BYTES_MAX = 256 << 10, 8 << 20
"""The size of a range: the first one, and the largest."""

GROWTH = 4

QUICK_S, SLOW_S = 2.0, 8.0
"""If a range arrives faster than this after its request, the next is larger; if slower, smaller."""

ANSWER_S_MAX = 60.0
"""The time limit for the answer to one request, whatever limits its library has. A file that is
fetched whole has to grow within this time."""

LIST_S_MAX = 600.0
"""The same for the list of all files that match a pattern."""

CONNECT_S_MAX = 30.0

PAUSES_S = (0.1, 0.4, 1.6, 6.4)
"""The pauses before repeated requests. File systems that repeat them themselves get two tries."""

TRIES_S_MAX = 120.0
"""After this time, requests are no longer repeated."""

AHEAD = 8
"""How many small files are fetched in advance while one is read."""

_EXTRAS = {"gs": "gs", "gcs": "gs", "http": "http", "https": "http"}
_EXTRAS.update(dict.fromkeys(NATIVE, "hdfs") | dict.fromkeys(S3_SCHEMES, "s3"))
OBJECT_STORES = (*S3_SCHEMES, "gs", "gcs")
_MARKS = ("ETag", "etag", "generation", "md5Hash", "Last-Modified", "LastModified")
_TIMES = (
    "last_modified",
    "mtime",
    "modified",
    "modificationTime",
    "modification_time",
    "updated",
    "created",
)

_OPEN_OPTIONS = frozenset(("endpoint_url", "region_name", "profile", "project", "host", "port"))
"""The user's options that can be shown."""

_REASON = re.compile(r"\[Errno -?\d+\] [^'\")]+")


class StoredFile(NamedTuple):
    """The current state of a file at an address. ``size`` is None if the store does not know it.

    ``error``: why it cannot be read, although a name or pattern matches it.
    ``encodings``: its ``Content-Encoding``, as far as known. ``redirect``: where a web server has
    sent the request. ``is_listed``: the address is from a listing, not from the user.
    """

    address: str
    size: int | None
    mark: int
    in_ranges: bool = True
    error: InputError | None = None
    encodings: tuple[str, ...] = ()
    redirect: str = ""
    is_listed: bool = False

    def is_encoded(self, format: TextFormat) -> bool:
        """Whether it has to be fetched whole and decoded before it can be read in this format."""
        return needs_decoding(self.encodings, self.address, is_text=kind_of(format).is_text)


def _file_of(address: str, info: Mapping[str, Any]) -> StoredFile:
    """Describe a file by the data of its store."""
    if encodings := encodings_of(info.get("contentEncoding")):
        # Google Cloud Storage lists the compressed size, but sends all of the decoded file.
        return StoredFile(address, None, _mark_of(info), in_ranges=False, encodings=encodings)
    encodings = encodings_of(info.get("ContentEncoding"))
    return StoredFile(address, info["size"], _mark_of(info), encodings=encodings)


def listed_file(address: str, info: Mapping[str, Any]) -> StoredFile:
    """Describe an entry of :meth:`RemoteStore.listing`."""
    return _file_of(address, info)._replace(is_listed=True)


def storage_for(file: StoredFile, storage: Storage) -> Storage:
    """Add the options that this file needs to those of the user."""
    is_s3 = file.address.partition("://")[0] in S3_SCHEMES
    if not (is_s3 and file.is_listed and s3.VERSION_MARK in file.address):
        return storage
    options = {**_options(storage), s3.LITERAL_KEYS: True}
    return Storage(storage.address, msgspec.json.encode(options).decode())


# ---------------------------------------------------------------------- messages


def explained(error: BaseException, storage: Storage, address: str = "") -> str:
    """The text of a store's error, without secrets."""
    if _is_late(error):
        return f"no answer within {ANSWER_S_MAX:g} s"
    if type(error).__name__ == "TooManyRedirects":
        return "too many redirects"
    text = " ".join(message_of(error).split()) or type(error).__name__
    if "Max retries exceeded" in text and (reason := _REASON.search(text)):  # from requests
        return reason[0]
    return shortened(redact_store_error(text, address, _secrets(_options(storage))), 300)


def _secrets(options: Any) -> Iterator[str]:
    if isinstance(options, str):
        yield options
        yield options.rpartition(" ")[2]  # the token in a header such as "Bearer …"
    elif isinstance(options, Mapping):
        for name, value in options.items():
            if name not in _OPEN_OPTIONS:
                yield from _secrets(value)
    elif isinstance(options, list):
        for value in options:
            yield from _secrets(value)


def _options(storage: Storage) -> dict[str, Any]:
    found: dict[str, Any] = msgspec.json.decode(storage.options) if storage.options else {}
    return found


# ---------------------------------------------------------------------- a store


class _Asked(Generic[T]):
    """A request to a store.

    Args:
        seconds: the time limit for its answer; by default ANSWER_S_MAX.
        progress: whenever this returns something else, the time begins again.
    """

    def __init__(
        self, answer: Future[T], seconds: float = 0, progress: Callable[[], object] = bool
    ) -> None:
        self.forget = answer.cancel
        self._answer = answer
        self._seconds = seconds or ANSWER_S_MAX
        self._progress = progress
        self._seen = progress()
        self._until_s = time.monotonic() + self._seconds

    def wait(self) -> T:
        """Return the answer. Raises TimeoutError, and what the store's library raises."""
        while not wait([self._answer], max(0, self._until_s - time.monotonic())).done:
            if (now := self._progress()) == self._seen:
                self.forget()
                raise TimeoutError
            self._seen, self._until_s = now, time.monotonic() + self._seconds
        return self._answer.result()


class _Connections:
    """The file systems of fsspec that are connected to one store.

    Those with coroutines need only one. Others may wait for a server forever, and may not be safe
    for threads. So each of their calls has a thread and a file system of its own, which are left
    behind if there is no answer in time.
    """

    def __init__(self, connect: Callable[[], Any]) -> None:
        self._connect = connect
        self._idle: deque[Any] = deque()
        self.first = _Asked(self.call(lambda files: files)).wait()

    def call(self, use: Callable[[Any], T]) -> Future[T]:
        """Call ``use`` with a file system that nothing else uses now."""
        answer: Future[T] = Future()
        answer.set_running_or_notify_cancel()

        def run() -> None:
            try:
                try:
                    files = self._idle.pop()
                except IndexError:
                    files = self._connect()
                found = use(files)
                self._idle.append(files)  # after an error its connection may be useless
                answer.set_result(found)
            except BaseException as error:  # noqa: BLE001  raised by wait()
                answer.set_exception(understood(error))

        threading.Thread(target=run, name="map-reduce-store", daemon=True).start()
        return answer


class RemoteStore:
    """An address, and how to read files there.

    ``hurries``: give up early if no server answers there, since the address may be wrong.
    """

    def __init__(self, connections: _Connections, address: str, storage: Storage) -> None:
        self.files = connections.first
        self.address = address
        self.storage = storage
        self.path = str(self.files._strip_protocol(address))
        self.hurries = False
        self._scheme = address.partition("://")[0]
        self.asks_again = self._has_coroutines = getattr(self.files, "async_impl", False)
        self._connections = connections

    def ask(
        self,
        what: str,
        *args: Any,
        seconds: float = 0,
        progress: Callable[[], object] = bool,
        **named: Any,
    ) -> _Asked[Any]:
        """Call a method of the file system. For the time limit see :class:`_Asked`."""
        if self._has_coroutines:
            answer = self.run(getattr(self.files, f"_{what}")(*args, **named))
        else:
            answer = self._connections.call(lambda files: getattr(files, what)(*args, **named))
        return _Asked(answer, seconds, progress)

    def run(self, answer: Coroutine[Any, Any, T]) -> Future[T]:
        return asyncio.run_coroutine_threadsafe(answer, self.files.loop)

    def patiently(
        self,
        ask: Callable[[], _Asked[T]],
        asked: _Asked[T] | None = None,
        check: Callable[[T], object] = bool,
        address: str = "",
    ) -> T:
        """Wait for an answer, and repeat the request if that can help.

        Args:
            asked: a request already sent.
            check: is called with the answer, and raises an error if the answer is wrong.
            address: what is requested, if it is not the store's own address.

        Raises:
            InputMissingError, InputUnreadableError: there is no such file, or it cannot be read.
        """
        start_s, address = time.monotonic(), address or self.address
        pauses_s = (*PAUSES_S[: 1 if self.asks_again else None], None)
        for tries, pause_s in enumerate(pauses_s, 1):
            try:
                answer = (asked or ask()).wait()
                check(answer)
                return answer
            except (InputError, MemoryError):
                raise
            except Exception as error:  # noqa: BLE001  each store has its own kinds
                failed = error
            asked = None
            late = time.monotonic() - start_s > TRIES_S_MAX
            gone = _is_late(failed) or (tries > 1 and _is_refused(failed))
            if pause_s is None or late or (self.hurries and gone) or _is_final(failed):
                break
            log.info(
                "requesting %s again: %s",
                redact_address(address),
                explained(failed, self.storage, address),
            )
            time.sleep(pause_s)
        raise _failure(address, failed, self.storage, tries)

    def listing(
        self, folder: str, prefix: str | None = None, address: str = ""
    ) -> list[Mapping[str, Any]]:
        """Return the entries of a folder. Raises as :meth:`patiently`.

        Args:
            prefix: lets an object store list, in one pass, the files at all depths whose paths in
                the folder begin with this text.
            address: of the folder, for errors; by default the store's own.
        """
        from fsspec import AbstractFileSystem

        what = "find" if prefix is not None and self._scheme in OBJECT_STORES else "ls"
        named: dict[str, Any] = {"prefix": prefix} if prefix and what == "find" else {}
        if not self._has_coroutines and type(self.files).ls is AbstractFileSystem.ls:
            what, folder = "glob", self.path  # it can match patterns, but not list folders
        found = self.patiently(
            lambda: self.ask(what, folder or "/", detail=True, seconds=LIST_S_MAX, **named),
            address=address,
        )
        return list(found.values() if isinstance(found, Mapping) else found)

    def is_folder(self, path: str) -> bool:
        """Whether there are files below this path. Raises as :meth:`patiently`."""
        info = self.patiently(lambda: self.ask("info", path))
        if info["type"] == "directory" or self._scheme not in OBJECT_STORES:
            return bool(info["type"] == "directory")
        return any(entry["name"].startswith(f"{path}/") for entry in self.listing(path, prefix=""))

    def refuse_prefix(self) -> None:
        """Raise FolderError if the key at this address only marks a folder of the same name."""
        if self._scheme not in OBJECT_STORES:
            return
        try:
            is_folder = self.is_folder(self.path)
        except InputError as error:
            if is_temporary(error):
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
        """Return the first bytes of the file. Raises as :meth:`patiently`."""
        data: bytes = self.patiently(lambda: self.ask("cat_file", self.path, start=0, end=size))
        return data

    # -------------------------------------------------- overridden for the web

    def look(self) -> StoredFile | None:
        """The file at the address itself, or None if there is none."""
        what = "object_info" if self._scheme in S3_SCHEMES else "info"
        try:
            info = self.patiently(lambda: self.ask(what, self.path))
        except InputMissingError:
            return None
        if info["type"] == "directory":
            raise self._folder_error()
        return _file_of(self.address, info)

    def download(self, path: str) -> tuple[str, ...]:
        """Write the whole file to a local path, and return its ``Content-Encoding``."""
        size = functools.partial(os.path.getsize, path)
        self.patiently(lambda: self.ask("get_file", self.path, path, progress=size))
        found = self.look()
        return found.encodings if found else ()

    def is_pattern(self) -> bool:
        return any(sign in self.path for sign in "*?[")

    def range(self, start: int, end: int, split: FileText) -> _Asked[bytes]:
        return self.ask("cat_file", self.path, start=start, end=end)

    def check(self, split: FileText) -> StoredFile | None:
        """Return the file's current state. Raises InputChangedError if it has changed since it
        was cut."""
        found = self.look()
        if found is None:
            raise _missing(split.path)
        if found.size != split.file_size:
            raise changed(split.path, f"it had {split.file_size} bytes and has {found.size}")
        if found.mark != split.ending:
            raise changed(split.path, "it was rewritten")
        return found


class FolderError(InputUnreadableError):
    """The address is that of a folder."""


class _WebAnswer(NamedTuple):
    data: bytes
    size: int | None  # of the whole file
    mark: int
    in_ranges: bool
    encodings: tuple[str, ...]
    redirect: str


class WebStore(RemoteStore):
    """A web server. Each of its answers contains the file's size and mark."""

    def __init__(self, files: Any, address: str, storage: Storage) -> None:
        super().__init__(files, address, storage)
        self.asks_again = False

    def look(self) -> StoredFile | None:
        """See :meth:`RemoteStore.look`. Many servers refuse HEAD requests, so none is sent."""
        try:
            answer = self.patiently(lambda: _Asked(self.run(self._get(0, 1))))
        except InputMissingError:
            return None
        file = StoredFile(self.address, answer.size, answer.mark, answer.in_ranges)
        return file._replace(encodings=answer.encodings, redirect=answer.redirect)

    def page(self, address: str, base: str = "") -> tuple[str, PageLinks]:
        """Return a page's final address and its links. Raises as :meth:`patiently`.

        Args:
            base: what relative links refer to, if it is not the address and there is no redirect.
        """
        return self.patiently(
            lambda: _Asked(self.run(self._page(address, base)), LIST_S_MAX), address=address
        )

    def links_if_any(self, address: str) -> list[str]:
        """Return the links of a page that probably does not exist. There is only one request,
        because servers report a missing page with all kinds of errors."""
        try:
            return _Asked(self.run(self._page(address))).wait()[1].entries
        except Exception as error:  # noqa: BLE001  aiohttp has many kinds
            log.debug(
                "no page %s: %s", redact_address(address), explained(error, self.storage, address)
            )
            return []

    async def _page(self, address: str, base: str = "") -> tuple[str, PageLinks]:
        async with await self._request(address) as answer:
            here = str(answer.url) if answer.history else base or address
            if "Content-Type" in answer.headers and "html" not in answer.content_type:
                return here, PageLinks([], [])
            body = io.BytesIO(await answer.read())
            data = b"".join(
                decoded(body, await self._encodings_left(answer), redact_address(address))
            )
            try:
                text = data.decode(answer.charset or "utf-8", "replace")
            except LookupError:
                text = data.decode("utf-8", "replace")
            links = links_of(text, here)
            if next_page := answer.links.get("next"):
                links.pages.append(str(next_page["url"]))
            return here, links

    def download(self, path: str) -> tuple[str, ...]:
        async def write() -> tuple[str, ...]:
            async with await self._request(self.path) as answer:
                with open(path, "wb") as file:
                    async for piece in answer.content.iter_any():
                        file.write(piece)
                        file.flush()  # the file's size shows the progress
                return await self._encodings_left(answer)

        size = functools.partial(os.path.getsize, path)
        return self.patiently(lambda: _Asked(self.run(write()), progress=size))

    def is_pattern(self) -> bool:
        """Question marks begin a query, and brackets contain an IPv6 address."""
        return "*" in split_address(self.path)[2].partition("/")[2]

    def range(self, start: int, end: int, split: FileText) -> _Asked[bytes]:
        async def data() -> bytes:
            answer = await self._get(start, end)
            if answer.size != split.file_size:
                raise changed(split.path, f"it had {split.file_size} bytes and has {answer.size}")
            if answer.mark != split.ending:
                raise changed(split.path, "it was rewritten")
            if not answer.in_ranges:
                raise ConnectionError("the server no longer sends parts of the file")
            return answer.data

        return _Asked(self.run(data()))

    def check(self, split: FileText) -> None:
        """Does nothing: each answer was checked."""

    async def _request(self, address: str, byte_range: str = "") -> Any:
        """Send a request, and return the answer if it has data or refuses the range."""
        session = await self.files.set_session()
        options = dict(self.files.kwargs)
        if byte_range:
            options["headers"] = {**options.get("headers", {}), "Range": f"bytes={byte_range}"}
        answer = await session.get(self.files.encode_url(address), **options)
        if not (byte_range and answer.status == 416):
            answer.raise_for_status()
            if answer.status >= 300 or answer.status == 202:
                answer.close()
                raise ConnectionError(f"the server sent status {answer.status} instead of data")
        return answer

    async def _encodings_left(self, answer: Any) -> tuple[str, ...]:
        """The answer's ``Content-Encoding``, unless the user lets aiohttp decode it."""
        session = await self.files.set_session()
        header = answer.headers.get("Content-Encoding")
        return () if session.auto_decompress else encodings_of(header)

    async def _get(self, start: int, end: int, *, as_range: bool = True) -> _WebAnswer:
        byte_range = f"{start}-{end - 1}" if as_range else ""
        async with await self._request(self.path, byte_range) as answer:
            where = answer.headers.get("Content-Range", "")
            told = re.fullmatch(r"bytes (?:(\d+)-\d+|\*)/(\d+)", where)
            size = int(told[2]) if told else None
            encodings = encodings_of(answer.headers.get("Content-Encoding"))
            redirect = str(answer.url) if answer.history else ""
            found = _WebAnswer(b"", size, _mark_of(answer.headers), True, encodings, redirect)
            if answer.status == 416:
                if size is not None and size <= start:  # there are no such bytes
                    return found._replace(encodings=())
                answer.close()  # the file may be empty, or the server may refuse all ranges
                return await self._get(start, end, as_range=False)
            if answer.status == 206 and told:
                if told[1] != str(start):
                    raise ConnectionError(
                        f"the server sent {where} instead of the bytes from {start} on"
                    )
                return found._replace(data=await answer.read())
            length = answer.headers.get("Content-Length", "") if answer.status == 200 else ""
            answer.close()  # the whole file is on its way
            return found._replace(size=int(length) if length.isdigit() else None, in_ranges=False)


def _mark_of(info: Mapping[str, Any]) -> int:
    """A number that changes with the file, from the data of its store; 0 if there is none."""
    from hashlib import blake2b

    for name in (*_MARKS, *_TIMES):
        if value := info.get(name):
            told = str(value).removeprefix("W/").strip('"').encode("utf-8", "surrogatepass")
            return int.from_bytes(blake2b(told, digest_size=7).digest(), "big")
    return 0


def _status(error: BaseException) -> Any:
    """The status of a web server's answer."""
    return getattr(error, "status", getattr(getattr(error, "response", 0), "status_code", None))


def _is_late(error: BaseException) -> bool:
    return isinstance(error, asyncio.TimeoutError | TimeoutError) or "ReadTimeout" in repr(
        type(error)
    )


def _is_refused(error: BaseException) -> bool:
    return getattr(error, "errno", 0) == errno.ECONNREFUSED or "Connection refused" in str(error)


def _is_final(error: BaseException) -> bool:
    """Whether repeating the request would be useless."""
    status = _status(error)
    if type(status) is int and 400 <= status < 500:
        return status not in (408, 425, 429)
    kinds = FileNotFoundError | PermissionError | IsADirectoryError | NotADirectoryError
    return (
        isinstance(error, kinds | ImportError | TypeError | ValueError | NotImplementedError)
        or getattr(error, "errno", None) == errno.EINVAL
        or re.search("Credential|Redirect", type(error).__name__) is not None
    )


def _missing(path: str) -> InputMissingError:
    return InputMissingError(f"there is no file {path}, but it existed when the job was submitted")


def _failure(address: str, error: BaseException, storage: Storage, tries: int) -> InputError:
    """The error for a file that cannot be read."""
    name, status = redact_address(address), _status(error)
    said = explained(error, storage, address)
    if isinstance(error, FileNotFoundError) or status in (404, 410):
        return InputMissingError(f"no file {name!r}")
    if s3.is_archived(error):
        return InputUnreadableError(
            f"{name!r} is archived, for example in Glacier. Restore it first, as with aws s3api "
            "restore-object, or pass a pattern that does not match it"
        )
    denied = isinstance(error, PermissionError) or status in (401, 403)
    if denied or "Credential" in type(error).__name__:
        if address.startswith("hdfs:"):
            how = "Run kinit, or set HADOOP_USER_NAME, here and on every node"
        else:
            how = (
                f"Pass credentials, as in Files({name!r}, storage_options={{…}}), or set them in "
                "the environment or the configuration of every node"
            )
        if name[:2] == "s3":
            how += (
                "; for public data pass storage_options={'anon': True}, or set FSSPEC_S3_ANON=true"
            )
        return InputUnreadableError(f"no access to {name!r}: {said}. {how}")
    if _is_final(error):
        return InputUnreadableError(
            f"cannot read {name!r}: {said}. Correct the address, or its storage_options"
        )
    several = ", after several tries" if tries > 1 else ""
    return temporary(
        f"cannot read {name!r}{several}: {said}. Check the server, then submit the job again", said
    )


def temporary(message: str, reason: str = "the store did not answer in full") -> InputError:
    """Return the error for a failure that can pass. Its cause lets another node try."""
    error = InputUnreadableError(message)
    error.__cause__ = OSError(errno.EIO, reason)
    return error


def is_temporary(error: InputError) -> bool:
    """Whether the error is from :func:`temporary`, so it says nothing about the file."""
    return isinstance(error.__cause__, OSError)


# ---------------------------------------------------------------------- connecting to stores


def store_of(address: str, storage: Storage) -> RemoteStore:
    """Connect to an address's store. Raises InputUnreadableError if fsspec cannot do that."""
    scheme = address.partition("://")[0].lower()
    address = f"{scheme}{address[len(scheme) :]}"
    credentials, name = split_address(address)[1], redact_address(address)
    if credentials and scheme in S3_SCHEMES:
        raise InputUnreadableError(
            f"the address {name!r} cannot contain keys; pass them as storage_options="
            "{'key': …, 'secret': …}, or set them in the environment of every node"
        )
    if re.search("[/?#]", credentials):
        raise InputUnreadableError(
            f"the password for {name!r} contains /, ? or #; write them as %2F, %3F and %23"
        )
    if scheme == "memory":
        raise InputUnreadableError(
            f"{name!r} is in the memory of this process, which workers cannot read; pass its "
            "content, such as a list of lines"
        )
    try:
        connections = _connections_of(scheme, address, storage)
    except ImportError as error:
        raise InputUnreadableError(_advice(scheme, address, error)) from None
    except Exception as error:  # noqa: BLE001  as above
        if scheme in NATIVE and re.search("libhdfs|libjvm", str(error)):
            raise InputUnreadableError(_advice(scheme, address, error)) from None
        failed = error
    else:
        return (WebStore if scheme in WEB_SCHEMES else RemoteStore)(connections, address, storage)
    raise _failure(address, failed, storage, tries=1)


def _advice(scheme: str, address: str, error: Exception) -> str:
    extra = _EXTRAS.get(scheme)
    what = f"'map-reduce[{extra}]'" if extra else "fsspec"
    more = "" if extra else f", and the package that it needs for {scheme}:// ({error})"
    return (
        f"to use {redact_address(address)!r}, run pip install {what} here and on every node{more}"
    )


def _connections_of(scheme: str, address: str, storage: Storage) -> _Connections:
    kind = class_of(scheme)
    options = {**kind._get_kwargs_from_urls(address), **_options(storage)}
    surroundings = hash(frozenset(os.environ.items()))
    return _made(scheme, msgspec.json.encode(options), os.getpid(), surroundings)


@functools.lru_cache(maxsize=8)
def _made(scheme: str, encoded: bytes, process: int, surroundings: int) -> _Connections:
    """The connections to a store, which no other process inherits."""
    return _Connections(functools.partial(_file_system, scheme, encoded))


def _file_system(scheme: str, encoded: bytes) -> Any:
    options = msgspec.json.decode(encoded)
    if scheme in SCHEMES:
        return file_system(scheme, options, (CONNECT_S_MAX, ANSWER_S_MAX))
    if scheme in WEB_SCHEMES:
        import aiohttp

        timeout = aiohttp.ClientTimeout(None, sock_connect=CONNECT_S_MAX, sock_read=ANSWER_S_MAX)
        given = options.get("client_kwargs", {})
        options["client_kwargs"] = {"timeout": timeout, "auto_decompress": False, **given}
        options["headers"] = {"Accept-Encoding": "identity", **options.get("headers", {})}
    return class_of(scheme)(**options, skip_instance_cache=True, use_listings_cache=False)


def disconnect() -> None:
    """Close the connections that are kept for the next file."""
    _made.cache_clear()
    class_of.cache_clear()


# ---------------------------------------------------------------------- for clients


def fetched(split: FileText) -> OpenFile:
    """Fetch a whole file into a local one without a name, which is deleted when it is closed.

    Raises:
        InputMissingError, InputUnreadableError: see their names.
    """
    store = store_of(split.storage.address or split.path, split.storage)
    with tempfile.NamedTemporaryFile(prefix="map-reduce-") as file:
        encodings = store.download(file.name)
        if not needs_decoding(encodings, store.address, is_text=kind_of(split.format).is_text):
            return OpenFile(file.name)
        with tempfile.NamedTemporaryFile(prefix="map-reduce-") as plain:
            plain.writelines(decoded(file, encodings, split.path))
            plain.flush()
            return OpenFile(plain.name)


def pieces_at(address: str) -> Iterator[bytes]:
    """Yield a whole file in pieces. Raises InputError, as :func:`fetched` does."""
    as_bytes = TextFormat(rows=Rows(kind="bytes"))
    split = FileText(redact_address(address), 0, 0, 0, 0, 0, as_bytes, storage=Storage(address))
    with fetched(split) as file:
        while piece := file.read(RANGE_BYTES_MIN):
            yield piece


# ---------------------------------------------------------------------- an open file


class StoreFile:
    """Like :class:`~map_reduce.readers.storage.local.OpenFile`, for a split's file at an address.

    Attributes:
        is_encoded: :meth:`check_unchanged` has found a ``Content-Encoding`` that has to be decoded.
            The listings of S3 do not show it.
    """

    def __init__(self, split: FileText) -> None:
        self._store = store_of(split.storage.address or split.path, split.storage)
        self._split = split
        self._position = split.start
        self._first = split.start
        self._data = b""
        self._size = RANGE_BYTES_MIN
        self._ahead: tuple[int, int, float, _Asked[bytes]] | None = None
        self._unchecked = False
        self.is_encoded = False

    def read(self, size: int = -1, /) -> bytes:
        """Read bytes, fewer only at the end of the split. Raises InputError."""
        end = self._split.end
        if size >= 0:
            end = min(end, self._position + size)
        pieces = []
        while self._position < end:
            at = self._position - self._first
            if not 0 <= at < len(self._data):
                self._move()
                at = 0
            piece = self._data[at : at + end - self._position]
            self._position += len(piece)
            pieces.append(piece)
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    def _move(self) -> None:
        """Get the range that begins at the position, and perhaps request the next one."""
        start = self._position
        in_order = bool(self._data) and start == self._first + len(self._data)
        if not in_order:
            self._size = RANGE_BYTES_MIN
        end, since_s, asked = min(start + self._size, self._split.end), time.monotonic(), None
        if self._ahead is not None and self._ahead[0] == start:
            _, end, since_s, asked = self._ahead
        elif self._ahead is not None:
            self._ahead[3].forget()
        self._ahead = None
        self._data, self._first = self._range(start, end, asked), start
        now_s = time.monotonic()
        if now_s - since_s < QUICK_S:
            self._size = min(GROWTH * self._size, RANGE_BYTES_MAX)
        elif now_s - since_s > SLOW_S:
            self._size = max(self._size // GROWTH, RANGE_BYTES_MIN)
        if in_order and end < self._split.end:
            next_end = min(end + self._size, self._split.end)
            self._ahead = end, next_end, now_s, self._store.range(end, next_end, self._split)

    def _range(self, start: int, end: int, asked: _Asked[bytes] | None = None) -> bytes:
        def check(data: bytes) -> None:
            if len(data) != end - start:
                raise ConnectionError(f"the server sent {len(data)} bytes instead of {end - start}")

        self._unchecked = True
        try:
            return self._store.patiently(
                lambda: self._store.range(start, end, self._split), asked, check
            )
        except InputMissingError:
            raise _missing(self._split.path) from None
        except InputUnreadableError:
            self._store.check(self._split)  # these bytes may no longer exist
            raise

    def seek(self, position: int, /) -> int:
        self._position = position
        return position

    def read_at(self, offset: int, size: int) -> bytes:
        """See :class:`OpenFile`. Fetches exactly these bytes unless they are in memory."""
        end = min(offset + size, self._split.file_size)
        if self._first <= offset and end <= self._first + len(self._data):
            return self._data[offset - self._first : end - self._first]
        return self._range(offset, end) if end > offset else b""

    def check_unchanged(self, split: FileText) -> None:
        """See :class:`OpenFile`. Reads the beginning first, so that a small file needs few
        requests."""
        if not self._data and split.end > split.start:
            self.read(1)
            self.seek(split.start)
        if self._unchecked:
            found = self._store.check(split)
            self.is_encoded = found is not None and found.is_encoded(split.format)
            self._unchecked = False

    def close(self) -> None:
        """Drop all data and requests. Only the connections to the store stay open."""
        self._data = b""
        if self._ahead is not None:
            self._ahead[3].forget()
            self._ahead = None

    def __enter__(self) -> StoreFile:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


# ---------------------------------------------------------------------- many small files


_begun: dict[FileText, Future[StoreFile]] = {}


def begun_ahead(splits: Iterable[FileText]) -> Iterator[FileText]:
    """Yield the same splits, while the beginnings of the next files are fetched: for small files,
    the request takes most of the time."""
    waiting: deque[FileText] = deque()
    with ThreadPoolExecutor(AHEAD, "map-reduce-ahead") as threads:
        try:
            for split in splits:
                _begun[split] = threads.submit(_begin, split)
                waiting.append(split)
                if len(waiting) > AHEAD:
                    yield waiting.popleft()
            while waiting:
                yield waiting.popleft()
        finally:
            for split in waiting:
                if (begun := _begun.pop(split, None)) is not None:
                    begun.cancel()


def _begin(split: FileText) -> StoreFile:
    file = StoreFile(split)
    file.check_unchanged(split)
    return file


def open_stored(split: FileText) -> StoreFile:
    """Open a file at an address. Raises InputError if it was fetched in advance."""
    begun = _begun.pop(split, None)
    return StoreFile(split) if begun is None else begun.result()
