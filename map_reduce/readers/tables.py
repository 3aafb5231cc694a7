"""Reads rows of Parquet and Arrow files with pyarrow.

Such a file stores rows in groups, and lists their positions at its end. To cut it like text, each
place in the file represents a row: the groups cover its whole length, each in proportion to its
data, with its rows spread evenly. So a part of the file has the rows between its two ends, and no
row numbers have to be sent::

    file    ├──────────────┬───────────────────────┤     places 0 … size
    groups        0        │           1
    rows    0     20     40│40                   90
    parts   ├───────┼──────┼───────────┼───────────┤

Pages inside a group cannot be found separately. So a worker whose part begins inside a group reads
the group's first rows too, and skips them. That is fast compared to making dicts of rows.

Data from a file is passed on in *frames*, here and in the ring: the number of rows and bytes, and
the bytes of an Arrow stream with the rows.

This module is imported only if there are tables to read.
"""

from __future__ import annotations

import re
import struct
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import accumulate, pairwise
from types import ModuleType
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from map_reduce.errors import InputUnreadableError, MapReduceError
from map_reduce.messages.splits import FileText
from map_reduce.readers.frames import bad_row_error, rows_of
from map_reduce.readers.lines import FoundRecords, Lines, PieceAt, RecordKind, Undecodable
from map_reduce.readers.storage.compression import packing_of

if TYPE_CHECKING:
    from map_reduce.readers.storage.local import OpenFile

GROUP_PARTS_MAX = 8
"""How many parts a group is cut into. For each part, a worker also reads the ones before it."""

ROWS_MAX = 1 << 12
"""How many rows are dicts at a time."""

BATCH_ROWS_MAX = 1 << 16
BATCH_FACTOR = 32
"""Batches are this many times larger than the pieces in which text is read."""

BUFFER_BYTES = 1 << 20
FAR_BUFFER_BYTES = 8 << 20
"""How much to read at a time for each column. More for stores, where each read is a request."""

_OTHER_TABLES = (
    (b"ORC", "an ORC file", "orc.read_table(path)"),
    (b"FEA1", "an old Feather file", "feather.read_table(path)"),
    (b"\xff\xff\xff\xff", "an Arrow stream", "ipc.open_stream(path).read_all()"),
)

_HEAD = struct.Struct("<QQ")


class TableRows(RecordKind):
    """Rows as dicts by column names."""

    unit = "row"
    is_text = False
    is_table = True
    follows_lines = False
    batches = False

    def parts(self, file: OpenFile, whole: FileText, pieces: int) -> list[tuple[int, int]]:
        """About ``pieces`` even parts, each as (place, number of the first row)."""
        table = _opened(file, whole, self.rows.columns)
        return table.parts(pieces, 1 if self.batches else GROUP_PARTS_MAX)

    def pieces(self, file: OpenFile, split: FileText, piece_bytes: int) -> Iterator[PieceAt]:
        """Yield the rows of a split as frames of about ``piece_bytes`` or more."""
        table = _opened(file, split, self.rows.columns)
        from map_reduce.readers.arrow_values import simplified  # needs pyarrow, which is there now

        of_folders = columns_of_folders(
            split.path, self.rows.columns or None, table.names, self.rows.texts
        )
        if self.batches:
            piece_bytes, rows_max = BATCH_FACTOR * piece_bytes, BATCH_ROWS_MAX
        else:
            rows_max = ROWS_MAX
        held: list[Any] = []
        held_bytes = held_place = place = 0
        with _named_damage(split.path):
            for batch, place in table.batches(split.start, split.end, piece_bytes, rows_max):
                for name, value in of_folders.items():
                    column = arrow().repeat(value, batch.num_rows)
                    batch = batch.append_column(name, column)
                rows = batch if self.batches else simplified(batch)
                if held and rows.schema != held[0].schema:  # units of time depend on the values
                    yield _frame(held), held_place - split.start
                    held, held_bytes = [], 0
                held.append(rows)
                held_bytes, held_place = held_bytes + _bytes_of(batch), place
                if held_bytes >= piece_bytes:
                    yield _frame(held), place - split.start
                    held, held_bytes = [], 0
            if held:
                yield _frame(held), place - split.start

    def whole(self, lines: Lines, pieces: Iterable[PieceAt]) -> Iterator[PieceAt]:
        """Yield complete frames. Those of a block come in pieces of any size."""
        held = bytearray()
        for data, bytes_in in pieces:
            if not held and len(data) >= _HEAD.size and len(data) == _length(data):
                yield data, bytes_in
                continue
            held += data
            while len(held) >= _HEAD.size and len(held) >= (end := _length(held)):
                yield bytes(held[:end]), bytes_in
                del held[:end]

    def read(
        self, lines: Lines, pieces: Iterable[PieceAt], first_line: int
    ) -> Iterator[FoundRecords]:
        number = first_line
        for frame, bytes_in in self.whole(lines, pieces):
            for batch in _batches(frame):
                if self.batches:
                    yield [number], [batch], bytes_in
                else:
                    for start in range(0, batch.num_rows, ROWS_MAX):
                        rows = _dicts(lines, batch.slice(start, ROWS_MAX), number + start)
                        yield range(number + start, number + start + len(rows)), rows, bytes_in
                number += batch.num_rows

    def count(self, lines: Lines, data: bytes) -> int:
        rows = at = 0
        while at < len(data):
            some, size = _HEAD.unpack_from(data, at)
            rows += some
            at += _HEAD.size + size
        return rows


