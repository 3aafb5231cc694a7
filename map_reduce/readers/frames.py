"""Converts the rows of a data frame or an Arrow stream to dicts.

pandas, Polars and pyarrow can all export a frame in the Arrow format. The client reads the
exported data and sends it column by column. Workers convert it to dicts in batches, and need these
libraries only for values that have no native Python type, such as periods.

pandas columns of Python objects bypass Arrow, which would coerce the objects to a single type.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence, Sized
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import repeat
from operator import eq
from types import NoneType
from typing import Any

from map_reduce.errors import InputTypeError, InputUnreadableError, shortened
from map_reduce.util.native import compiled, kinds_of

BATCH_ROWS = 1 << 12

SMALL_FRAME_ROWS_MAX = 50
"""Number of rows up to which Python converts a frame with dates and gaps faster than Arrow."""

_UNIFORM_OBJECTS = ("string", "bytes", "boolean", "empty")
"""Results of pandas' ``infer_dtype`` for object columns that Arrow stores unchanged."""

_NATIVE_TYPES = frozenset((str, int, float, bool, bytes, NoneType, date, datetime, time, timedelta))
"""Types of cells that need no conversion, except for NaN, which is not equal to itself."""


def is_frame(data: object) -> bool:
    """Return whether ``data`` is a data frame, as opposed to a single column or another object."""
    return hasattr(data, "__arrow_c_stream__") and hasattr(data, "columns")


def open_if_stream(data: Any) -> Any:
    """Return a lazy iterator over the items of an Arrow stream. Return any other data unchanged.

    The items are rows, unless iterating over the object yields other picklable items, such as the
    values of a Series or the batches of a pyarrow reader.
    """
    kind = type(data)
    if not hasattr(kind, "__arrow_c_stream__"):
        return data
    has_items = hasattr(kind, "__iter__") or hasattr(kind, "__getitem__") or is_frame(data)
    # The items of arro3 and nanoarrow objects cannot be pickled.
    if not has_items or _get_library_name(data) in ("arro3", "nanoarrow"):
        return _read_stream(data)
    return data


def _read_stream(stream: Any) -> Iterator[Any]:
    """Yield the rows of an Arrow stream, holding one record batch in memory at a time."""
    from map_reduce.readers.tables.pyarrow_import import import_pyarrow

    pa = import_pyarrow("to read an Arrow stream")
    try:
        batches = pa.RecordBatchReader.from_stream(stream)
    except (OSError, RuntimeError, ValueError) as error:
        raise InputUnreadableError(
            f"the Arrow stream cannot be opened: {error}. Pass a stream of a table that has not "
            "been read yet"
        ) from error
    for batch in batches:
        for part in pa.table(batch).to_batches(BATCH_ROWS):
            columns, problems = DataFrameRows.of(part)._values(to_pickle=False)
            # An iterator's items cannot be marked as bad records, so the error is raised here.
            if problems:
                raise InputUnreadableError(
                    f"a row of the Arrow stream cannot be read: {min(problems.values())}. Exclude "
                    "this column or such rows where the stream is made"
                )
            yield from rows_of(batch.schema.names, columns)


def lazy_frame_method(data: object) -> str:
    """Return the name of the method that computes a lazy frame (Dask's, for example), or ""."""
    kind = type(data)
    methods = [name for name in ("collect", "compute") if hasattr(kind, name)]
    return methods[0] if methods and hasattr(kind, "columns") else ""


def rows_of(names: list[Any], columns: list[list[Any]]) -> list[dict[Any, Any]]:
    """Transpose columns into one dict per row. Unpickling a :class:`DataFrameRows` calls this."""
    if compiled is not None:
        return compiled.rows_of(tuple(names), tuple(map(tuple, columns)))
    return [dict(row) for row in map(zip, repeat(names), zip(*columns, strict=True))]


