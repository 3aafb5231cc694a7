"""Cuts files at places that depend only on the bytes before them, and hashes the parts.

A file is cut after the first record that reaches each of some fixed offsets. So a log that has
grown keeps all of its parts but the last::

    offsets     0        8        16                32                48 MiB
    yesterday   ├────────╮────────╮──────────┤
    today       ├────────╮────────╮─────────────────╮──────┤
                  same     same     new               new

Compressed files, archives and JSON arrays are not cut. Tables are cut between rows, but each part
depends on the whole file, whose index is at its end.

Scans are remembered (``metadata_cache.py``). A local file is not read again while its device,
inode, size, mtime and ctime stay the same. No program can set the ctime, but two changes within one
tick of the clock get the same one; so it proves nothing about a file that had only just changed.
Windows has no ctime, so there each run reads the files.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor

import msgspec
from msgspec.structs import replace

from map_reduce.client.inputs.files.growing_files import snapshot_file
from map_reduce.client.inputs.files.text_splits import split_file
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.client.inputs.stable import metadata_cache
from map_reduce.errors import InputError
from map_reduce.messages import FileStamp, FileText, Storage
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.identifiers import digest_of
from map_reduce.readers.csv.header import DOUBTFUL_PREAMBLE, DOUBTFUL_TITLE
from map_reduce.readers.detection.names import is_archive_name
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.line_counts import THREADS_MAX
from map_reduce.readers.split_reader import SplitStream, open_split, read_text_streams
from map_reduce.readers.storage.checksums import hash_range
from map_reduce.readers.storage.compressed_files import has_members
from map_reduce.readers.storage.local import OpenFile, open_file, unreadable_error
from map_reduce.readers.text.encoding import DETECTION_BYTES
from map_reduce.readers.text.line_endings import line_ends
from map_reduce.server.configs import processors
from map_reduce.system.files import changed_at_ns, file_identity
from map_reduce.util.user_warnings import no_warnings

FIRST_PART_BYTES = 8 << 20
"""The size of the first two parts; the others are twice as large. Each part costs a task in every
run, and the scheduler divides slow tasks anyway."""

SETTLED_NS = 500_000_000
"""A file's ctime is trusted if it is this much older than the scan."""

COARSE_SETTLED_NS = 3_000_000_000
"""The same for file systems whose clocks tick every one or two seconds."""

THREAD_BYTES_MIN = 128 << 10
"""A smaller file is hashed sooner than it is handed to a thread."""

_SCAN_VERSION = 7
"""Raise it when the same file would get another scan."""


class FileScan(msgspec.Struct, frozen=True, array_like=True):
    """A file as it was when it was cut.

    Attributes:
        size_bytes: how much of it is read.
        parts: its splits; none if it has no records.
        digests: of the bytes of each part; for a table, of the whole file. For a remote file, of
            its version; none if it has no reliable one.
        stamp: None for a remote file.
        changed_ns: its ctime, if any later change gets another one; else 0.
        is_archive: whether it has members. Of a remote file, only the name is looked at.
        title_lines: of a local CSV file in one part, the lines that are left out although they can
            be rows. Releases differ in these, and the format of the part does not have them.
        has_preamble: whether these lines look like a table. Release 0.4.0 read those as rows.
    """

    size_bytes: int
    parts: tuple[FileText, ...]
    digests: tuple[bytes, ...]
    stamp: FileStamp | None = None
    changed_ns: int = 0
    is_archive: bool = False
    title_lines: int = 0
    has_preamble: bool = False


_encode = msgspec.msgpack.encode


