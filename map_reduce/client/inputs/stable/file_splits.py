"""Divides files into splits that a later run can reproduce, and describes their contents.

Each file or file part (``content_chunking.py``) is one split, unless there are very many tiny
files. Tiny files after the first few hundred are grouped. A file's own digest determines whether it
ends its group, so adding, removing or changing a file affects only the splits of its neighbours.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from map_reduce.client.inputs.files.text_splits import FilePlan, TextBlock
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.client.inputs.stable.content_chunking import FileScan, scan_files
from map_reduce.client.inputs.stable.contents import (
    SplitContent,
    digest_values,
    get_format_key_fields,
    location_digest,
)
from map_reduce.errors import InputError, blames_no_file
from map_reduce.messages import FileStamp, FileText, FileTexts, TextFormat
from map_reduce.messages.cache import ContentStamp
from map_reduce.messages.splits import without_columns
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.record_kind import TAIL_BYTES
from map_reduce.readers.storage.checksums import hash_bytes
from map_reduce.readers.tables.partition_columns import (
    find_raw_partition_values,
)

TINY_BYTES_MAX = 64 << 10

SINGLE_FILES_MAX = 512
"""Number of tiny files that each get their own split before grouping starts.

This does not depend on how many files follow, because even a tiny file can take an hour to map.
"""

GROUP_FILES_MEAN = 32

GROUP_FILES_MAX = 256

BLOCK_BYTES = 4 << 20
"""Size of the text blocks that are uploaded for nodes that cannot open the files."""

UNPACKING_VERSION = 3
"""Version of the archive and workbook readers. Increment it if their records or warnings change."""


class _FilePart(NamedTuple):
    """A file or file part, with the digests that identify it in the cache.

    ``digest`` is as in ``SplitContent``, or empty if the part has none. ``pathless`` is
    as in ``SplitContent``.
    """

    text: FileText
    digest: bytes
    stamp: ContentStamp | None
    pathless: bytes = b""


def plan_stable_splits(files: FileInput) -> tuple[FilePlan, tuple[SplitContent | None, ...]]:
    """Divide the files into reproducible splits, and return the plan and the splits' contents.

    Raises the same errors as :func:`~map_reduce.client.inputs.files.text_splits.plan_file_splits`.
    """
    parts: list[_FilePart] = []
    stamps: dict[str, FileStamp] = {}
    unread = list(files.unread)
    total_bytes = 0
    # Unread columns affect neither the boundaries nor the contents, so scan without them.
    columns = files.format.rows.unread
    scans = scan_files(files.with_rows(unread=()) if columns else files)
    for path, scan in zip(files.paths, scans, strict=True):
        if isinstance(scan, InputError):
            if not files.skip_unreadable or blames_no_file(scan):
                raise scan
            unread.append(files.make_unread_file(path, scan))
            continue
        parts += _describe_parts(scan)
        total_bytes += scan.size_bytes
        if scan.stamp is not None:
            stamps[path] = scan.stamp
    groups = list(_group_tiny_files(parts))
    splits = tuple(
        FileTexts.of([part.text for part in group]) if len(group) > 1 else group[0].text
        for group in groups
    )
    splits = tuple(without_columns(split, columns) for split in splits) if columns else splits
    plan = FilePlan(splits, tuple(stamps.values()), total_bytes, tuple(unread))
    return plan, tuple(map(_describe_group, groups))


def describe_block(block: TextBlock) -> SplitContent:
    """Return the ``SplitContent`` that identifies a block of text in the cache."""
    is_whole = not get_record_kind(block.format).unit
    data = hash_bytes(block.data)
    reading = get_format_key_fields(block.format), block.first_line, block.start > 0
    digest = digest_values("block", data, *reading, block.path if is_whole else "")
    if folders := _list_folders(block.path, block.format):
        digest = digest_values(digest, *folders)
    pathless = digest_values("whole block", data, *reading) if is_whole else b""
    place = location_digest(block.path, block.start)
    return SplitContent(digest, place, (block.path,), pathless=pathless)


def _list_folders(path: str, format: TextFormat) -> list[str | None]:
    """Return the values of the partition columns, taken from a path's folder names."""
    columns = *(format.rows.partitions or ()), *format.rows.found_partitions
    return [find_raw_partition_values(path).get(name, "") for name, _ in columns]


