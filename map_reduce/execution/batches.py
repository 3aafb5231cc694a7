"""Defines the batches in which records are read, and finds out where a record is from."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.counters import Origin
from map_reduce.errors import InputError
from map_reduce.execution.error_text import format_value
from map_reduce.execution.placed import without_place
from map_reduce.messages.splits import (
    BlockItems,
    FileText,
    InlineItems,
    Split,
    is_keyed,
)


class Batch(NamedTuple):
    """Records: ``keys[i]`` and ``values[i]`` are what map is called with."""

    positions: Sequence[int]
    """Numbers by which records are found again in the split: their keys, if those are numbers."""

    keys: Sequence[Any]  # a range, if they are line numbers or indexes
    values: Sequence[Any]
    bytes_in: int
    """How many bytes of the split were read up to the end of this batch."""

    path: str = ""
    """The file of the records, if they are from one."""

    number: int | None = None
    """The number of a single record in the file or input. For others, keys or positions show it."""

    unit: str = "line"
    """What the numbers in a file count; "" if the record is the whole file."""


KEY_UNIT = "key"
"""The unit of stored :class:`MapArguments` that are from a mapping, or from a job's results."""


class MapArguments(NamedTuple):
    """A record of an ordinary job, stored for a stage that calls map. People see only its value.

    The key is None if map ignores it, and it follows from the record's origin.
    """

    key: Any
    value: Any

    def __repr__(self) -> str:
        return format_value(self.value)


class UnreadableInput(NamedTuple):
    """Replaces a file that cannot be read, or the rest of it."""

    reason: str
    size_bytes: int = 0


BadFileTest = Callable[[str, InputError], bool]
"""Whether a file that cannot be read counts as a bad record. Can raise the error instead."""


def record_key(split: Split, batch: Batch, index: int) -> Any:
    """The key of record number ``index`` of a batch of the split.

    If map does not use it, it may not have received this one (:func:`lines_before`).
    """
    key = batch.keys[index]
    before = None if is_numbered(split) else _lines_before(split)
    return key if before is None else key + before


def describe_record(
    split: Split, batch: Batch, index: int, *, without_reading: bool = False
) -> str:
    """Describe record number ``index`` of a batch, as in "line 17 of a.txt".

    Lines are counted from 1, as in an editor. Other records have the numbers that map gets.

    Args:
        without_reading: do not read the file to find the true line number.
    """
    key = batch.keys[index]
    path = batch.path
    if path:
        if not batch.unit:
            return path
        first = 1 if batch.unit == "line" else 0
        if type(batch.values) is list and type(batch.values[index]) is UnreadableInput:
            return f"{path}, from {batch.unit} {first + key} on" if key else path
        if without_reading or is_numbered(split) or _lines_before(split) is None:
            return f"{batch.unit} {first + key} of {describe_line_base(split, path)}"
        return f"{batch.unit} {first + record_key(split, batch, index)} of {path}"
    if batch.unit == KEY_UNIT:
        return f"key {format_value(without_place(batch.values[index]).key)}"
    return f"key {format_value(key)}" if is_keyed(split) else f"item {key}"


def is_numbered(split: Split) -> bool:
    """Whether the split's records have their true numbers. If not, map does not use them."""
    return not isinstance(split, FileText) or split.is_numbered


@lru_cache(maxsize=16)  # map can ask for the origin of each record
def _lines_before(split: Split) -> int | None:
    from map_reduce.readers.split_reader import lines_before  # late: it loads the readers

    assert isinstance(split, FileText)
    return lines_before(split)


def describe_line_base(split: Split, path: str) -> str:
    """Where the numbers of lines begin."""
    if isinstance(split, FileText) and not split.is_numbered:
        return f"{path} after byte {split.start:,}"
    return path


def record_origin(split: Split, batch: Batch, index: int) -> Origin:
    """The origin of record number ``index`` of a batch of the split."""
    if batch.number is not None:
        return Origin(batch.path, batch.number)
    if batch.path:
        return Origin(batch.path, record_key(split, batch, index))
    if isinstance(split, InlineItems | BlockItems):
        first = split.first_index if split.keyed else 0
        return Origin("", first + batch.positions[index])
    return Origin("", None if is_keyed(split) else batch.keys[index])


def require_block(block: Path | None) -> Path:
    """Return the file with the bytes of a split that is a block."""
    if block is None:
        raise ValueError("the split is a block, and no file with its bytes was provided")
    return block
