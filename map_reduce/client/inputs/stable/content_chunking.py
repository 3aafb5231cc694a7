"""Splits files at boundaries that depend only on the preceding bytes, and hashes the parts.

A boundary is placed after the first record that reaches each of a fixed series of offsets. So when
a log file grows, all of its parts except the last stay the same::

    offsets     0        8        16                32                48 MiB
    yesterday   ├────────╮────────╮──────────┤
    today       ├────────╮────────╮─────────────────╮──────┤
                  same     same     new               new

Compressed files, archives and JSON arrays are not split. Binary tables are split between rows, but
each part's digest depends on the entire file, because the table's index is at its end.

Scan results are cached (``metadata_cache.py``). A local file is not read again as long as its
device, inode, size, mtime and ctime are unchanged. Programs cannot set the ctime, but two changes
within one clock tick get the same ctime, so it is not trusted for a file that has only just
changed. Windows has no ctime, so every run there reads the files.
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
from map_reduce.readers.detection.names import is_archive_name
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.line_counts import THREADS_MAX
from map_reduce.readers.split_reader import SplitStream, open_split
from map_reduce.readers.storage.checksums import hash_range
from map_reduce.readers.storage.compressed_files import has_members
from map_reduce.readers.storage.local import OpenFile, open_file, unreadable_error
from map_reduce.readers.text.line_endings import line_ends
from map_reduce.server.configs import processors
from map_reduce.system.files import changed_at_ns, file_identity

FIRST_PART_BYTES = 8 << 20
"""Size of a file's first two parts. All later parts are twice as large.

Each part costs a task in every run, and the scheduler divides slow tasks anyway.
"""

SETTLED_NS = 500_000_000
"""Minimum age of a file's ctime, at the time of the scan, for the ctime to be trusted."""

COARSE_SETTLED_NS = 3_000_000_000
"""Minimum age of a trusted ctime on file systems with a resolution of one or two seconds."""

THREAD_BYTES_MIN = 128 << 10
"""Minimum size of a file that is hashed in a thread. For smaller files, the handoff costs more."""

_SCAN_VERSION = 8
"""Version of the scan results. Increment it whenever the same file would be scanned differently."""


class FileScan(msgspec.Struct, frozen=True, array_like=True):
    """The result of splitting and hashing one file.

    Attributes:
        size_bytes: the number of bytes that jobs read from the file.
        parts: the file's splits. Empty if it has no records.
        digests: the digest of each part's bytes, or of the entire file for a binary table. For a
            remote file, these are digests of its version, or empty if it has no reliable version.
        stamp: the file's stamp, or None for a remote file.
        changed_ns: the file's ctime if any later change is certain to update it, otherwise 0.
        is_archive: whether the file has members. For a remote file, only the name is checked.
    """

    size_bytes: int
    parts: tuple[FileText, ...]
    digests: tuple[bytes, ...]
    stamp: FileStamp | None = None
    changed_ns: int = 0
    is_archive: bool = False


_encode = msgspec.msgpack.encode


def scan_files(files: FileInput) -> list[FileScan | InputError]:
    """Return a scan of each file, or the error that prevented reading it."""
    reading = digest_of(_encode((_SCAN_VERSION, FIRST_PART_BYTES, files.format)))
    keys = [digest_of(reading + _encode((path, files.versions.get(path)))) for path in files.paths]
    known = metadata_cache.load_metadata(keys)
    scans: list[FileScan | InputError | Future[FileScan | InputError]] = []
    new: list[int] = []
    with contextlib.closing(_Scanner(files)) as scanner:
        for path, key in zip(files.paths, keys, strict=True):
            restored = _restore(known[key], path, files) if key in known else None
            if restored is None:
                new.append(len(scans))
            scans.append(restored or scanner.start(path))
        results = [scan.result() if isinstance(scan, Future) else scan for scan in scans]
    metadata_cache.store_metadata(
        {
            keys[index]: _encode(_without_names(scan))
            for index in new
            if isinstance(scan := results[index], FileScan) and _is_worth_caching(scan)
        }
    )
    return results


def _is_worth_caching(scan: FileScan) -> bool:
    # A remote file is read only to find its boundaries, so a scan with one part saves nothing.
    if scan.stamp is None:
        return len(scan.digests) > 1
    return scan.changed_ns > 0


def _without_names(scan: FileScan) -> FileScan:
    """Return a scan without its paths, which take up space, and URLs, which can contain secrets."""
    parts = tuple(replace(part, path="", storage=Storage()) for part in scan.parts)
    return replace(scan, parts=parts, stamp=scan.stamp and replace(scan.stamp, path=""))