def scan_files(files: FileInput) -> list[FileScan | InputError]:
    """Return the scan of each file, or the reason why it cannot be read."""
    reading = digest_of(_encode((_SCAN_VERSION, FIRST_PART_BYTES, files.format)))
    versions = {path: digest for path, (digest, _) in files.versions.items()}
    keys = [digest_of(reading + _encode((path, versions.get(path)))) for path in files.paths]
    known = metadata_cache.recall(keys)
    scans: list[FileScan | InputError | Future[FileScan | InputError]] = []
    new: list[int] = []
    with contextlib.closing(_Scanner(files)) as scanner:
        for path, key in zip(files.paths, keys, strict=True):
            restored = _restore(known[key], path, files) if key in known else None
            if restored is None:
                new.append(len(scans))
            scans.append(restored or scanner.start(path))
        results = [scan.result() if isinstance(scan, Future) else scan for scan in scans]
    metadata_cache.remember(
        {
            keys[index]: _encode(_without_names(scan))
            for index in new
            if isinstance(scan := results[index], FileScan) and _is_worth_keeping(scan)
        }
    )
    return results


def _is_worth_keeping(scan: FileScan) -> bool:
    if scan.stamp is None:  # a remote file is read only to be cut
        return len(scan.digests) > 1
    return scan.changed_ns > 0


def _without_names(scan: FileScan) -> FileScan:
    """Leave out paths, which take room, and addresses, which can contain secrets."""
    parts = tuple(replace(part, path="", storage=Storage()) for part in scan.parts)
    return replace(scan, parts=parts, stamp=scan.stamp and replace(scan.stamp, path=""))


def _restore(data: bytes, path: str, files: FileInput) -> FileScan | None:
    """Return a remembered scan, unless its file may have changed since."""
    try:
        scan = msgpack_decoder(FileScan).decode(data)
        if (stored := files.stored.get(path)) is not None:  # its version is a part of the key
            parts = (replace(part, path=stored.path, storage=stored.storage) for part in scan.parts)
            return replace(scan, parts=tuple(parts))
        with open_file(path) as file:  # a network file system checks its own cache only then
            status = os.fstat(file.fileno())
    except (msgspec.DecodeError, InputError, OSError):
        return None  # a new scan reports what is wrong with the file
    stamp = _stamp_of(path, status)
    if (replace(stamp, path=""), changed_at_ns(status)) != (scan.stamp, scan.changed_ns):
        return None
    return replace(scan, parts=tuple(replace(part, path=path) for part in scan.parts), stamp=stamp)


def _stamp_of(path: str, status: os.stat_result) -> FileStamp:
    return FileStamp(path, *file_identity(status), status.st_size, status.st_mtime_ns)


def _is_settled(changed_ns: int, now_ns: int) -> bool:
    is_coarse = changed_ns % 1_000_000_000 == 0
    return 0 < changed_ns <= now_ns - (COARSE_SETTLED_NS if is_coarse else SETTLED_NS)


def _find_doubtful_title(whole: FileText) -> tuple[int, bool]:
    """Return ``title_lines`` and ``has_preamble`` for a :class:`FileScan`."""
    if not whole.format.rows.guesses_title:
        return 0, False
    with (
        no_warnings() as said,
        contextlib.suppress(InputError),  # its task reports that
        contextlib.closing(read_text_streams(whole, DETECTION_BYTES)) as texts,
    ):
        for text in texts:
            subjects = dict(said.as_tuple())
            if DOUBTFUL_TITLE in subjects or DOUBTFUL_PREAMBLE in subjects:
                return text.format.rows.title_lines, DOUBTFUL_PREAMBLE in subjects
    return 0, False


def _part_sizes(size_bytes: int) -> Iterator[int]:
    """Yield the distances between the offsets at which a file of this size is cut."""
    offset = 0
    while offset < size_bytes:
        step = FIRST_PART_BYTES if offset < 2 * FIRST_PART_BYTES else 2 * FIRST_PART_BYTES
        yield min(step, size_bytes - offset)
        offset += step


