"""Divides text files into splits at line ends, with exact line numbers.

A file can be split without decoding it if the bytes of its line endings never have another meaning
(``readers/text/lines.py``). Otherwise, or if the file is compressed, a node that opens the file
itself gets the entire file as one split, unless ``_split_by_scanning`` applies. For nodes that
cannot open the file, the text is decompressed, and re-encoded as UTF-8 if it could not be split.
Many small files can share a split if the nodes open them directly.

Dividing a file into several splits requires counting its lines, unless it is plain text whose line
numbers are not needed. Counting takes 0.1 to 0.25 seconds per gigabyte and processor, and is done
on the nodes for large inputs (``remote_line_counts.py``). A file with only one split is not
counted.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from map_reduce.client.inputs.files.growing_files import snapshot_file, snapshot_whole_file
from map_reduce.client.inputs.files.small_files import group_small_files
from map_reduce.client.inputs.items.chunking import tapered_weights
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.errors import InputError, blames_no_file
from map_reduce.messages import FileStamp, FileText, FileTexts, LineCount, TextFormat, UnreadFile
from map_reduce.readers.kinds import WholeText, detect_format, get_record_kind
from map_reduce.readers.split_reader import (
    Text,
    open_split,
    read_downloaded_streams,
    read_pipe_streams,
    read_text_streams,
)
from map_reduce.readers.storage.compressed_files import detect_compression
from map_reduce.readers.storage.decompressors import has_long_window
from map_reduce.readers.storage.local import OpenFile, open_file, unreadable_error
from map_reduce.readers.text.encoding import DETECTION_BYTES
from map_reduce.readers.text.line_endings import line_ends
from map_reduce.readers.text.lines import Lines, Undecodable
from map_reduce.scheduling.jobs.partitioning import split_bytes_for, splits_max_for
from map_reduce.util.user_warnings import Warnings, logged_warnings, warn

if TYPE_CHECKING:
    from concurrent.futures import Future

    from map_reduce.readers.storage.range_reader import RemoteFile


SPLITS_PER_SLOT = 4
"""Target number of splits per slot, subject to ``SPLIT_BYTES_MIN`` and ``SPLIT_BYTES_MAX``."""


SPLIT_BYTES_MIN = 1 << 20


SPLIT_BYTES_MAX = 64 << 20
"""Maximum split size, unless the job would then have too many splits (``split_bytes_for``)."""


REMOTE_SPLIT_BYTES_MIN = 8 << 20
"""Minimum split size for a remote file.

Counting a remote file's lines means downloading it twice, so only large files are split, and only
if the input has few files.
"""


SCANNED_PARTS_MAX = 8
"""Maximum number of splits for a compressed file or a JSON array.

The process that reads the last split has to scan the entire file. Cache keys depend on these
boundaries. Idle slots subdivide long splits while the job runs.
"""


FAST_COMPRESSIONS = ("gzip", "zstd", "lz4")


COMPRESSION_PROBE_BYTES = 4 << 20


BLOCK_BYTES_MIN = 4 << 20


BLOCK_BYTES_MAX = 16 << 20


WHOLE_BYTES_MAX = 1 << 20
"""Maximum size of a file to sample, for inputs in which each file is a single record."""


INSPECTION_THREADS = 8
"""Maximum number of remote files to inspect concurrently."""


DividedFile = tuple[int, int, list[FileText]]
"""A file's index in the input, its size, and its parts."""


LineCounter = Callable[[Sequence[FileText]], Mapping[FileText, LineCount]]
"""A function that counts the lines of file parts in other processes. It can omit some parts."""


def skip_remote_line_counting(parts: Sequence[FileText]) -> dict[FileText, LineCount]:
    """Return no line counts, so that this process counts all lines itself."""
    return {}


class FilePlan(msgspec.Struct, frozen=True):
    """The ordered splits of a file input, for nodes that open the files directly.

    ``stamps`` has one entry per file, so that nodes can verify that they see the same file. An
    empty file has a stamp but no split. ``unread`` lists the unreadable files, if the input may
    skip them.
    """

    splits: tuple[FileText | FileTexts, ...]
    stamps: tuple[FileStamp, ...]
    total_bytes: int
    unread: tuple[UnreadFile, ...] = ()

    def texts(self) -> Iterator[FileText]:
        """Yield each file or file part in the plan, expanding splits that contain several files."""
        for split in self.splits:
            if isinstance(split, FileTexts):
                yield from split.texts()
            else:
                yield split


