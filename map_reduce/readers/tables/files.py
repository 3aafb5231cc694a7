"""Opens a Parquet or Arrow file so that it can be split at any byte offset, like a text file.

Such a file stores rows in groups, and lists their positions in its footer. To split it like text,
each offset in the file is mapped to a row: the groups cover the file's whole length in proportion
to their sizes, and each group's rows are spread evenly. A split thus contains the rows between its
two offsets, and no row numbers have to be sent::

    file    ├──────────────┬───────────────────────┤     offsets 0 … size
    groups        0        │           1
    rows    0     20     40│40                   90
    splits  ├───────┼──────┼───────────┼───────────┤

Pages within a group cannot be located individually. A worker whose split starts inside a group
therefore reads and discards the group's earlier rows. That is fast compared to converting rows to
dicts.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import accumulate, pairwise
from types import MappingProxyType
from typing import Any

from map_reduce.errors import InputUnreadableError, MapReduceError
from map_reduce.messages.splits import FileText
from map_reduce.readers.storage.compressed_files import detect_compression
from map_reduce.readers.storage.local import OpenFile
from map_reduce.readers.tables.chunk_reader import ChunkReader, RangeSource
from map_reduce.readers.tables.partition_columns import parse_partition_columns
from map_reduce.readers.tables.pyarrow_import import import_pyarrow
from map_reduce.util.column_names import find_name
from map_reduce.util.running_task import DOWNLOADS

BUFFER_BYTES = 1 << 20


REMOTE_BUFFER_BYTES = 8 << 20
"""Read buffer size per column for remote files. It is larger because each read is a request."""


SHARED_BYTES_MIN = 1 << 20
"""Minimum size of a row group for workers to share its download.

For a smaller group, downloading it twice is cheaper than making a separate request.
"""


CODE_BYTES_MAX = 1.5
"""A string column is assumed to be dictionary-encoded if it uses fewer bytes per row than this."""


_OTHER_TABLES = (
    (b"ORC", "an ORC file", "orc.read_table(path)"),
    (b"FEA1", "an old Feather file", "feather.read_table(path)"),
    (
        b"\xff\xff\xff\xff",
        "an Arrow stream",
        "ipc.open_stream(path).read_all(), or datasets.load_from_disk(folder) after save_to_disk",
    ),
)


def batch_bytes(batch: Any) -> int:
    """Return the size in bytes of a record batch's data."""
    try:
        return int(batch.nbytes)
    except import_pyarrow().ArrowException:
        # In some pyarrow releases, nbytes fails for slices of certain types.
        return int(batch.get_total_buffer_size())


class _PyarrowSource:
    """A file-like adapter that provides the methods that pyarrow needs."""

    closed = False

    def __init__(self, file: OpenFile | RangeSource, size: int) -> None:
        self.read_at = file.read_at
        self._size = size
        self._position = 0

    def read(self, size: int = -1, /) -> bytes:
        remaining = max(0, self._size - self._position)
        data = self.read_at(self._position, remaining if size < 0 else min(size, remaining))
        self._position += len(data)
        return data

    def seek(self, offset: int, whence: int = 0, /) -> int:
        self._position = (0, self._position, self._size)[whence] + offset
        return self._position

    def tell(self) -> int:
        return self._position

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def close(self) -> None:
        """Do nothing, because the code that opened the file closes it."""