class _Scanner:
    """Scans the files of an input in threads, and the parts of large files in further ones."""

    def __init__(self, files: FileInput) -> None:
        self._files = files
        self._kind = get_record_kind(files.format)
        threads = min(processors(), THREADS_MAX)
        self._file_threads = ThreadPoolExecutor(threads, "scan-files")
        self._part_threads = ThreadPoolExecutor(threads, "hash-parts")
        self._closed = threading.Event()

    def close(self) -> None:
        """End the threads. After an error or Ctrl-C, they stop at their current piece."""
        self._closed.set()
        self._file_threads.shutdown(cancel_futures=True)
        self._part_threads.shutdown(cancel_futures=True)

    def start(self, path: str) -> FileScan | InputError | Future[FileScan | InputError]:
        """Scan a small or remote file at once, and others in the background."""
        # The scan reports a missing file, and needs no thread if none can be started.
        with contextlib.suppress(OSError, RuntimeError):
            if path not in self._files.stored and os.path.getsize(path) >= THREAD_BYTES_MIN:
                return self._file_threads.submit(self._scan, path)
        return self._scan(path)

    def _scan(self, path: str) -> FileScan | InputError:
        try:
            return self._scan_remote(path) if path in self._files.stored else self._scan_local(path)
        except InputError as error:
            return error
        except OSError as error:
            return unreadable_error(self._files.name_of(path), error)

    def _scan_remote(self, address: str) -> FileScan:
        whole = self._files.stored[address]
        parts = [whole] if whole.end or not self._kind.unit else []
        if whole.end > FIRST_PART_BYTES:
            with open_split(whole) as file:
                parts = split_file(whole, file, [*_part_sizes(whole.end)])
                file.check_unchanged(whole)  # the cuts are remembered for this version
        version = self._files.versions.get(address)
        digests = version[:1] * len(parts) if version else ()
        is_archive = self._kind.unpacks and is_archive_name(whole.path.partition("?")[0])
        return FileScan(whole.end, tuple(parts), digests, is_archive=is_archive)

    def _scan_local(self, path: str) -> FileScan:
        now_ns = time.time_ns()
        with open_file(path) as file:
            before = os.fstat(file.fileno())
            whole, stamp = snapshot_file(path, file, self._files.format)
            parts = [whole] if whole.end or not self._kind.unit else []
            if whole.end > FIRST_PART_BYTES:
                parts = split_file(whole, file, [*_part_sizes(whole.end)], numbered=False)
            if self._kind.is_table:
                digests = [self._hash(file, whole, count=False)[0]] * len(parts)
            else:
                parts, digests = self._hash_and_number(file, parts)
            is_archive = self._kind.unpacks and has_members(SplitStream(file, whole), path)
            title = _find_doubtful_title(whole) if len(parts) == 1 else (0, False)
            after = os.fstat(file.fileno())
        is_trusted = (
            _is_settled(changed_at_ns(before), now_ns)
            and changed_at_ns(before) == changed_at_ns(after)
            and stamp == _stamp_of(path, after)  # no unfinished line was left out
        )
        changed_ns = changed_at_ns(before) if is_trusted else 0
        found = stamp, changed_ns, is_archive, *title
        return FileScan(whole.end, tuple(parts), tuple(digests), *found)

    def _hash_and_number(
        self, file: OpenFile, parts: list[FileText]
    ) -> tuple[list[FileText], list[bytes]]:
        """Return the parts, all with the numbers of their first lines, and their digests."""
        count = not all(part.is_numbered for part in parts)

        def hash_part(part: FileText) -> tuple[bytes, int]:
            return self._hash(file, part, count=count)

        results: Iterator[tuple[bytes, int]] = map(hash_part, parts)
        if len(parts) > 1:
            with contextlib.suppress(RuntimeError):  # no thread can be started
                results = self._part_threads.map(hash_part, parts)
        numbered = []
        digests = []
        line = 0
        for part, (digest, lines) in zip(parts, results, strict=True):
            line = part.first_line if part.is_numbered else line
            numbered.append(replace(part, first_line=line, is_numbered=True))
            digests.append(digest)
            line += lines
        return numbered, digests

    def _hash(self, file: OpenFile, part: FileText, *, count: bool) -> tuple[bytes, int]:
        """Return the digest of a part and, with ``count``, the number of its line ends."""
        counts = []

        def inspect(data: bytes) -> None:
            if self._closed.is_set():
                raise CancelledError
            if count:
                counts.append(line_ends(part.format).count(data))

        return hash_range(file, part.start, part.end, inspect), sum(counts)
