"""Reads the rows of Parquet and Arrow files as records.

A file's rows (``files.py``) are passed around in *frames*, both here and in the DHT. A frame
consists of a header with its row and byte counts, followed by an Arrow IPC stream with the rows.

This module is imported only if there are tables to read.
"""

from __future__ import annotations

import struct
from bisect import bisect
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Any

from map_reduce.messages.splits import FileText
from map_reduce.readers.frames import bad_row_error, rows_of
from map_reduce.readers.record_kind import NumberedRecords, RecordKind
from map_reduce.readers.storage.local import OpenFile
from map_reduce.readers.tables.chunk_reader import RUN_BYTES_MAX, RangeSource
from map_reduce.readers.tables.files import batch_bytes, open_table, translating_arrow_errors
from map_reduce.readers.tables.partition_columns import (
    parse_partition_columns,
    restore_types,
    to_column_value,
)
from map_reduce.readers.tables.pyarrow_import import import_pyarrow
from map_reduce.readers.text.lines import ChunkWithProgress, Lines, Undecodable
from map_reduce.util.column_names import find_name

GROUP_PARTS_MAX = 8
"""Maximum number of offsets per row group at which a split can start.

Cache keys contain these offsets, so the value must not change. It does not limit parallelism,
because idle workers take over part of a slow split.
"""


ROWS_MAX = 1 << 13
"""Maximum number of rows per read if the rows are converted to dicts."""

BATCH_ROWS_MAX = 1 << 16
"""Maximum number of rows per read if the rows stay in the Arrow format."""


ROWS_FACTOR = 16
"""Size of a batch that is converted to dicts, as a multiple of the chunk size for text."""

BATCH_FACTOR = 32
"""Size of a batch that stays in the Arrow format, as a multiple of the chunk size for text."""


_FRAME_HEADER = struct.Struct("<QQ")