class TableFile:
    """A Parquet or Arrow file, viewed as a sequence of row groups.

    Args:
        sizes: the size of each row group, in any unit.

    Attributes:
        names: the column names.
        wanted_names: maps each selected column to the user's spelling, if any spelling differs.
        metadata: the schema metadata of a Parquet file.
        schema: the fields that the file stores.
        places: the offsets that represent the boundaries of the row groups.
    """

    names: list[str]
    schema: Any
    wanted_names: Mapping[str, str] = MappingProxyType({})
    metadata: Mapping[bytes, bytes] | None = None
    _index: tuple[str, range] | None = None
    _first_bytes = 0
    _has_offsets = False

    def __init__(self, file_size: int, sizes: list[int]) -> None:
        sizes = [max(1, size) for size in sizes]
        total = sum(sizes) or 1
        self.places = [file_size * before // total for before in accumulate(sizes, initial=0)]

    def _set_schema(self, stored: Any) -> None:
        """Set :attr:`schema`, restoring any UTC offsets that ``save`` replaced."""
        # Imported lazily, because the module needs pyarrow.
        from map_reduce.writers.type_metadata import restore_schema_offsets

        self.schema = restore_schema_offsets(stored)
        self._has_offsets = self.schema is not stored

    def row_count(self, group: int) -> int:
        raise NotImplementedError

    def read(self, group: int, chunk_bytes: int, rows_max: int) -> Iterator[Any]:
        """Yield the record batches of a row group."""
        raise NotImplementedError

    def select(self, columns: tuple[str, ...]) -> None:
        """Restrict :meth:`read` to the given columns."""
        raise NotImplementedError

    def measure_rows(self, first_bytes: int) -> None:
        """Make :meth:`read` adapt its batch size to the rows that it has decoded.

        Each group starts with a batch of about ``first_bytes``. The stored size is a poor estimate,
        because a long value that repeats takes almost no space in the file.
        """
        self._first_bytes = first_bytes

    def keep_dictionaries(self, columns: list[str]) -> None:
        """Make :meth:`read` keep these columns dictionary-encoded, if that is faster."""

    def plan_requests(self, file: RangeSource, start: int, end: int, run_bytes: int) -> None:
        """Make :meth:`read` coalesce its requests for the selected columns between two offsets."""

    def _list_groups(self, start: int, end: int) -> Iterator[tuple[int, int, int]]:
        """Yield the index, start and end of each row group that overlaps a byte range."""
        for group, (group_start, group_end) in enumerate(pairwise(self.places)):
            if not (group_start >= end or group_start < start >= group_end):
                yield group, group_start, group_end

    def add_range_index(self, schema: Any, columns: tuple[str, ...]) -> None:
        """Add a column for a named ``RangeIndex``, which pandas stores only as metadata.

        As in pandas, the index is ignored if its length differs from the file's row count, which
        means that the metadata was copied from a larger table.
        """
        try:
            metadata = schema.pandas_metadata or {}
        except ValueError:
            # The metadata is not valid JSON, but the columns are still readable.
            return
        for index in metadata.get("index_columns", ()):
            if not isinstance(index, dict) or index.get("name") is None:
                continue
            name = str(index["name"])
            values = range(index["start"], index["stop"], index["step"])
            if name in self.names or (columns and name not in columns):
                continue
            if len(values) == sum(map(self.row_count, range(len(self.places) - 1))):
                self.names = [*self.names, name]
                self._index = (name, values)

    def _append_index_column(self, group: int, batches: Iterator[Any]) -> Iterator[Any]:
        """Yield a row group's batches, with the column from :meth:`add_range_index` appended."""
        if self._index is None:
            yield from batches
            return
        pa = import_pyarrow()
        name, values = self._index
        row = sum(map(self.row_count, range(group)))
        for batch in batches:
            yield batch.append_column(name, pa.array(values[row : row + len(batch)], pa.int64()))
            row += len(batch)

    def parts(self, split_count: int, group_parts: int) -> list[tuple[int, int]]:
        """Return the offset and first row of each of about ``split_count`` even splits."""
        size = self.places[-1]
        boundaries: list[tuple[int, int]] = []
        number = 0
        for group, (start, end) in enumerate(pairwise(self.places)):
            for part in range(group_parts):
                offset = start + (end - start) * part // group_parts
                row = number + self._row_at_offset(group, offset)
                if not boundaries or row > boundaries[-1][1]:
                    boundaries.append((offset, row))
            number += self.row_count(group)
        # Drop the boundaries that have no rows after them.
        while boundaries and boundaries[-1][1] >= number:
            boundaries.pop()
        chosen: list[tuple[int, int]] = []
        for part in range(split_count):
            at = bisect_left(boundaries, (size * part // split_count, 0))
            if at < len(boundaries) and (not chosen or boundaries[at] > chosen[-1]):
                chosen.append(boundaries[at])
        return chosen

    def batches(
        self, start: int, end: int, chunk_bytes: int, rows_max: int
    ) -> Iterator[tuple[Any, int]]:
        """Yield the record batches between two offsets, each with its end offset.

        Columns that ``save`` wrote are restored to their original value types.
        """
        # Imported lazily, because the module needs pyarrow.
        from map_reduce.writers.type_metadata import (
            has_original_type,
            restore_batch,
            restore_offsets,
        )

        has_type_metadata = any(map(has_original_type, self.schema))
        for group, group_start, group_end in self._list_groups(start, end):
            rows = self.row_count(group)
            row = 0
            from_row = self._row_at_offset(group, start) if group_start < start else 0
            to_row = self._row_at_offset(group, end) if end < group_end else rows
            if from_row >= to_row:
                continue
            for batch in self._append_index_column(group, self.read(group, chunk_bytes, rows_max)):
                skipped = max(0, from_row - row)
                wanted = batch.slice(skipped, max(0, to_row - row - skipped))
                row += batch.num_rows
                if wanted.num_rows:
                    wanted = restore_offsets(wanted) if self._has_offsets else wanted
                    wanted = restore_batch(wanted) if has_type_metadata else wanted
                    yield wanted, group_start + (group_end - group_start) * min(row, to_row) // rows
                if row >= to_row:
                    break

    def _row_at_offset(self, group: int, offset: int) -> int:
        """Return the index, within a row group, of the row that an offset represents."""
        start, end = self.places[group : group + 2]
        return (offset - start) * self.row_count(group) // max(1, end - start)


class _ParquetTable(TableFile):
    def __init__(
        self, source: _PyarrowSource, file_size: int, columns: tuple[str, ...], is_remote: bool
    ):
        from pyarrow import parquet

        buffer_bytes = REMOTE_BUFFER_BYTES if is_remote else BUFFER_BYTES
        opened = partial(parquet.ParquetFile, source, buffer_size=buffer_bytes, pre_buffer=False)
        self._file = opened()
        self._open = opened
        self._source = source
        self._columns = list(columns) or None
        self.names = self._file.schema_arrow.names
        metadata = self._file.metadata
        self._groups = [metadata.row_group(at) for at in range(metadata.num_row_groups)]
        sizes = [
            sum(group.column(at).total_compressed_size for at in range(group.num_columns))
            for group in self._groups
        ]
        super().__init__(file_size, sizes)
        self._int96: list[str] = []
        if any(column.physical_type == "INT96" for column in self._file.schema):
            self._coarse = opened(metadata=metadata, coerce_int96_timestamp_unit="us")
            from map_reduce.readers.tables.int96 import overflowing_columns

            can_overflow = overflowing_columns(self._file, self._coarse)
            self._int96 = [name for name in can_overflow if not columns or name in columns]
        schema = self._file.schema_arrow
        self._set_schema(schema)
        self.metadata = schema.metadata
        self.add_range_index(schema, columns)

    def row_count(self, group: int) -> int:
        return int(self._groups[group].num_rows)

    def select(self, columns: tuple[str, ...]) -> None:
        self._columns = list(columns)
        self._int96 = [name for name in self._int96 if name in columns]

    def keep_dictionaries(self, columns: list[str]) -> None:
        def has_few_values(column: str) -> bool:
            chunks = self._list_chunks(column)
            size = sum(chunk.total_uncompressed_size for chunk in chunks)
            return bool(size < CODE_BYTES_MAX * sum(chunk.num_values for chunk in chunks))

        if chosen := [*filter(has_few_values, columns)]:
            self._file = self._open(metadata=self._file.metadata, read_dictionary=chosen)

    def plan_requests(self, file: RangeSource, start: int, end: int, run_bytes: int) -> None:
        names = {*(self.names if self._columns is None else self._columns)}
        leaves = [at for at, path in enumerate(self._file.reader.column_paths) if path[0] in names]
        chunks: list[range] = []
        shared_groups = []
        for group, group_start, group_end in self._list_groups(start, end):
            own = [_locate_chunk(self._groups[group].column(at), self.places[-1]) for at in leaves]
            is_partial = group_start < start or end < group_end
            is_shared = is_partial and group_end - group_start > SHARED_BYTES_MIN
            if not is_shared and sum(map(len, own)) <= run_bytes:
                chunks += own
            elif DOWNLOADS.get():
                shared_groups.append(own)
            else:
                # Larger chunks are read one buffer at a time.
                chunks += (one for one in own if len(one) <= min(run_bytes, REMOTE_BUFFER_BYTES))
        self._source.read_at = ChunkReader(file, chunks, shared_groups, run_bytes).read_at

    def _list_chunks(self, column: str) -> list[Any]:
        """Return a column's chunk metadata for each row group, or [] if the column is nested."""
        found = [at for at, leaf in enumerate(self._file.schema) if leaf.path == column]
        return [group.column(found[0]) for group in self._groups] if len(found) == 1 else []

    def read(self, group: int, chunk_bytes: int, rows_max: int) -> Iterator[Any]:
        row_bytes = self._groups[group].total_byte_size // self.row_count(group) + 1
        rows = max(1, min(rows_max, (self._first_bytes or chunk_bytes) // row_bytes))
        options = {"batch_size": rows, "row_groups": [group], "use_threads": False}
        batches: Iterator[Any] = self._file.iter_batches(columns=self._columns, **options)
        if not self._int96:
            rows_max = min(rows_max, chunk_bytes // row_bytes)
            return (
                self._iter_adaptive_batches(batches, chunk_bytes, rows_max)
                if self._first_bytes
                else batches
            )
        from map_reduce.readers.tables.int96 import is_from_pyarrow, repair_overflows

        coarse = self._coarse.iter_batches(columns=self._int96, **options)
        return repair_overflows(batches, coarse, from_pyarrow=is_from_pyarrow(self._file))

    def _iter_adaptive_batches(
        self, batches: Iterator[Any], chunk_bytes: int, rows_max: int
    ) -> Iterator[Any]:
        """Yield the batches, using the size of each to choose the length of the next."""
        for batch in batches:
            rows = chunk_bytes * batch.num_rows // (batch_bytes(batch) + 1)
            self._file.reader.set_batch_size(max(1, min(rows_max, rows)))
            yield batch


def _locate_chunk(chunk: Any, file_size: int) -> range:
    start = chunk.dictionary_page_offset or chunk.data_page_offset
    # Clamp the range to the file, because the metadata might be corrupt.
    return range(file_size)[start : start + chunk.total_compressed_size]


class _ArrowTable(TableFile):
    def __init__(self, source: _PyarrowSource, file_size: int, columns: tuple[str, ...]) -> None:
        pa = import_pyarrow()
        whole = pa.ipc.open_file(source)
        self._set_schema(whole.schema)
        self.names = whole.schema.names
        self._order = [name for name in columns if name in self.names] if columns else None
        wanted = sorted(self.names.index(name) for name in self._order or ())
        self._first = pa.ipc.open_file(source, options=pa.ipc.IpcReadOptions(included_fields=[0]))
        options = pa.ipc.IpcReadOptions(included_fields=wanted, use_threads=False)
        self._file = pa.ipc.open_file(source, options=options)
        self._rows: dict[int, int] = {}
        super().__init__(file_size, [1] * whole.num_record_batches)
        self.add_range_index(whole.schema, columns)

    def row_count(self, group: int) -> int:
        if group not in self._rows:
            self._rows[group] = self._first.get_batch(group).num_rows
        return self._rows[group]

    def select(self, columns: tuple[str, ...]) -> None:
        self._order = [name for name in columns if name in self.schema.names]

    def read(self, group: int, chunk_bytes: int, rows_max: int) -> Iterator[Any]:
        batch = self._file.get_batch(group)
        if self._order is not None:
            batch = batch.select(self._order)
        rows = max(1, min(rows_max, chunk_bytes // (batch_bytes(batch) // batch.num_rows + 1)))
        for start in range(0, batch.num_rows, rows):
            yield batch.slice(start, rows)


def open_table(
    file: OpenFile | RangeSource, split: FileText, columns: tuple[str, ...]
) -> TableFile:
    """Open a Parquet or Arrow file.

    Raises:
        InputUnreadableError: the file has another format, or a requested column is missing.
    """
    path = split.path
    size = split.file_size
    is_remote = not isinstance(file, OpenFile)
    # Parquet has the same magic bytes at both ends. The footer is needed anyway, so checking the
    # end saves a request.
    ends_as_parquet = is_remote and file.read_at(max(0, size - 4), 4) == b"PAR1"
    first = b"PAR1" if ends_as_parquet else file.read_at(0, 512)
    source = _PyarrowSource(file, size)
    import_pyarrow()
    with translating_arrow_errors(path):
        if first.startswith(b"PAR1"):
            table: _ParquetTable | _ArrowTable = _ParquetTable(source, size, columns, is_remote)
        elif first.startswith(b"ARROW1"):
            table = _ArrowTable(source, size, columns)
        else:
            packing = detect_compression(first, path)
            hint = "if it is text, pass Csv(…)"
            if packing:
                hint = f"it is compressed with {packing}; unpack it first"
            for magic, name, reader in _OTHER_TABLES:
                if first.startswith(magic):
                    hint = f"it is {name}; pass pyarrow.{reader}"
            raise InputUnreadableError(f"{path!r} is neither a Parquet nor an Arrow file: {hint}")
    if len({*table.names}) < len(table.names):
        duplicate = next(name for name in table.names if table.names.count(name) > 1)
        raise InputUnreadableError(f"{path!r} has several columns named {duplicate!r}; rename them")
    available = {*table.names, *parse_partition_columns(path, columns, table.names)}
    spelled = tuple(find_name(name, available) or name for name in columns)
    if spelled != columns and len({*spelled}) == len({*columns}):
        respelled = open_table(file, split, spelled)
        respelled.wanted_names = dict(zip(spelled, columns, strict=True))
        return respelled
    if missing := [name for name in columns if name not in available]:
        raise InputUnreadableError(
            f"{path!r} has no column {missing[0]!r}; it has {', '.join(map(repr, table.names))}. "
            "If only some files have it, omit columns= and write "
            f"map(lambda row: {{{missing[0]!r}: None, **row}})"
        )
    return table


@contextmanager
def translating_arrow_errors(path: str) -> Iterator[None]:
    """Convert pyarrow's exceptions to an InputUnreadableError that names the file."""
    try:
        yield
    except (MapReduceError, MemoryError):
        raise
    except Exception as error:
        # pyarrow raises several exception types.
        if isinstance(error, OSError) and error.errno:
            raise InputUnreadableError(f"cannot read {path!r}: {error}") from error
        raise InputUnreadableError(f"{path!r} is damaged or incomplete: {error}") from error