class TextBlock(msgspec.Struct, frozen=True):
    """A block of whole lines from a file.

    ``data`` is the uncompressed text that starts at offset ``start`` of the uncompressed (or
    re-encoded) file. ``first_line`` is the zero-based number of its first line. The other fields
    are the same as in ``BlockText``.
    """

    data: bytes
    path: str
    start: int
    first_line: int
    format: TextFormat
    packed: bool = False
    bytes_in: int = 0
    """Number of bytes read from the file or file part, up to the end of this block."""

    def records(self, bytes_max: int, *, typed: bool = False) -> list[tuple[Any, Any, str, int]]:
        """Return (key, record, path, number) for the records in the first ``bytes_max`` bytes.

        Undecodable records are omitted. CSV cells remain strings unless ``typed`` is true.
        """
        cells = self.format.rows.cells if typed else None
        rows = msgspec.structs.replace(self.format.rows, cells=cells, unread=())
        if rows.kind == "csv" and not typed:
            rows = msgspec.structs.replace(rows, partitions=None, found_partitions=())
        format = msgspec.structs.replace(self.format, rows=rows)
        lines = Lines(self.path, format, self.start, keep_bad=True, is_sample=True)
        kind = get_record_kind(self.format)
        data = self.data[:bytes_max] if kind.is_text and kind.unit else self.data
        if len(data) < len(self.data):
            data = next(kind.whole(lines, [(data, 0), (self.data[bytes_max:], 0)]))[0]
        return [
            (number if kind.unit else self.path, record, self.path, number)
            for numbers, records, _ in kind.read(lines, [(data, 0)], self.first_line)
            for number, record in zip(numbers, records, strict=True)
            if type(record) is not Undecodable
        ]


def plan_file_splits(files: FileInput, slots: int, *, numbered: bool = True) -> FilePlan:
    """Divide the files into splits, counting their lines in this process. See
    :class:`FileSplitPlanner`."""
    return FileSplitPlanner(files, slots).plan(numbered=numbered)