class TableBatches(TableRows):
    """Many rows at a time, as record batches of pyarrow."""

    batches = True


def _dicts(lines: Lines, batch: Any, first_row: int) -> list[Any]:
    """Return the rows of a batch; :class:`Undecodable` for bad ones, if ``lines`` keep those."""
    from map_reduce.readers.arrow_values import column_values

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


# ---------------------------------------------------------------------- frames


def _frame(batches: list[Any]) -> bytes:
    pa = arrow()
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, batches[0].schema) as stream:
        for batch in batches:
            stream.write_batch(batch)
    data = sink.getvalue()
    return b"".join((_HEAD.pack(sum(batch.num_rows for batch in batches), data.size), data))


def _bytes_of(batch: Any) -> int:
    try:
        return int(batch.nbytes)
    except arrow().ArrowException:  # some releases fail for a part of some types
        return int(batch.get_total_buffer_size())


def _length(frame: bytes | bytearray) -> int:
    return _HEAD.size + int(_HEAD.unpack_from(frame)[1])


def _batches(frame: bytes) -> Iterator[Any]:
    pa = arrow()
    with pa.ipc.open_stream(pa.py_buffer(frame).slice(_HEAD.size)) as stream:
        yield from stream


def arrow(for_what: str = "to read Parquet and Arrow files") -> ModuleType:
    """Import pyarrow. Raises InputUnreadableError if it is not installed."""
    try:
        import pyarrow
    except ImportError as error:
        raise InputUnreadableError(
            f"{for_what}, run pip install 'map-reduce[parquet]' on every node ({error})"
        ) from error
    found: ModuleType = pyarrow
    return found


# ---------------------------------------------------------------------- folders


_OF_FOLDER = re.compile(r"([^/=]+)=([^/]*)/")
_WHOLE = re.compile(r"0|-?[1-9]\d{0,17}")
_NOTHING = "__HIVE_DEFAULT_PARTITION__"


def texts_in_folders(paths: Iterable[str]) -> tuple[str, ...]:
    """The columns in the names of folders that are numbers in some paths, and text in others."""
    kinds: dict[str, set[type]] = {}
    for folder in {path.rpartition("/")[0] for path in paths}:
        for name, value in columns_of_folders(f"{folder}/", None, ()).items():
            kinds.setdefault(name, set()).add(type(value))
    return tuple(sorted(name for name, found in kinds.items() if found >= {int, str}))


def columns_of_folders(
    path: str, wanted: Sequence[str] | None, known: Sequence[str], texts: Sequence[str] = ()
) -> dict[str, int | str | None]:
    """The columns in the names of folders, such as ``year=2024/month=2/``. Spark, Dask and others
    leave these columns out of the files.

    Args:
        wanted: names of columns; None: all.
        known: the columns in the file itself.
        texts: see :func:`texts_in_folders`.
    """
    found: dict[str, int | str | None] = {}
    for name, text in _OF_FOLDER.findall(path):
        name, text = unquote(name), unquote(text)
        if name not in known and (wanted is None or name in wanted):
            is_number = _WHOLE.fullmatch(text) and name not in texts
            found[name] = int(text) if is_number else text
            if text == _NOTHING:
                found[name] = None
    return found


# ---------------------------------------------------------------------- files