def _restore(data: bytes, path: str, files: FileInput) -> FileScan | None:
    """Decode a cached scan. Return None if the file may have changed since it was scanned."""
    try:
        scan = msgpack_decoder(FileScan).decode(data)
        # A remote file needs no check, because its version is part of the lookup key.
        if (stored := files.stored.get(path)) is not None:
            parts = (replace(part, path=stored.path, storage=stored.storage) for part in scan.parts)
            return replace(scan, parts=tuple(parts))
        # Open the file, because only then does a network file system revalidate its own cache.
        with open_file(path) as file:
            status = os.fstat(file.fileno())
    except (msgspec.DecodeError, InputError, OSError):
        # A new scan will report any problem with the file.
        return None
    stamp = _make_file_stamp(path, status)
    if (replace(stamp, path=""), changed_at_ns(status)) != (scan.stamp, scan.changed_ns):
        return None
    return replace(scan, parts=tuple(replace(part, path=path) for part in scan.parts), stamp=stamp)


def _make_file_stamp(path: str, status: os.stat_result) -> FileStamp:
    return FileStamp(path, *file_identity(status), status.st_size, status.st_mtime_ns)


def _is_old_enough_to_cache(changed_ns: int, now_ns: int) -> bool:
    is_coarse = changed_ns % 1_000_000_000 == 0
    return 0 < changed_ns <= now_ns - (COARSE_SETTLED_NS if is_coarse else SETTLED_NS)


def _part_sizes(size_bytes: int) -> Iterator[int]:
    """Yield the distances between the target offsets at which a file of this size is split."""
    offset = 0
    while offset < size_bytes:
        step = FIRST_PART_BYTES if offset < 2 * FIRST_PART_BYTES else 2 * FIRST_PART_BYTES
        yield min(step, size_bytes - offset)
        offset += step


class _Scanner:
    """Scans an input's files in a thread pool, and hashes large files' parts in a second pool."""

    def __init__(self, files: FileInput) -> None:
        self._files = files
        self._kind = get_record_kind(files.format)
        threads = min(processors(), THREADS_MAX)
        self._file_threads = ThreadPoolExecutor(threads, "scan-files")
        self._part_threads = ThreadPoolExecutor(threads, "hash-parts")
        self._closed = threading.Event()

    def close(self) -> None:
        """Shut down the thread pools. After an error or Ctrl-C, hashing stops promptly."""
        self._closed.set()
        self._file_threads.shutdown(cancel_futures=True)
        self._part_threads.shutdown(cancel_futures=True)

    def start(self, path: str) -> FileScan | InputError | Future[FileScan | InputError]:
        """Scan a small or remote file immediately, or submit any other file to the thread pool."""
        # Fall back to scanning in this thread if no thread can be started, or if the file is
        # missing, which the scan reports.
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
                # The boundaries are cached for this version of the file, so it must not have
                # changed.
                file.check_unchanged(whole)
        version = self._files.versions.get(address)
        digests = (version,) * len(parts) if version else ()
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
            after = os.fstat(file.fileno())
        is_trusted = (
            _is_old_enough_to_cache(changed_at_ns(before), now_ns)
            and changed_at_ns(before) == changed_at_ns(after)
            # The stamps differ if an incomplete last line was omitted.
            and stamp == _make_file_stamp(path, after)
        )
        changed_ns = changed_at_ns(before) if is_trusted else 0
        return FileScan(whole.end, tuple(parts), tuple(digests), stamp, changed_ns, is_archive)

    def _hash_and_number(
        self, file: OpenFile, parts: list[FileText]
    ) -> tuple[list[FileText], list[bytes]]:
        """Return the parts with their first line numbers filled in, and the parts' digests."""
        count = not all(part.is_numbered for part in parts)

        def hash_part(part: FileText) -> tuple[bytes, int]:
            return self._hash(file, part, count=count)

        results: Iterator[tuple[bytes, int]] = map(hash_part, parts)
        if len(parts) > 1:
            # Hash the parts in this thread if no other thread can be started.
            with contextlib.suppress(RuntimeError):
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
        """Return a part's digest, and its number of line endings (0 unless ``count`` is set)."""
        counts = []

        def inspect(data: bytes) -> None:
            if self._closed.is_set():
                raise CancelledError
            if count:
                counts.append(line_ends(part.format).count(data))

        return hash_range(file, part.start, part.end, inspect), sum(counts)
