"""Reads a split as batches of records. Splits of files are delegated to ``text_batches.py``."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, partial
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Any

from map_reduce.errors import InputUnreadableError
from map_reduce.execution.batches import (
    ALL_RECORDS,
    NO_ORIGIN_UNIT,
    BadFileTest,
    Batch,
    UnreadableInput,
    require_block,
)
from map_reduce.execution.shuffle.serialization import load
from map_reduce.messages.splits import (
    BlockItems,
    BlockText,
    FileText,
    FileTexts,
    InlineItems,
    PartItems,
    SourcePart,
    Split,
    SplitGroup,
    UnreadFiles,
)
from map_reduce.readers.columns.cells import CellSelection
from map_reduce.system.files import DELETABLE
from map_reduce.util.job_local import JobLocal
from map_reduce.util.native import compiled

_PICKLE_OFFSETS = JobLocal(lambda: lru_cache(maxsize=4)(lambda split: {split.absent: 0}))
"""Holds a function that returns the known byte offsets of a part's pickles, by first record.

The items are not kept for later tasks, because they can share objects that a task mutates.
"""


def read_batches(
    split: Split,
    block: Path | None,
    *,
    keep_bad: bool = False,
    is_bad: BadFileTest = lambda path, error: True,
    wanted: CellSelection | None = None,
    needed: range = ALL_RECORDS,
    forwards: bool = False,
    released_from: Callable[[], int] | None = None,
) -> Iterator[Batch]:
    """Yield the records of a split in batches.

    Args:
        block: the file that contains the split's bytes, if the split is a block.
        keep_bad: instead of raising, yield each undecodable line as an :class:`Undecodable`, and
            the unreadable part of a file as one :class:`UnreadableInput`.
        is_bad: with ``keep_bad``, decides whether an unreadable file counts as a bad record.
        wanted: the cells that map needs, if they are known (``readers/columns/``).
        needed: the records that will be used, counted from the start of the split. The others can
            be placeholders, and later ones can be missing.
        forwards: whether stored items can stay pickled (``pipeline/fragments.py``).
        released_from: if given, the reader is shared with other tasks (``paused_readers.py``). It
            returns the first record that this task has released before starting it, or 0.

    Raises:
        InputMissingError, InputUnreadableError, InputChangedError, InputEncodingError: a file is
            missing, is unreadable, has changed, or cannot be decoded. The message names the file.
    """
    if isinstance(split, FileTexts | FileText | BlockText):
        # Imported lazily, because it loads the file readers.
        from map_reduce.execution.inputs.paused_readers import ReadRequest, resume_reading
        from map_reduce.execution.inputs.text_batches import read_text_batches

        request = ReadRequest(needed, is_bad)
        read = partial(read_text_batches, split, block, keep_bad, wanted, request)
        if released_from is None or wanted is not None:
            return read()
        return resume_reading((split, block, keep_bad), request, released_from, read)
    if isinstance(split, UnreadFiles):
        return _report_unread_files(split, keep_bad)
    if isinstance(split, PartItems):
        return _read_result_parts(split, block, needed, forwards)
    assert not isinstance(split, SplitGroup), "a cached attempt reads its splits one by one"
    assert not isinstance(split, SourcePart), "only execution/sources can read a part"
    data = split.data if isinstance(split, InlineItems) else require_block(block).read_bytes()
    return _read_items(split, data, keep_bad)


def _read_items(split: InlineItems | BlockItems, data: bytes, keep_bad: bool) -> Iterator[Batch]:
    plain = None if compiled is None else compiled.load_lists(data)
    items = plain or load(data, "the items of the input", InputUnreadableError)
    if type(items) is not list and not keep_bad:
        from map_reduce.readers.frames import RowsWithBadRecords

        if type(items) is RowsWithBadRecords:
            raise items.error()
    unit = "line" if split.has_origins else NO_ORIGIN_UNIT
    if split.picked:
        for index, (key, value, path, number) in enumerate(items):
            yield Batch(range(index, index + 1), [key], [value], len(data), path, number)
    elif split.keyed:
        keys, values = [key for key, _ in items], [value for _, value in items]
        yield Batch(range(len(items)), keys, values, len(data), unit=unit)
    else:
        numbers = range(split.first_index, split.first_index + len(items))
        yield Batch(numbers, numbers, items, len(data), unit=unit)


def _read_result_parts(
    split: PartItems, block: Path | None, needed: range, forwards: bool
) -> Iterator[Batch]:
    """Read a job's results: pickles of ([keys], [values]), see ``outputs/result_writer.py``."""
    from map_reduce.execution.shuffle.fragments import load_stored, read_fragments

    is_inline = split.ref is None and not split.pieces
    with (
        io.BytesIO(split.inline)
        if is_inline
        else open(require_block(block), "rb", opener=DELETABLE) as file
    ):
        end = file.seek(0, io.SEEK_END)
        offsets = {split.absent: 0} if needed == ALL_RECORDS else _PICKLE_OFFSETS.get()(split)
        # The keys are copied, because another thread can be reading the same part.
        position = max(first for first in [*offsets] if first <= max(needed.start, split.absent))
        file.seek(offsets[position])
        if position:
            skipped = range(position)
            yield Batch(skipped, skipped, skipped, file.tell())
        while file.tell() < end and position < needed.stop:
            keys, values = read_fragments(file) if forwards else load_stored(file)
            positions = range(position, position + len(values))
            offsets[positions.stop] = file.tell()
            if split.first_index is None:
                yield Batch(positions, keys, values, file.tell())
            elif split.has_origins:
                yield from batch_with_origins(positions, keys, values, file.tell())
            else:
                numbers = range(split.first_index + position, split.first_index + positions.stop)
                items = list(zip(keys, values, strict=True)) if keys else values
                yield Batch(positions, numbers, items, file.tell(), unit=NO_ORIGIN_UNIT)
            position = positions.stop


def batch_with_origins(
    positions: Sequence[int], origins: list[tuple[str, str, int]], items: list[Any], bytes_in: int
) -> Iterator[Batch]:
    """Yield stored items in batches that carry their original files and record numbers."""
    first = 0
    for (path, unit), neighbours in groupby(origins, itemgetter(0, 1)):
        numbers = [number for _, _, number in neighbours]
        same = slice(first, first + len(numbers))
        yield Batch(positions[same], numbers, items[same], bytes_in, path, unit=unit)
        first = same.stop


def _report_unread_files(split: UnreadFiles, keep_bad: bool) -> Iterator[Batch]:
    for number, file in enumerate(split.files):
        if not keep_bad:
            raise InputUnreadableError(file.error)
        placeholder = UnreadableInput(file.error, file.size_bytes, file.is_one_record)
        yield Batch(range(number, number + 1), range(1), [placeholder], 0, file.path)