class _Source:
    """A file, with the methods that pyarrow needs."""

    closed = False

    def __init__(self, file: OpenFile, size: int) -> None:
        self._file = file
        self._size = size
        self._position = 0

    def read(self, size: int = -1, /) -> bytes:
        left = max(0, self._size - self._position)
        data = self._file.read_at(self._position, left if size < 0 else min(size, left))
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
        """Does nothing: the code that opened the file closes it."""


class _Table:
    """The groups of a file.

    Args:
        sizes: the size of each group, in any unit.

    Attributes:
        names: the names of its columns.
    """

    names: list[str]
    _index: tuple[str, range] | None = None

    def __init__(self, file_size: int, sizes: list[int]) -> None:
        sizes = [max(1, size) for size in sizes]
        total = sum(sizes) or 1
        self.places = [file_size * before // total for before in accumulate(sizes, initial=0)]

    def rows(self, group: int) -> int:
        raise NotImplementedError

    def read(self, group: int, piece_bytes: int, rows_max: int) -> Iterator[Any]:
        """Yield the record batches of a group."""
        raise NotImplementedError

    def add_range_index(self, schema: Any, columns: tuple[str, ...]) -> None:
        """Make a column of a named ``RangeIndex``, which pandas stores only as metadata.

        As in pandas, it is ignored if the file has another number of rows: then the metadata was
        copied from a larger table.
        """
        try:
            described = schema.pandas_metadata or {}
        except ValueError:  # it is not JSON, but the columns themselves can be read
            return
        for index in described.get("index_columns", ()):
            if not isinstance(index, dict) or index.get("name") is None:
                continue
            name, values = str(index["name"]), range(index["start"], index["stop"], index["step"])
            if name in self.names or (columns and name not in columns):
                continue
            if len(values) == sum(map(self.rows, range(len(self.places) - 1))):
                self.names, self._index = [*self.names, name], (name, values)

    def _indexed(self, group: int, batches: Iterator[Any]) -> Iterator[Any]:
        """Yield the batches of a group, with the column of :meth:`add_range_index`."""
        if self._index is None:
            yield from batches
            return
        pa, (name, values) = arrow(), self._index
        row = sum(map(self.rows, range(group)))
        for batch in batches:
            yield batch.append_column(name, pa.array(values[row : row + len(batch)], pa.int64()))
            row += len(batch)

    def parts(self, pieces: int, group_parts: int) -> list[tuple[int, int]]:
        """About ``pieces`` even parts, each as (place, number of the first row)."""
        size = self.places[-1]
        cuts: list[tuple[int, int]] = []
        number = 0
        for group, (start, end) in enumerate(pairwise(self.places)):
            for part in range(group_parts):
                place = start + (end - start) * part // group_parts
                row = number + self._row(group, place)
                if not cuts or row > cuts[-1][1]:
                    cuts.append((place, row))
            number += self.rows(group)
        while cuts and cuts[-1][1] >= number:  # nothing follows
            cuts.pop()
        found: list[tuple[int, int]] = []
        for part in range(pieces):
            at = bisect_left(cuts, (size * part // pieces, 0))
            if at < len(cuts) and (not found or cuts[at] > found[-1]):
                found.append(cuts[at])
        return found

    def batches(
        self, start: int, end: int, piece_bytes: int, rows_max: int
    ) -> Iterator[tuple[Any, int]]:
        """Yield the record batches between two places, each with the place after it."""
        for group, (begin, after) in enumerate(pairwise(self.places)):
            if begin >= end or begin < start >= after:
                continue
            rows = self.rows(group)
            row = 0
            from_row = self._row(group, start) if begin < start else 0
            to_row = self._row(group, end) if end < after else rows
            if from_row >= to_row:
                continue
            for batch in self._indexed(group, self.read(group, piece_bytes, rows_max)):
                skipped = max(0, from_row - row)
                some = batch.slice(skipped, max(0, to_row - row - skipped))
                row += batch.num_rows
                if some.num_rows:
                    yield some, begin + (after - begin) * min(row, to_row) // rows
                if row >= to_row:
                    break

    def _row(self, group: int, place: int) -> int:
        start, end = self.places[group : group + 2]
        return (place - start) * self.rows(group) // max(1, end - start)


class _ParquetTable(_Table):
    def __init__(self, source: _Source, file_size: int, columns: tuple[str, ...], far: bool):
        from pyarrow import parquet

        buffer_bytes = FAR_BUFFER_BYTES if far else BUFFER_BYTES
        opened = partial(parquet.ParquetFile, source, buffer_size=buffer_bytes, pre_buffer=False)
        self._file = opened()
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
            from map_reduce.readers.int96 import doubtful_columns

            doubtful = doubtful_columns(self._file, self._coarse)
            self._int96 = [name for name in doubtful if not columns or name in columns]
        self.add_range_index(self._file.schema_arrow, columns)

    def rows(self, group: int) -> int:
        return int(self._groups[group].num_rows)

    def read(self, group: int, piece_bytes: int, rows_max: int) -> Iterator[Any]:
        row_bytes = self._groups[group].total_byte_size // self.rows(group) + 1
        rows = max(1, min(rows_max, piece_bytes // row_bytes))
        options = {"batch_size": rows, "row_groups": [group], "use_threads": False}
        batches: Iterator[Any] = self._file.iter_batches(columns=self._columns, **options)
        if not self._int96:
            return batches
        from map_reduce.readers.int96 import is_from_pyarrow, with_right_units

        coarse = self._coarse.iter_batches(columns=self._int96, **options)
        return with_right_units(batches, coarse, from_pyarrow=is_from_pyarrow(self._file))


class _ArrowTable(_Table):
    def __init__(self, source: _Source, file_size: int, columns: tuple[str, ...]) -> None:
        pa = arrow()
        whole = pa.ipc.open_file(source)
        self.names = whole.schema.names
        self._order = [name for name in columns if name in self.names] if columns else None
        wanted = sorted(self.names.index(name) for name in self._order or ())
        self._first = pa.ipc.open_file(source, options=pa.ipc.IpcReadOptions(included_fields=[0]))
        options = pa.ipc.IpcReadOptions(included_fields=wanted, use_threads=False)
        self._file = pa.ipc.open_file(source, options=options)
        self._rows: dict[int, int] = {}
        super().__init__(file_size, [1] * whole.num_record_batches)
        self.add_range_index(whole.schema, columns)

    def rows(self, group: int) -> int:
        if group not in self._rows:
            self._rows[group] = self._first.get_batch(group).num_rows
        return self._rows[group]

    def read(self, group: int, piece_bytes: int, rows_max: int) -> Iterator[Any]:
        batch = self._file.get_batch(group)
        if self._order is not None:
            batch = batch.select(self._order)
        rows = max(1, min(rows_max, piece_bytes // (_bytes_of(batch) // batch.num_rows + 1)))
        for start in range(0, batch.num_rows, rows):
            yield batch.slice(start, rows)


def _opened(file: OpenFile, split: FileText, columns: tuple[str, ...]) -> _Table:
    """Open a file. Raises InputUnreadableError if it is no such file, or lacks columns."""
    from map_reduce.readers.storage.local import OpenFile

    path, size = split.path, split.file_size
    first = file.read_at(0, 512)
    source = _Source(file, size)
    arrow()
    with _named_damage(path):
        if first.startswith(b"PAR1"):
            far = not isinstance(file, OpenFile)
            table: _ParquetTable | _ArrowTable = _ParquetTable(source, size, columns, far)
        elif first.startswith(b"ARROW1"):
            table = _ArrowTable(source, size, columns)
        else:
            packing = packing_of(first, path)
            what = "it may be text; then pass Csv(…)"
            if packing:
                what = f"it is compressed with {packing}; unpack it first"
            for magic, name, reader in _OTHER_TABLES:
                if first.startswith(magic):
                    what = f"it is {name}; pass pyarrow.{reader}"
            raise InputUnreadableError(f"{path!r} is neither a Parquet nor an Arrow file: {what}")
    if len({*table.names}) < len(table.names):
        twice = next(name for name in table.names if table.names.count(name) > 1)
        raise InputUnreadableError(f"{path!r} has several columns {twice!r}; rename them")
    told = {*table.names, *columns_of_folders(path, columns, table.names)}
    if missing := [name for name in columns if name not in told]:
        raise InputUnreadableError(
            f"{path!r} has no column {missing[0]!r}; it has {', '.join(map(repr, table.names))}"
        )
    return table


@contextmanager
def _named_damage(path: str) -> Iterator[None]:
    try:
        yield
    except (MapReduceError, MemoryError):
        raise
    except Exception as error:  # of pyarrow, which has several kinds
        if isinstance(error, OSError) and error.errno:
            raise InputUnreadableError(f"cannot read {path!r}: {error}") from error
        raise InputUnreadableError(f"{path!r} is damaged, or not complete: {error}") from error