class TableRows(RecordKind):
    """The reader for Parquet and Arrow files, which yields rows as dicts keyed by column name."""

    unit = "row"
    is_text = False
    is_table = True
    follows_lines = False
    batches = False

    def parts(
        self,
        file: OpenFile,
        whole: FileText,
        split_count: int,
        whole_groups: bool = False,
        merges: bool = False,
    ) -> list[tuple[int, int]]:
        """Divide a file into about ``split_count`` even splits, as (offset, first row) pairs.

        Args:
            merges: merge the splits that start in the same row group. Each of them would read the
                group from its start, so corruption loses the same rows either way.
        """
        table = open_table(file, whole, self.rows.columns)
        starts = table.parts(split_count, 1 if self.batches or whole_groups else GROUP_PARTS_MAX)
        by_group = groupby(starts, lambda start: bisect(table.places, start[0]))
        return [next(same) for _, same in by_group] if merges else starts

    def read_frames(
        self,
        file: OpenFile | RangeSource,
        split: FileText,
        chunk_bytes: int,
        needed: tuple[str, ...] | None = None,
        may_grow: bool = False,
    ) -> Iterator[ChunkWithProgress]:
        """Yield a split's rows as frames of about ``chunk_bytes`` or more.

        Args:
            needed: the columns that a scanner needs, or None if there is no scanner. If the table
                has all of them, the other columns are omitted. Scanners are faster with long
                batches and dictionary-encoded strings.
            may_grow: whether frames can be larger, because they will not be stored as blocks. The
                cache identifies blocks by their contents, so the size of a block's frames is part
                of the stored format.
        """
        columns = self.rows.columns
        table = open_table(file, split, columns)
        renamed = table.wanted_names
        columns = (*renamed,) or columns
        names = columns or [*table.names, *parse_partition_columns(split.path, None, table.names)]
        is_scanned = needed is not None
        needed = tuple(dict.fromkeys(find_name(name, names) or name for name in needed or ()))
        is_narrow = bool(needed) and not self.batches and {*needed} <= {*names}
        if is_narrow:
            columns = needed
            table.select(columns)
        checked: set[str] = set()
        # Imported lazily, because these modules need pyarrow.
        from map_reduce.readers.tables import arrow_values, unread_columns

        if self.rows.unread and not (is_narrow or self.batches):
            checked = unread_columns.prune_unused_columns(table, columns, self.rows)
        if is_scanned and not self.batches:
            unread_columns.keep_string_dictionaries(table, columns or names)
        types = self.rows.found_partitions or dict.fromkeys(self.rows.texts, "str").items()
        partition_values = parse_partition_columns(split.path, columns or None, table.names, types)
        partition_values = restore_types(partition_values, split.path, table.metadata)
        if self.rows.partitions:
            # Imported lazily, because it is rarely needed.
            from map_reduce.readers.named_partitions import read_partition_scalars

            named = read_partition_scalars(split.path, self.rows)
            partition_values |= {name: named[name] for name in named.keys() & partition_values}
        for name, value in partition_values.items():
            partition_values[name] = to_column_value(name, value, split.path)
        if self.batches or is_narrow or (is_scanned and not needed):
            chunk_bytes = BATCH_FACTOR * chunk_bytes
            rows_max = BATCH_ROWS_MAX
        else:
            read_count = max(1, len({*names} - {*self.rows.unread}) + len(checked))
            # The estimated row size covers all columns, so scale the batch up if only some are
            # read. The factor is capped, because the columns that are read might be the large ones.
            factor = max(1, min(len(table.names) // read_count, BATCH_FACTOR))
            if may_grow:
                table.measure_rows(factor * chunk_bytes)
                factor = max(factor, ROWS_FACTOR)
            chunk_bytes = factor * chunk_bytes
            rows_max = ROWS_MAX
        pending: list[Any] = []
        pending_bytes = pending_offset = offset = 0
        with translating_arrow_errors(split.path):
            if not isinstance(file, OpenFile):
                # A sample needs little data, so it uses smaller requests.
                run_bytes = RUN_BYTES_MAX if may_grow else chunk_bytes
                table.plan_requests(file, split.start, split.end, run_bytes)
            for batch, offset in table.batches(split.start, split.end, chunk_bytes, rows_max):
                if checked:
                    batch = unread_columns.drop_validated_columns(batch, checked)
                for name, value in partition_values.items():
                    column = import_pyarrow().repeat(value, batch.num_rows)
                    batch = batch.append_column(name, column)
                if renamed:
                    batch = batch.rename_columns([renamed[name] for name in batch.schema.names])
                rows = (
                    batch if self.batches else arrow_values.simplify(batch, keeps_codes=is_scanned)
                )
                # The schema can change between batches, because time units depend on the values.
                if pending and rows.schema != pending[0].schema:
                    yield _encode_frame(pending), pending_offset - split.start
                    pending = []
                    pending_bytes = 0
                pending.append(rows)
                pending_bytes += batch_bytes(batch)
                pending_offset = offset
                if pending_bytes >= chunk_bytes:
                    yield _encode_frame(pending), offset - split.start
                    pending = []
                    pending_bytes = 0
            if pending:
                yield _encode_frame(pending), offset - split.start

    def whole(
        self, lines: Lines, chunks: Iterable[ChunkWithProgress]
    ) -> Iterator[ChunkWithProgress]:
        """Yield complete frames. Data from a block is read in chunks of arbitrary size."""
        pending = bytearray()
        for data, bytes_in in chunks:
            if not pending and len(data) >= _FRAME_HEADER.size and len(data) == _frame_bytes(data):
                yield data, bytes_in
                continue
            pending += data
            while len(pending) >= _FRAME_HEADER.size and len(pending) >= (
                end := _frame_bytes(pending)
            ):
                yield bytes(pending[:end]), bytes_in
                del pending[:end]

    def read(
        self, lines: Lines, chunks: Iterable[ChunkWithProgress], first_line: int
    ) -> Iterator[NumberedRecords]:
        number = first_line
        import_pyarrow()
        # Imported lazily, because the module needs pyarrow.
        from map_reduce.readers.tables.arrow_values import lazy_rows

        for batch, bytes_in in read_record_batches(lines, chunks):
            if self.batches:
                yield [number], [batch], bytes_in
            else:
                for start in range(0, batch.num_rows, ROWS_MAX):
                    some = batch.slice(start, ROWS_MAX)
                    first = number + start
                    if len(used := some[lines.needed]) == len(some):
                        rows: Any = lazy_rows(some) or to_dicts(lines, some, first)
                    else:
                        rows = [{}] * len(some)
                        rows[lines.needed] = to_dicts(lines, used, first + lines.needed.start)
                    yield range(first, first + len(rows)), rows, bytes_in
            number += batch.num_rows

    def count(self, lines: Lines, data: bytes) -> int:
        rows = at = 0
        while at < len(data):
            frame_rows, size = _FRAME_HEADER.unpack_from(data, at)
            rows += frame_rows
            at += _FRAME_HEADER.size + size
        return rows


class TableBatches(TableRows):
    """The reader for Parquet and Arrow files that yields whole pyarrow record batches."""

    batches = True


def read_record_batches(
    lines: Lines, chunks: Iterable[ChunkWithProgress]
) -> Iterator[tuple[Any, int]]:
    """Decode frames into record batches, and yield each with the number of split bytes read."""
    for frame, bytes_in in TableRows(lines.format.rows).whole(lines, chunks):
        for batch in _decode_frame(frame):
            yield batch, bytes_in


def to_dicts(lines: Lines, batch: Any, first_row: int) -> list[Any]:
    """Convert a batch to dicts. With ``lines.keep_bad``, bad rows become :class:`Undecodable`."""
    from map_reduce.readers.tables.arrow_values import column_values

    problems: dict[int, str] = {}
    columns = [
        column_values(field.name, field, column, problems)
        for field, column in zip(batch.schema, batch.columns, strict=True)
    ]
    rows: list[Any] = rows_of(batch.schema.names, columns)
    for at, reason in sorted(problems.items()):
        if not lines.keep_bad:
            raise bad_row_error(f"row {first_row + at} of {lines.path}", reason)
        others = {name: value for name, value in rows[at].items() if value is not None}
        rows[at] = Undecodable(repr(others), reason)
    return rows


def _encode_frame(batches: list[Any]) -> bytes:
    """Serialize record batches into one frame."""
    pa = import_pyarrow()
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, batches[0].schema) as stream:
        for batch in batches:
            stream.write_batch(batch)
    data = sink.getvalue()
    return b"".join((_FRAME_HEADER.pack(sum(batch.num_rows for batch in batches), data.size), data))


def _frame_bytes(frame: bytes | bytearray) -> int:
    """Return a frame's total length, given at least its header."""
    return _FRAME_HEADER.size + int(_FRAME_HEADER.unpack_from(frame)[1])


def _decode_frame(frame: bytes) -> Iterator[Any]:
    """Yield the record batches in a frame."""
    pa = import_pyarrow()
    with pa.ipc.open_stream(pa.py_buffer(frame).slice(_FRAME_HEADER.size)) as stream:
        yield from stream