def list_small_frame(frame: Any) -> list[dict[Any, Any]] | None:
    """Return the same rows as :class:`DataFrameRows` for a small, plain pandas frame, or else None.

    All cells are converted like those of an object column, which avoids a Series and an Arrow array
    for each column.
    """
    if not is_pandas(frame) or len(frame) > SMALL_FRAME_ROWS_MAX:
        return None
    index = frame.index
    names = frame.columns.tolist()
    if index.name is not None or index.dtype.kind != "i" or len({*names}) < len(names):
        return None
    # The method is private, but pandas' public ways to get a column or its dtype build a Series.
    if not (names and hasattr(type(frame), "_iter_column_arrays")):
        return None
    columns = []
    for array in frame._iter_column_arrays():
        cells = array.astype(object).tolist()
        if not (kinds_of(cells) <= {int, float, bool, str} and all(map(eq, cells, cells))):
            cells = _python_values(cells)
            if not (_is_plain_dtype(array.dtype) and kinds_of(cells) <= _NATIVE_TYPES):
                return None
        columns.append(cells)
    return rows_of(names, columns)


def _is_plain_dtype(dtype: Any) -> bool:
    # Arrow treats the other extension types differently: it replaces time zones, for example.
    if type(dtype).__module__.startswith("numpy"):
        return dtype.kind in "biufMO"
    return type(dtype).__name__ in ("StringDtype", "Int64Dtype")


class RowsWithBadRecords(list[Any]):
    """A list of frame rows that includes :class:`~map_reduce.readers.text.lines.Undecodable`."""

    def error(self) -> InputUnreadableError:
        """Return the error to raise if the job does not skip bad records."""
        bad = next(row for row in self if type(row) is not dict)
        return bad_row_error(bad.data, bad.reason)


def bad_row_error(place: str, reason: str) -> InputUnreadableError:
    """Return the error for a row with a value that Python cannot represent."""
    return InputUnreadableError(
        f"{place} (counted from 0) cannot be read: {reason}. Exclude this column, or pass "
        'Options(on_bad_record="skip:10") to skip such rows'
    )


