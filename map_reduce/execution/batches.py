"""Defines the batches in which records are read, and determines where a record came from."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.counters import Origin
from map_reduce.errors import InputError
from map_reduce.execution.diagnostics.error_text import format_value
from map_reduce.execution.seeding.placed import without_place
from map_reduce.messages.splits import (
    BlockItems,
    FileText,
    InlineItems,
    Split,
    is_keyed,
)


class Batch(NamedTuple):
    """A batch of input records. The map function is called with ``keys[i]`` and ``values[i]``."""

    positions: Sequence[int]
    """Numbers that identify the records within the split. Equal to the keys, if numeric."""

    keys: Sequence[Any]
    """The records' keys. Line numbers and indexes are represented as a range."""

    values: Sequence[Any]
    bytes_in: int
    """Number of bytes of the split that were read up to the end of this batch."""

    path: str = ""
    """Path of the file that contains the records, or "" if they do not come from a file.

    Whole files have their paths as keys, and can share a batch: see :meth:`path_at`.
    """

    number: int | None = None
    """The record's number in its file or input, for a single record. It is 0 for whole files.

    If this is None, the number follows from ``keys`` or ``positions``.
    """

    unit: str = "line"
    """Unit of the record numbers in a file, such as "line". Empty if the file is one record."""

    def path_at(self, index: int) -> str:
        """Return the path of the file that contains the record at ``index``, or ""."""
        path: str = self.keys[index] if self.number == 0 and not self.unit else self.path
        return path

    @property
    def is_live(self) -> bool:
        """Whether each record is read only when it is mapped (``sources/live_records.py``)."""
        return hasattr(self.values, "is_live")

    @property
    def find_origin(self) -> Callable[[int], Origin] | None:
        """As in ``RecordStream``, or None unless the batch is a run of a ``Source``'s parts."""
        return getattr(self.values, "find_origin", None)


ALL_RECORDS = range(sys.maxsize)
"""The numbers of all records within a split, whatever its length."""


KEY_UNIT = "key"
"""The value of ``Batch.unit`` for records that are identified by their keys.

These are stored :class:`MapArguments` that come from a mapping or from a job's results.
"""


NO_ORIGIN_UNIT = "none"
"""The value of ``Batch.unit`` for items that an earlier stage or job stored without their origins.

Their numbers are only positions. Later stages store the unit too, so it cannot turn into an origin.
"""


class TaskInput(NamedTuple):
    """The arguments of a map or reduce call. For a map call, this includes the record's origin."""

    key: Any
    value: Any
    origin: Origin | None = None


class MapArguments(NamedTuple):
    """An ordinary job's input record, stored for a later stage that calls the map function.

    Messages show only the value. The key is None if map ignores it and it can be derived from the
    record's origin.
    """

    key: Any
    value: Any

    def __repr__(self) -> str:
        return format_value(self.value)


class UnreadableInput(NamedTuple):
    """Placeholder record for a file, or the remainder of a file, that cannot be read.

    Attributes:
        size_bytes: the size of the whole file, range or part, or 0 if that is unknown.
        is_one_record: whether the file would have been a single record, so that no others are lost.
    """

    reason: str
    size_bytes: int = 0
    is_one_record: bool = False


BadFileTest = Callable[[str, InputError], bool]
"""Callback that decides whether an unreadable file is a bad record. It can also raise the error."""


def record_key(split: Split, batch: Batch, index: int) -> Any:
    """Return the true key of the record at ``index`` in a batch.

    A map function that ignores its keys can have received a line number that is relative to the
    split instead (see :func:`lines_before`).
    """
    key = batch.keys[index]
    before = None if is_numbered(split) else _lines_before(split)
    return key if before is None else key + before


def describe_record(
    split: Split, batch: Batch, index: int, *, without_reading: bool = False
) -> str:
    """Describe the record at ``index`` in a batch, as in "line 17 of a.txt".

    Lines are counted from 1, as in an editor. Other records keep the numbers that map receives.

    Args:
        without_reading: do not read the file to determine the absolute line number.
    """
    if batch.find_origin is not None:
        origin = batch.find_origin(batch.keys[index])
        return f"{batch.unit} {origin.number} of {origin.file}"
    key = batch.keys[index]
    path = batch.path_at(index)
    if path:
        if not batch.unit:
            return path
        first = 1 if batch.unit == "line" else 0
        has_objects = type(batch.values) is list or batch.is_live
        if has_objects and type(batch.values[index]) is UnreadableInput:
            return f"{path}, from {batch.unit} {first + key} on" if key else path
        if without_reading or is_numbered(split) or _lines_before(split) is None:
            return f"{batch.unit} {first + key} of {describe_line_reference(split, path)}"
        return f"{batch.unit} {first + record_key(split, batch, index)} of {path}"
    if batch.unit == KEY_UNIT:
        return f"key {format_value(without_place(batch.values[index]).key)}"
    return f"key {format_value(key)}" if is_keyed(split) else f"item {key}"


def is_numbered(split: Split) -> bool:
    """Return whether the split's record numbers are counted from the start of the input.

    They can be relative to the split only if the map function ignores them.
    """
    return not isinstance(split, FileText) or split.is_numbered


# The result is cached because map can query the origin of every record.
@lru_cache(maxsize=16)
def _lines_before(split: Split) -> int | None:
    # Imported lazily, because it loads the file readers.
    from map_reduce.readers.split_reader import lines_before

    assert isinstance(split, FileText)
    return lines_before(split)


def describe_line_reference(split: Split, path: str) -> str:
    """Describe where the split's line numbers are counted from, for use in messages.

    This is the file's path, followed by a byte offset if the numbers are relative to the split.
    """
    if isinstance(split, FileText) and not split.is_numbered:
        return f"{path} after byte {split.start:,}"
    return path


def record_origin(split: Split, batch: Batch, index: int) -> Origin | None:
    """Return the origin of the record at ``index`` in a batch, or None if the record has none."""
    return None if batch.unit == NO_ORIGIN_UNIT else record_location(split, batch, index)


def record_location(split: Split, batch: Batch, index: int) -> Origin:
    """Return a record's origin, or else its position in the stage's input. Not for user code."""
    if batch.find_origin is not None:
        return batch.find_origin(batch.keys[index])
    if batch.number is not None:
        return Origin(batch.path_at(index), batch.number)
    if batch.path:
        return Origin(batch.path, record_key(split, batch, index))
    if isinstance(split, InlineItems | BlockItems):
        first = split.first_index if split.keyed else 0
        return Origin("", first + batch.positions[index])
    return Origin("", None if is_keyed(split) else batch.keys[index])


def require_block(block: Path | None) -> Path:
    """Return the local file of a split that is a block. Raises ValueError if there is none."""
    if block is None:
        raise ValueError("the split is a block, and no file with its bytes was provided")
    return block
