"""Writes one task's items as several files, split by partition folder and by file size limits.

A partition folder has a name such as ``year=2026/``. The limits apply to the rows and the bytes per
file. A task has only one output, so its files are concatenated there, followed by an index. The
script only has to separate them again (``client/pipeline/saving.py``)::

    ┌ file ┐┌ file ┐ … ┌ list of PartitionFile ┐┌ length of the list ┐

The items are buffered on disk until the task finishes. The files are then written one at a time, so
neither memory use nor the number of open files grows with the data.
"""

from __future__ import annotations

import enum
import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from datetime import date
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, BinaryIO

import msgspec
from msgspec.structs import replace

from map_reduce.execution.outputs.file_writers import open_file_writer
from map_reduce.execution.outputs.result_writer import ResultWriter
from map_reduce.execution.saving.row_spool import RowSpool
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.work import OutputPart
from map_reduce.readers.tables.partition_columns import (
    PARTITION_TYPES,
    TYPES_KEY,
    name_partition_folder,
)
from map_reduce.system.files import delete_file, open_for_writing
from map_reduce.util.running_task import running_task
from map_reduce.util.schema import UNKNOWN, Schema
from map_reduce.writers.chunking import has_fixed_chunks
from map_reduce.writers.columns import PIPELINE, ResultColumn, split_item
from map_reduce.writers.file_limits import FIRST_GUESS_ROWS, NO_LIMITS, FileLimits, fill_file
from map_reduce.writers.formats import as_item_format, item_encoder, look_up_format, split_format
from map_reduce.writers.frame_items import FRAME_HINT, is_frame_class
from map_reduce.writers.unwritable import unwritable_item_error
from map_reduce.writers.values import to_scalar

CHUNK_BYTES = 1 << 20

_PARTITION_TAG = "partition"
"""Tag that marks the ``partition_by`` columns in ``OutputPart.columns``."""

_LIMITS_TAG = "limits"
"""Tag of the entry in ``OutputPart.columns`` that stores the ``FileLimits`` as JSON."""

_LENGTH_BYTES = 8

_SAFE_FIT_FACTOR = 4
"""Rows fit in one file, whatever the first guess, if the size limit is this many times their size.
"""

_PLAIN_TYPES = frozenset((str, int, bool, date))

Partition = tuple[str, str]
"""A partition's folder, and the comma-separated type names of its column values."""


class PartitionFile(msgspec.Struct, frozen=True, array_like=True):
    """Index entry for a file in a task's output. ``part`` has only the file's metadata."""

    folder: str
    size_bytes: int
    part: OutputPart


def partition_encoder(format: str, names: Sequence[str]) -> Callable[[Any], tuple[Partition, Any]]:
    """Return a function that computes an item's partition and its encoded row.

    Parquet files omit the partition columns, as other readers expect. Text formats keep them.
    """
    encode = item_encoder(format)
    omits_partition_columns = look_up_format(format).kind == "parquet"
    last_columns = None
    kept: list[ResultColumn] = []
    omitted: list[int] = []

    # The cache distinguishes types, because 1 equals True.
    @lru_cache(maxsize=4096, typed=True)
    def find_partition(*values: Any) -> Partition:
        folder = "".join(map(name_partition_folder, names, values))
        return folder, ",".join(type(value).__name__ for value in values)

    def encode_with_partition(item: Any) -> tuple[Partition, Any]:
        nonlocal last_columns, kept, omitted
        values = [*map(item.get, names)] if type(item) is dict else None
        if values is None or not _PLAIN_TYPES.issuperset(map(type, values)):
            values = _find_values(item, names)
        try:
            partition = find_partition(*values)
        except ValueError as error:
            raise _partition_error(item, str(error), "Change the value with assign()") from error
        if not omits_partition_columns:
            return partition, encode(item)
        columns, cells = encode(item)
        if columns is not last_columns:
            last_columns = columns
            kept = [column for column in columns if column[1] not in names]
            omitted = [at for at in reversed(range(len(columns))) if columns[at][1] in names]
        if not kept:
            reason = "it has no column besides those of partition_by"
            raise _partition_error(item, reason, 'Add one, or save the items as "csv"')
        for at in omitted:
            del cells[at]
        # Sharing one tuple would change the spool's size, on which the files' boundaries depend.
        return partition, (tuple(kept), cells)

    return encode_with_partition


def _find_values(item: Any, names: Sequence[str]) -> list[Any]:
    columns, cells = split_item(item)
    fields = [field for _, field in columns]
    return [_find_value(item, name, fields, cells) for name in names]


def _find_value(item: Any, name: str, fields: list[str], cells: list[Any]) -> Any:
    count = fields.count(name)
    if not count and type(item) is tuple and any(half is None for half in item):
        # The column may belong to the missing side of a join.
        return None
    if not count and is_frame_class(item.__class__):
        raise _partition_error(item, f"it is a whole {type(item).__name__}", FRAME_HINT)
    if count != 1:
        reason = f"it has {'several columns' if count else 'no column'} {name!r}"
        raise _partition_error(item, reason, f"Its columns are {', '.join(fields)}")
    value = cells[fields.index(name)]
    if value is None or type(value).__name__ in PARTITION_TYPES:
        return value
    # This covers the missing values of NumPy, pandas and Arrow.
    if to_scalar(value) is None:
        return None
    if isinstance(value, enum.Enum) or type(value).__module__.startswith("numpy"):
        plain = value.value if isinstance(value, enum.Enum) else value.item()
        if type(plain) in _PLAIN_TYPES:
            return plain
    elif isinstance(value, str):
        return str.__str__(value)
    reason = f"its {name!r} is of type {type(value).__name__}, not a str, int, bool, date or None"
    raise _partition_error(item, reason, "Convert the column with assign()")