def _describe_parts(scan: FileScan) -> Iterator[_FilePart]:
    if not scan.digests:
        yield from (_FilePart(text, b"", None) for text in scan.parts)
        return
    for text, data in zip(scan.parts, scan.digests, strict=True):
        kind = get_record_kind(text.format)
        of_whole_file = kind.is_table or scan.stamp is None
        reading = (
            get_format_key_fields(text.format),
            text.first_line,
            # At the start of a file, the reader detects the rest of the format from the hashed
            # bytes.
            (text.start, text.end) if of_whole_file else text.start > 0,
            "" if kind.unit else text.path,
            find_raw_partition_values(text.path) if kind.is_table else None,
            *(
                [UNPACKING_VERSION]
                if scan.is_archive or text.format.rows.kind == "workbook"
                else []
            ),
        )
        folders = _list_folders(text.path, text.format)
        digest = digest_values("file", data, *reading, *folders)
        can_omit_rows = text.format.rows.skip_last or text.format.rows.has_types
        if can_omit_rows and len(scan.parts) > 1 and text.file_size - text.end <= TAIL_BYTES:
            # Which of this part's rows are omitted depends on the rest of the file.
            digest = digest_values(digest, *scan.digests[scan.parts.index(text) :])
        stamp = None
        if scan.stamp is not None:
            start, end = (0, text.file_size) if of_whole_file else (text.start, text.end)
            stamp = ContentStamp(text.path, start, end, data, scan.changed_ns, scan.stamp.inode)
        pathless = b""
        # A remote file has only a version, which need not identify its contents without the path.
        if not kind.unit and scan.stamp is not None:
            unpacking = UNPACKING_VERSION if scan.is_archive else None
            pathless = digest_values("whole file", data, reading[0], unpacking)
        yield _FilePart(text, digest, stamp, pathless)


def _group_tiny_files(parts: Iterable[_FilePart]) -> Iterator[list[_FilePart]]:
    """Group the file parts into splits, and yield the groups in order."""
    group: list[_FilePart] = []
    tiny_files = 0
    for part in parts:
        text = part.text
        is_tiny = text.end - text.start == text.file_size <= TINY_BYTES_MAX
        tiny_files += is_tiny
        can_share = is_tiny and tiny_files > SINGLE_FILES_MAX
        if group and not (can_share and _can_group_together(group[-1], part)):
            yield group
            group = []
        group.append(part)
        if not can_share or _is_complete(group):
            yield group
            group = []
    if group:
        yield group


def _can_group_together(first: _FilePart, second: _FilePart) -> bool:
    return first.text.storage == second.text.storage and bool(first.digest) == bool(second.digest)


def _is_complete(group: Sequence[_FilePart]) -> bool:
    """Return whether a group of tiny files should end after its last file.

    Consecutive copies of the same file do not each end a group.
    """
    if len(group) < 2 or group[-1].digest == group[-2].digest:
        return len(group) == GROUP_FILES_MAX
    return group[-1].digest[0] % GROUP_FILES_MEAN == 0 or len(group) == GROUP_FILES_MAX


def _describe_group(group: Sequence[_FilePart]) -> SplitContent | None:
    if not group[0].digest:
        return None
    digest = digest_values(*(part.digest for part in group))
    pathless = [part.pathless for part in group]
    return SplitContent(
        digest,
        location_digest(*((part.text.path, part.text.start) for part in group)),
        tuple(part.text.path for part in group),
        tuple(part.stamp for part in group if part.stamp is not None),
        pathless=digest_values(*pathless) if all(pathless) else b"",
    )