class DataFrameRows(Sequence[Any]):
    """A lazy sequence of a data frame's rows.

    Args:
        columns: the columns of the whole frame, as pyarrow arrays or NumPy object arrays.
        fields: the Arrow field of each column, or None for an object column.
        numbers: the positions of these rows in the frame.

    Raises:
        InputTypeError: a column has no Arrow type, or pyarrow is not installed.
        InputUnreadableError: a requested row has a value that Python cannot represent.
    """

    def __init__(
        self, names: list[Any], fields: list[Any], columns: list[Any], numbers: range
    ) -> None:
        self._names = names
        self._fields = fields
        self._columns = columns
        self._numbers = numbers

    @classmethod
    def of(cls, frame: Any) -> DataFrameRows:
        from map_reduce.readers.tables.pyarrow_import import import_pyarrow

        try:
            pa = import_pyarrow("to map the rows of a data frame")
        except InputUnreadableError as error:
            raise InputTypeError(f"{error}, or pass {_rows_hint(frame)}") from error
        from map_reduce.readers.tables.arrow_values import simplify

        _check_columns(frame)
        if is_pandas(frame):
            named = _get_columns_and_index(frame)
            columns = [_pandas_column(pa, frame, name, column) for name, column in named.items()]
            fields = [pa.field("", c.type) if hasattr(c, "type") else None for c in columns]
            return cls([*named], fields, columns, range(len(frame)))
        table = _arrow_table(pa, frame)
        for field in table.schema:
            if "month_day_nano_interval" in str(field.type):
                raise _unsupported_error(frame, field.name, "its intervals cannot be pickled")
        numbers = range(table.num_rows)
        table = simplify(table)
        return cls(table.column_names, [*table.schema], table.columns, numbers)

    def __len__(self) -> int:
        return len(self._numbers)

    def __getitem__(self, at: Any) -> Any:
        if isinstance(at, slice):
            start, stop, step = at.indices(len(self))
            if step == 1:
                return DataFrameRows(self._names, self._fields, self._columns, self._numbers[at])
            return [self[row] for row in range(start, stop, step)]
        at = range(len(self))[at]
        return next(iter(self[at : at + 1]))

    def __iter__(self) -> Iterator[Any]:
        for start in range(0, len(self), BATCH_ROWS):
            rows = self[start : start + BATCH_ROWS]._rows()
            if isinstance(rows, RowsWithBadRecords):
                raise rows.error()
            yield from rows

    def __reduce__(self) -> tuple[Any, ...]:
        columns, problems = self._values(to_pickle=True)
        if columns and not problems:
            return rows_of, (self._names, columns)
        rows = self._rows(to_pickle=True)
        return type(rows), ([*rows],)

    def concatenate_rows(self, more: Sized) -> DataFrameRows:
        """Return these rows plus the next ``len(more)`` rows of the frame."""
        numbers = range(self._numbers.start, self._numbers.stop + len(more))
        return DataFrameRows(self._names, self._fields, self._columns, numbers)

    def list_columns(self) -> list[tuple[Any, Any, Any]]:
        """Return each column's name, field and array. Object columns have None and a list."""
        rows = slice(self._numbers.start, self._numbers.start + len(self))
        return [
            (
                name,
                field,
                column[rows] if field is not None else _python_values(column[rows]),
            )
            for name, field, column in zip(self._names, self._fields, self._columns, strict=True)
        ]

    def sample(self, every: int = 1) -> list[tuple[int, Any]]:
        """Return every n-th row with its position in the frame, omitting bad records."""
        parts = [self] if every == 1 else [self[at : at + 1] for at in range(0, len(self), every)]
        pairs = (pair for part in parts for pair in zip(part._numbers, part._rows(), strict=True))
        return [(number, row) for number, row in pairs if type(row) is dict]

    def _rows(self, *, to_pickle: bool = False) -> list[Any]:
        columns, problems = self._values(to_pickle=to_pickle)
        rows = rows_of(self._names, columns) if columns else [{} for _ in self._numbers]
        if not problems:
            return rows
        # Imported lazily, because small jobs do not need this module.
        from map_reduce.readers.text.lines import Undecodable

        marked = RowsWithBadRecords(rows)
        for at, reason in problems.items():
            marked[at] = Undecodable(f"row {self._numbers[at]} of the data frame", reason)
        return marked

    def _values(self, *, to_pickle: bool) -> tuple[list[list[Any]], dict[int, str]]:
        """Return each column's values, and a dict that maps bad rows' indexes to the reasons."""
        from map_reduce.readers.tables.arrow_values import column_values

        problems: dict[int, str] = {}
        columns = [
            cells
            if field is None
            else column_values(name, field, cells, problems, to_pickle=to_pickle)
            for name, field, cells in self.list_columns()
        ]
        return columns, problems


def _check_columns(frame: Any) -> None:
    """Reject frames whose conversion to Arrow would silently lose data.

    Raises:
        InputTypeError: a column name is duplicated, or Polars would export pointers to objects.
    """
    names = frame.schema.names if _get_library_name(frame) == "pyarrow" else frame.columns
    if duplicates := [name for name, count in Counter(names).items() if count > 1]:
        raise InputTypeError(
            f"the data frame has several columns named {duplicates[0]!r}; rename them"
        )
    for name, kind in zip(names, getattr(frame, "dtypes", ()), strict=False):
        if str(kind) == "Object":
            raise _unsupported_error(frame, name, "it contains Python objects")


def _arrow_table(pa: Any, frame: Any) -> Any:
    try:
        return pa.table(frame)
    except Exception as error:
        # pyarrow and the frame libraries raise many exception types. For Polars, convert each
        # column separately to find the one that fails.
        for name in frame.columns if _get_library_name(frame) == "polars" else ():
            try:
                pa.table(frame[[name]])
            except pa.ArrowException as column_error:
                raise _unsupported_error(frame, name, str(column_error)) from error
        raise InputTypeError(
            f"the data frame cannot be converted to Arrow: {shortened(str(error))}. Pass "
            f"{_rows_hint(frame)}"
        ) from error


def _unsupported_error(frame: Any, name: Any, reason: str) -> InputTypeError:
    return InputTypeError(
        f"column {name!r} of the data frame cannot be sent to workers: {shortened(reason)}. "
        f"Convert it to text or numbers, or pass {_rows_hint(frame)}"
    )