class FileSplitPlanner:
    """Divides files at line ends into a few parts per slot, reading only little of each file.

    Args:
        job_bytes: the total size of the job's files, if the job has other inputs too.
        bytes_max: a further limit on the target split size, or 0.
        has_local_readers: whether all workers run on this machine. Whole files then need no stamps.

    Raises (also :meth:`plan`):
        InputMissingError, InputUnreadableError: a file cannot be opened or read.
        InputChangedError: a file was truncated while it was being read.
        InputEncodingError: a file that has to be split clearly has a different encoding.
    """

    def __init__(
        self,
        files: FileInput,
        slots: int,
        job_bytes: int = 0,
        bytes_max: int = 0,
        *,
        has_local_readers: bool = False,
    ) -> None:
        self._files = files
        self._needs_stamps = not (
            has_local_readers and isinstance(get_record_kind(files.format), WholeText)
        )
        self._slots = slots
        self._size_bytes = max(1, files.size_bytes)
        job_bytes = max(job_bytes, files.size_bytes)
        self._even_bytes = max(
            self._size_bytes // (slots * SPLITS_PER_SLOT), job_bytes // splits_max_for(slots)
        )
        self._bytes_max = max(
            min(bytes_max, SPLIT_BYTES_MAX) or SPLIT_BYTES_MAX, split_bytes_for(job_bytes)
        )
        self._local_bytes = _clamp(self._even_bytes, SPLIT_BYTES_MIN, self._bytes_max)
        self._divided_files: list[DividedFile] = []
        self._unread: dict[int, UnreadFile] = {}
        self._stamps: dict[str, FileStamp] = {}
        with self._inspect_large_remote_files() as futures:
            for number in range(len(files.paths)):
                try:
                    if number in futures:
                        divided, warnings = futures[number].result()
                        for subject, text in warnings:
                            warn(text, subject=subject)
                    else:
                        divided = self._inspect(number)
                    self._divided_files.append(divided)
                except InputError as error:
                    self._skip_or_raise(number, error)
        self.stamps = tuple(self._stamps.values())

    def parts(self) -> Iterator[FileText]:
        """Yield the parts of all files. Their lines have not been counted yet."""
        return (part for *_, parts in self._divided_files for part in parts)

    def plan(
        self, *, numbered: bool = True, count: LineCounter = skip_remote_line_counting
    ) -> FilePlan:
        """Count lines where necessary, group small files, and return the final splits.

        Args:
            numbered: whether line numbers are needed for plain text.
        """
        uncounted = (parts for *_, parts in self._divided_files if _needs_count(parts, numbered))
        known = count([part for parts in uncounted for part in parts[:-1]])
        splits: list[FileText] = []
        total_bytes = 0
        for number, size_bytes, parts in self._divided_files:
            try:
                splits += (
                    _align_to_records(parts, known) if _needs_count(parts, numbered) else parts
                )
                total_bytes += size_bytes
            except InputError as error:
                self._skip_or_raise(number, error)
        multiple = 1 if get_record_kind(self._files.format).unit else self._files.multiple
        combined = _combine_small_files(splits, self._local_bytes, self._slots, multiple)
        unread = (*self._files.unread, *(file for _, file in sorted(self._unread.items())))
        return FilePlan(combined, self.stamps, total_bytes, unread)

    def plan_as_blocks(self) -> FilePlan | None:
        """Return splits that match the blocks of :func:`read_file_blocks` record for record.

        This reads all files completely. Returns None unless every file is local text that needs no
        decompression or conversion.
        """
        firsts = {parts[0].path: parts[0] for *_, parts in self._divided_files if parts}
        if self._files.stored or not all(map(_is_verbatim, firsts.values())):
            return None
        splits = []
        for block in read_file_blocks(self._files, self._slots):
            if isinstance(block, UnreadFile):
                return None
            first = firsts.get(block.path)
            end = block.start + len(block.data)
            # Do not use these splits if a file has grown since it was inspected.
            if first is None or end > first.file_size:
                return None
            splits.append(
                msgspec.structs.replace(
                    first,
                    start=block.start,
                    end=end,
                    first_line=block.first_line,
                    format=block.format,
                )
            )
        return FilePlan(tuple(splits), self.stamps, sum(one.end - one.start for one in splits))

    @contextlib.contextmanager
    def _inspect_large_remote_files(
        self,
    ) -> Iterator[dict[int, Future[tuple[DividedFile, Warnings]]]]:
        """Inspect large remote files in threads, and yield their futures by file index.

        Each boundary costs a request, so latency dominates. The caller reports errors and warnings
        in file order.
        """
        if len(self._files.stored) < 2:
            yield {}
            return
        # Imported lazily, because few jobs read remote files.
        from concurrent.futures import ThreadPoolExecutor

        futures = {}
        threads = ThreadPoolExecutor(INSPECTION_THREADS, "map-reduce-inspect")
        try:
            # If no thread can start, as during interpreter shutdown, the caller inspects the rest.
            with contextlib.suppress(RuntimeError):
                for number, path in enumerate(self._files.paths):
                    stored = self._files.stored.get(path)
                    if stored and stored.end > REMOTE_SPLIT_BYTES_MIN:
                        futures[number] = threads.submit(self._inspect_in_thread, number)
            yield futures
        finally:
            threads.shutdown(wait=False, cancel_futures=True)

    def _inspect_in_thread(self, number: int) -> tuple[DividedFile, Warnings]:
        with logged_warnings(raises=False) as log:
            return self._inspect(number), log.as_tuple()

    def _inspect(self, number: int) -> DividedFile:
        """Divide the file at this index. If the file is local, also record its stamp."""
        path = self._files.paths[number]
        is_plain = not (self._needs_stamps or path in self._files.stored)
        if is_plain and (split := snapshot_whole_file(path, self._files.format)):
            return number, split.end, [split]
        with open_input(path, self._files) as (file, whole, stamp):
            if stamp is not None:
                self._stamps[path] = msgspec.structs.replace(stamp, fingerprint=whole.fingerprint)
            parts = self._divide_input(whole, file, number, is_local=stamp is not None)
            return number, whole.end, parts

    def _divide_input(
        self, whole: FileText, file: OpenFile | RemoteFile, number: int, *, is_local: bool
    ) -> list[FileText]:
        kind: Any = get_record_kind(self._files.format)
        remote_bytes = max(self._even_bytes, REMOTE_SPLIT_BYTES_MIN)
        part_count = round(whole.end / (self._local_bytes if is_local else remote_bytes))
        if part_count <= 1 or not (kind.is_splittable or kind.is_scanned):
            return [whole] if whole.end or not kind.unit else []
        part_count = max(part_count, round(whole.end / self._bytes_max))
        processes = round(self._slots * whole.end / self._size_bytes)
        if not is_local:
            processes = min(processes, whole.end // REMOTE_SPLIT_BYTES_MIN)
            if kind.is_table and self._files.begins_small:
                # Extra parts are costly, because each one downloads the footer and reads its row
                # groups from their start.
                if self._files.skip_unreadable:
                    # Corrupt data causes the rest of a part to be skipped, so boundaries must not
                    # move.
                    starts = kind.parts(file, whole, part_count, merges=True)
                else:
                    part_count = max(1, processes, round(whole.end / self._bytes_max))
                    starts = kind.parts(file, whole, part_count, whole_groups=True)
                return _splits_from_starts(whole, starts, whole.format)
        is_last = is_local and number == len(self._files.paths) - 1
        shares = tapered_weights(part_count, self._slots) if is_last else [1] * part_count
        return _divide_file(whole, file, shares, processes)

    def _skip_or_raise(self, number: int, error: InputError) -> None:
        """Mark the file at this index as skipped, or raise its error if that is not allowed."""
        files = self._files
        if not files.skip_unreadable or blames_no_file(error):
            raise error
        self._unread[number] = files.make_unread_file(files.paths[number], error)


@contextlib.contextmanager
def open_input(
    path: str, files: FileInput
) -> Iterator[tuple[OpenFile | RemoteFile, FileText, FileStamp | None]]:
    """Open a file and yield it, a split that covers all of it, and its stamp (None if remote)."""
    if (stored := files.stored.get(path)) is not None:
        with open_split(stored) as file:
            yield file, stored, None
    else:
        with open_file(path) as file:
            yield file, *snapshot_file(path, file, files.format)


def split_file(
    whole: FileText, file: OpenFile | RemoteFile, shares: Sequence[int], *, numbered: bool = True
) -> list[FileText]:
    """Divide a file into splits with roughly the relative sizes in ``shares``, if possible.

    A binary table is always divided evenly.
    """
    parts = _divide_file(whole, file, shares)
    return _align_to_records(parts, {}) if _needs_count(parts, numbered) else parts


def _divide_file(
    whole: FileText, file: OpenFile | RemoteFile, shares: Sequence[int], processes: int = 1
) -> list[FileText]:
    """Like :func:`split_file`, but split text at any line end, and do not count lines.

    ``processes`` is the number of parts for a compressed file or a JSON array.
    """
    # Imported lazily, because only large files need it.
    from map_reduce.client.inputs.files.line_boundaries import find_line_boundaries

    path = whole.path
    size = whole.end
    kind: Any = get_record_kind(whole.format)
    if not (kind.is_splittable or kind.is_scanned):
        return [whole]
    if kind.is_table:
        part_count = round(sum(shares) / shares[0])
        return _splits_from_starts(whole, kind.parts(file, whole, part_count), whole.format)
    try:
        first = file.read_at(0, DETECTION_BYTES)
        compression = detect_compression(first, path)
        if compression and compression not in FAST_COMPRESSIONS:
            return [whole]
        # Every part's reader would need memory for the entire zstd window.
        if compression == "zstd" and has_long_window(first):
            return [whole]
        if compression or kind.is_scanned:
            return _split_by_scanning(whole, file, compression, processes)
        format, start, line = detect_format(first, whole.format, path)
        if get_record_kind(format).is_scanned:
            return _split_by_scanning(whole, file, compression, processes)
        ends = line_ends(format)
        if ends.is_stateful:
            return [whole]
        offsets = find_line_boundaries(file, path, size, shares, ends, start)
    except OSError as error:
        raise unreadable_error(path, error) from error
    head, *later = _splits_from_starts(
        whole, [(start, line), *((offset, 0) for offset in offsets[1:])], format
    )
    return [head, *(msgspec.structs.replace(part, is_numbered=False) for part in later)]


def _is_verbatim(part: FileText) -> bool:
    """Return whether this part's file is read without any decompression or conversion."""
    try:
        with open_file(part.path) as file:
            first = file.read_at(0, DETECTION_BYTES)
        if not get_record_kind(part.format).is_text or detect_compression(first, part.path):
            return False
        format = part.format if part.start else detect_format(first, part.format, part.path)[0]
    except (InputError, OSError):
        # Fall back to uploading, which reports the error or skips the file.
        return False
    return get_record_kind(format).is_splittable and not line_ends(format).is_stateful


def _needs_count(parts: Sequence[FileText], numbered: bool) -> bool:
    """Return whether the lines of a file's parts have to be counted.

    Structured records always need line numbers, because an error in a row is reported with its
    number.
    """
    is_cut = bool(parts) and not parts[-1].is_numbered
    return is_cut and (numbered or bool(parts[0].format.rows.kind))


def _align_to_records(
    parts: Sequence[FileText], known: Mapping[FileText, LineCount]
) -> list[FileText]:
    """Return a file's parts with line numbers, and with boundaries moved to record starts."""
    from map_reduce.client.inputs.files.line_boundaries import record_starts

    whole = msgspec.structs.replace(parts[0], end=parts[-1].end)
    try:
        return _splits_from_starts(whole, record_starts(parts, known), whole.format)
    except OSError as error:
        raise unreadable_error(whole.path, error) from error


def _splits_from_starts(
    whole: FileText, starts: list[tuple[int, int]], format: TextFormat
) -> list[FileText]:
    next_starts = [*(start for start, _ in starts[1:]), *([whole.end] if starts else ())]
    return [
        msgspec.structs.replace(whole, start=start, end=end, first_line=number, format=format)
        for (start, number), end in zip(starts, next_starts, strict=True)
    ]


def _split_by_scanning(
    whole: FileText, file: OpenFile | RemoteFile, compression: str, processes: int
) -> list[FileText]:
    """Divide the text of a compressed file or a JSON array into parts of about equal length.

    Each process also has to decompress or scan everything before its part, which is fast compared
    to mapping.
    """
    parts = min(processes, SCANNED_PARTS_MAX, whole.end // SPLIT_BYTES_MIN)
    if parts < 2:
        return [whole]
    try:
        texts = read_text_streams(whole, COMPRESSION_PROBE_BYTES)
        text = next(texts, None)
        # A different path means that the file is an archive.
        if text is None or text.path != whole.path:
            return [whole]
        ends = line_ends(text.format)
        if ends.is_stateful or len(ends.mark) > 1 or not get_record_kind(text.format).follows_lines:
            return [whole]
        data, read = next(iter(text.pieces), (b"", 0))
    except InputError:
        # The reader will map the text before the corrupt data, and then report the error.
        return [whole]
    text_bytes = len(data) * whole.end // read if data else 0
    declared_bytes = 0
    if compression == "gzip":
        declared_bytes = int.from_bytes(file.read_at(whole.end - 4, 4), "little")
    # The size in a gzip trailer is only correct for a single stream below 4 GiB, so use it only if
    # it is close to the estimate.
    if text_bytes // 2 < declared_bytes < text_bytes * 2:
        text_bytes = declared_bytes
    if text_bytes < parts:
        return [whole]
    text_offsets = [text_bytes * part // parts for part in range(parts)]
    file_offsets = [whole.end * part // parts for part in range(parts + 1)]
    return [
        msgspec.structs.replace(
            whole, start=start, end=end, text_start=text_start, text_end=text_end
        )
        for start, end, text_start, text_end in zip(
            file_offsets, file_offsets[1:], text_offsets, [*text_offsets[1:], 0], strict=False
        )
    ]


def _combine_small_files(
    texts: list[FileText], split_bytes: int, slots: int, multiple: int
) -> tuple[FileText | FileTexts, ...]:
    """Return the splits, with consecutive small files grouped (see ``small_files.py``)."""
    sizes = [text.end - text.start for text in texts]
    run_ends: list[int] = []
    for (whole, _), run in itertools.groupby(
        texts, lambda text: (text.end - text.start == text.file_size, text.storage)
    ):
        length = len(list(run))
        first = len(run_ends)
        run_ends += [first + length] * length if whole else range(first + 1, first + length + 1)
    as_one_file = round(sum(min(size, split_bytes) for size in sizes) / split_bytes)
    batches = max(slots, -(-len(texts) // multiple)) if multiple > 1 else len(texts)
    groups = group_small_files(
        sizes,
        run_ends,
        # This is the size above which a single file is split.
        bytes_max=split_bytes * 3 // 2,
        splits_min=max(as_one_file, min(batches, slots * SPLITS_PER_SLOT)),
        multiple=multiple,
    )
    return tuple(
        FileTexts.of([texts[index] for index in group]) if len(group) > 1 else texts[group.start]
        for group in groups
    )


def read_file_blocks(
    files: FileInput, slots: int, block_bytes: int = 0
) -> Iterator[TextBlock | UnreadFile]:
    """Lazily yield the uncompressed text of the files, in order, as blocks of whole lines.

    Unless ``block_bytes`` is given, the block size depends on the number of slots.

    Raises:
        InputMissingError, InputUnreadableError: a file cannot be opened, read or decompressed.
        InputEncodingError: a file that has to be re-encoded is invalid in its encoding. The message
            gives the offset in the uncompressed file.
    """
    block_bytes = block_bytes or _clamp(
        files.size_bytes // (slots * SPLITS_PER_SLOT), BLOCK_BYTES_MIN, BLOCK_BYTES_MAX
    )
    yield from files.unread
    for path in files.paths:
        try:
            if path in files.pipes:
                stored = files.stored.get(path)
                texts = (
                    read_pipe_streams(path, files.format, block_bytes)
                    if stored is None
                    else read_downloaded_streams(stored, block_bytes)
                )
            else:
                with open_input(path, files) as (_, whole, _):
                    pass
                texts = read_text_streams(whole, block_bytes)
            for text in texts:
                try:
                    yield from to_blocks((text,))
                except InputError as error:
                    is_whole = text.path == files.name_of(path)
                    if not files.skip_unreadable or is_whole or blames_no_file(error):
                        raise
                    # Skip only this archive member, and continue with the others.
                    is_one_record = not get_record_kind(files.format).unit
                    yield UnreadFile(text.path, str(error), is_one_record=is_one_record)
        except InputError as error:
            if not files.skip_unreadable or blames_no_file(error):
                raise
            yield UnreadFile(files.name_of(path), str(error))


def read_split_blocks(split: FileText, block_bytes: int) -> Generator[TextBlock, None, None]:
    """Yield a file or a part of it in blocks of whole lines, each about ``block_bytes`` long."""
    return to_blocks(read_text_streams(split, block_bytes))


def to_blocks(texts: Iterable[Text]) -> Generator[TextBlock, None, None]:
    """Convert text streams to blocks of whole records."""
    for path, format, start, number, pieces, packed in texts:
        lines = Lines(path, format, start, packed=packed)
        kind = get_record_kind(format)
        is_stateful = lines.ends.is_stateful and kind.is_text
        if is_stateful:
            # The "surrogatepass" handler preserves lone surrogates.
            utf_8 = {"encoding": "utf-8", "errors": "surrogatepass"}
            format = msgspec.structs.replace(format, **utf_8, compression="", line_end="\n")
        for data, bytes_in in kind.whole(lines, pieces):
            if is_stateful:
                ended = data.endswith(lines.ends.mark)
                text = "\r\n".join([*lines.decoded(data), *([""] if ended else [])])
                data = text.encode("utf-8", "surrogatepass")
            yield TextBlock(data, path, start, number, format, packed, bytes_in)
            start += len(data)
            number += kind.count(lines, data)


def sample_blocks(
    files: FileInput, places: int, bytes_max: int, count: LineCounter = skip_remote_line_counting
) -> Iterator[TextBlock]:
    """Yield sample blocks of a few lines each, from about ``places`` positions in the files.

    An input with many files can yield more blocks. Lines are counted only if a record can span
    several lines. Otherwise line numbers are estimates.
    """
    total = files.size_bytes
    is_line = get_record_kind(files.format).unit
    for path in files.paths[:: -(-len(files.paths) // places) or 1]:
        with open_input(path, files) as (file, whole, _):
            part_count = max(1, round(places * whole.end / max(1, total)))
            if is_line:
                parts = _divide_file(whole, file, [1] * part_count) if whole.end else []
            else:
                parts = [whole] if whole.end <= WHOLE_BYTES_MAX else []
        if (
            _needs_count(parts, numbered=False)
            and not get_record_kind(parts[0].format).follows_lines
        ):
            parts = _align_to_records(parts, count(parts[:-1]))
        for part in parts:
            if block := next(read_split_blocks(part, bytes_max), None):
                if not part.is_numbered:
                    lines = line_ends(block.format).count(block.data)
                    first_line = part.start * lines // max(1, len(block.data))
                    block = msgspec.structs.replace(block, first_line=first_line)
                yield block


def _clamp(value: int, low: int, high: int) -> int:
    return max(low, min(value, high))