def _partition_error(item: Any, reason: str, hint: str) -> Exception:
    return unwritable_item_error("a row of a partition", item, reason, hint)


class PartitionWriter(ResultWriter):
    """Writes a task's rows as several files in one output.

    The values must come from :func:`partition_encoder`. If ``names`` is empty, they are just the
    encoded rows.
    """

    def __init__(
        self,
        format: str,
        names: Sequence[str],
        path: Path,
        *,
        digests: bool,
        schema: Schema = UNKNOWN,
        limits: FileLimits = NO_LIMITS,
    ) -> None:
        super().__init__(path, digests=digests)
        self._format = as_item_format(format)
        self._names = names
        self._schema = schema
        self._limits = limits
        self._file_path = path.with_name(f".{path.name}.file.unfinished")
        self._waiting_path = path.with_name(f".{path.name}.rows.unfinished")
        self._waiting: BinaryIO = open(self._waiting_path, "w+b")  # noqa: SIM115  see close()
        self._rows: defaultdict[Partition, RowSpool] = defaultdict(partial(RowSpool, self._waiting))

    def _write(self, keys: list[Any], values: list[Any]) -> None:
        if self._names:
            groups = defaultdict(list)
            for partition, row in values:
                groups[partition].append(row)
            for partition, rows in groups.items():
                self._rows[partition].add(rows)
        else:
            self._rows["", ""].add(values)
        self.encoded_bytes = self._waiting.tell()

    def finish(self) -> OutputPart:
        self.flush()
        files = [file for partition in [*self._rows] for file in self._add_files(partition)]
        listing = msgspec.msgpack.encode(files)
        self._append(listing + len(listing).to_bytes(_LENGTH_BYTES, "big"))
        form, packing = split_format(self._format)
        columns = tuple((_PARTITION_TAG, name) for name in self._names)
        if self._limits != NO_LIMITS:
            columns += ((_LIMITS_TAG, msgspec.json.encode(self._limits).decode()),)
        return replace(super().finish(), form=form, packing=packing, columns=columns)

    def _add_files(self, partition: Partition) -> Iterator[PartitionFile]:
        """Append the files of a partition to the output."""
        rows = self._rows.pop(partition)
        first = 0
        part: OutputPart

        def write(count: int) -> int:
            nonlocal part
            part = self._write_file(partition, rows.read(first, first + count))
            return part.size_bytes

        count = len(rows) * (self._limits.size_bytes or 0) // max(1, rows.size_bytes)
        if has_fixed_chunks() and count < _SAFE_FIT_FACTOR * len(rows):
            # The spool's size depends on how many rows were added at a time.
            count = FIRST_GUESS_ROWS
        while first < len(rows):
            count = fill_file(write, self._limits, len(rows) - first, guess=count)
            first += count
            self._append(part.inline)
            if part.ref is not None:
                with open(self._file_path, "rb") as file:
                    while data := file.read(CHUNK_BYTES):
                        self._append(data)
            described = replace(part, records=count, inline=b"", ref=None)
            yield PartitionFile(partition[0], part.size_bytes, described)

    def _write_file(self, partition: Partition, pieces: Iterable[list[Any]]) -> OutputPart:
        metadata = None
        if self._names:
            types = zip(self._names, partition[1].split(","), strict=True)
            metadata = {TYPES_KEY: msgspec.json.encode([*types])}
        writer = open_file_writer(
            self._format,
            PIPELINE,
            self._file_path,
            digests=False,
            metadata=metadata,
            schema=self._schema,
        )
        with closing(writer):
            for rows in pieces:
                running_task().keep_alive()
                writer.values += rows
                writer.keys += [None] * len(rows)
                writer.flush()
            return writer.finish()

    def close(self) -> None:
        self._waiting.close()
        delete_file(self._waiting_path)
        delete_file(self._file_path)
        super().close()


def partition_names(parts: Iterable[OutputPart]) -> tuple[str, ...]:
    """Return the ``partition_by`` columns with which these parts were written."""
    columns = next((part.columns for part in parts), ())
    return tuple(name for side, name in columns if side == _PARTITION_TAG)


def get_file_size_limits(parts: Iterable[OutputPart]) -> FileLimits:
    """Return the file size limits with which these parts were written."""
    text = dict(next((part.columns for part in parts), ())).get(_LIMITS_TAG)
    return NO_LIMITS if text is None else FileLimits(*msgspec.json.decode(text))


def has_several_files(part: OutputPart) -> bool:
    """Whether the part was written by a :class:`PartitionWriter`, and so can hold several files."""
    return any(side in (_PARTITION_TAG, _LIMITS_TAG) for side, _ in part.columns)


def list_files(output: BinaryIO) -> list[PartitionFile]:
    """Read the index of the files in a task's output, and seek to the start of the first file."""
    end = output.seek(-_LENGTH_BYTES, os.SEEK_END)
    length = int.from_bytes(output.read(), "big")
    output.seek(end - length)
    files = msgpack_decoder(list[PartitionFile]).decode(output.read(length))
    output.seek(0)
    return files


def copy_file(file: PartitionFile, output: BinaryIO, path: Path) -> None:
    """Copy the file at the current position of a task's output to ``path``."""
    with open_for_writing(path) as copy:
        for start in range(0, file.size_bytes, CHUNK_BYTES):
            copy.write(output.read(min(CHUNK_BYTES, file.size_bytes - start)))