def _get_library_name(frame: object) -> str:
    return type(frame).__module__.partition(".")[0]


def _rows_hint(frame: object) -> str:
    """Return a hint on how to convert the frame to rows with its own library."""
    if is_pandas(frame):
        return 'frame.to_dict("records")'
    return "frame.to_dicts()" if _get_library_name(frame) == "polars" else "a list of its rows"


def is_pandas(frame: object) -> bool:
    """Return whether the frame's class is, or inherits from, a pandas class."""
    return any(kind.__module__.partition(".")[0] == "pandas" for kind in type(frame).__mro__)


def _get_columns_and_index(frame: Any) -> dict[Any, Any]:
    """Return a pandas frame's columns and index levels, keyed by name.

    A level that is unnamed, or whose name is taken, gets the name that ``reset_index`` would give
    it. An integer index is omitted if it is unnamed, or if it duplicates the column of the same
    name.
    """
    import pandas

    columns = dict(frame.items())
    is_single = frame.index.nlevels == 1
    for level, name in enumerate(frame.index.names):
        values = frame.index.get_level_values(level)
        if name is None or name in columns:
            is_counter = is_single and pandas.api.types.is_integer_dtype(values)
            if is_counter and (name is None or values.equals(pandas.Index(columns[name]))):
                continue
            name = "index" if is_single else f"level_{level}"
            if name in columns or name in frame.index.names:
                name = f"__index_level_{level}__"
            while name in columns:
                name += "_"
        columns[name] = values
    return columns


def _pandas_column(pa: Any, frame: Any, name: Any, column: Any) -> Any:
    """Convert a pandas column to a pyarrow array, or to a NumPy array if it contains objects."""
    import numpy
    import pandas

    from map_reduce.readers.tables.arrow_values import simplify_column
    from map_reduce.util.library_values import to_native_byte_order

    values = getattr(column.dtype, "categories", column)
    if values.dtype == object and pandas.api.types.infer_dtype(values) not in _UNIFORM_OBJECTS:
        return column.to_numpy(object, copy=True)
    # pyarrow supports only the machine's byte order.
    if isinstance(column.dtype, numpy.dtype) and not column.dtype.isnative:
        column = to_native_byte_order(column.to_numpy())
    try:
        return simplify_column(pa.array(column, from_pandas=True))
    except UnicodeEncodeError:
        # A string contains a lone surrogate, which Arrow cannot store.
        return column.to_numpy(object, copy=True)
    except (pa.ArrowException, TypeError, ValueError) as error:
        raise _unsupported_error(frame, name, str(error)) from error


def _python_values(cells: Iterable[Any]) -> list[Any]:
    """Return a new list with :func:`_python_value` of each cell."""
    values = [*cells]
    if kinds_of(values) <= _NATIVE_TYPES and all(map(eq, values, values)):
        return values
    return [*map(_python_value, values)]


def _python_value(cell: Any) -> Any:
    """Convert a cell of a pandas object column to native Python types, if that is lossless."""
    kind = type(cell)
    if kind in _NATIVE_TYPES:
        return cell if eq(cell, cell) else None
    if kind is Decimal:
        return None if cell.is_nan() else cell
    if kind in (list, tuple):
        return kind(_python_values(cell))
    if kind is dict:
        return {key: _python_value(value) for key, value in cell.items()}
    import numpy
    import pandas

    if kind is numpy.ndarray:
        if cell.dtype.kind in "biu" or (cell.dtype.kind == "f" and not numpy.isnan(cell).any()):
            return cell.tolist()
        return _python_values(cell) if cell.ndim else _python_value(cell[()])
    if pandas.api.types.is_scalar(cell) and pandas.isna(cell):
        return None
    if kind is pandas.Timestamp or kind is numpy.datetime64:
        time = pandas.Timestamp(cell)
        return time if time.nanosecond or not 1 <= time.year <= 9999 else time.to_pydatetime()
    if kind is pandas.Timedelta or kind is numpy.timedelta64:
        span = pandas.Timedelta(cell)
        return span if span.nanoseconds else span.to_pytimedelta()
    return cell.item() if isinstance(cell, numpy.generic) else cell
