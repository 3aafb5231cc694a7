"""Convert results to what files can hold: the few types of JSON and CSV, and columns of Arrow.

Types of NumPy and pandas are recognized by name and methods, so neither library is imported.

In a table, a key is a column, and so is a value. Tuples become several columns, such as ``key_0``
and ``key_1``, or named like the fields of a named tuple; dicts become columns named by their keys.
A column that a result lacks is null.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from datetime import date
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

from map_reduce.errors import ConfigError, OutputError, shortened
from map_reduce.writers.values import encoded, unfit

# ------------------------------------------------------------------ columns of Arrow


def pyarrow() -> Any:
    """Import and return pyarrow. Raises ConfigError if it is not installed."""
    try:
        import pyarrow
    except ImportError as error:
        raise ConfigError(
            f"to have results as a table, run pip install 'map-reduce[parquet]' ({error})"
        ) from error
    return pyarrow


_PLAIN = frozenset((str, float, bool, bytes, date, type(None)))


def fitting(key: Any, value: Any) -> Any:
    """Return the value, if it and its key fit into columns. Raises OutputError otherwise."""
    if not (_is_plain(key) and _is_plain(value)):
        table_of([key], [value])
    return value


def _is_plain(cell: Any) -> bool:
    if type(cell) is tuple:
        return all(map(_is_plain, cell))
    return type(cell) in _PLAIN or (type(cell) is int and cell.bit_length() < 64)


def table_of(keys: Sequence[Any], values: Sequence[Any], names: Sequence[str] | None = None) -> Any:
    """Return a table with a row for each result.

    Args:
        names: new names for all columns.

    Raises:
        ConfigError: the number of names is wrong, or pyarrow is not installed.
        OutputError: the values of a column have no common type; the message names the result.
    """
    pa = pyarrow()
    from map_reduce.writers.arrow_arrays import ERRORS

    columns = _parted("key", keys)
    for name, cells in _parted("value", values).items():
        while name in columns:
            name = f"value_{name}"
        columns[name] = cells
    if names is not None:
        if isinstance(names, str) or len(names) != len(columns):
            raise ConfigError(
                f"the results have {len(columns)} columns ({', '.join(columns)}); {names!r} is "
                "not a list with the same number of names"
            )
        if len(set(names)) < len(names):
            raise ConfigError(f"the names of columns must differ, but they are {names!r}")
        columns = dict(zip(names, columns.values(), strict=True))
    arrays = []
    for name, cells in columns.items():
        try:
            arrays.append(_array(cells))
        except ERRORS as error:
            raise _no_type(name, keys, values, cells, error) from error
    return pa.table(arrays, names=list(columns))


def _array(cells: Sequence[Any]) -> Any:
    from map_reduce.writers.arrow_arrays import exact_array

    try:
        return exact_array(cells)
    except UnicodeEncodeError:  # half a surrogate pair, or an undecodable byte
        return exact_array(
            [
                encoded([cell]).decode("utf-8", "replace") if isinstance(cell, str) else cell
                for cell in cells
            ]
        )


def _parted(name: str, cells: Sequence[Any]) -> dict[str, Sequence[Any]]:
    """Return the columns by name."""
    kinds = set(map(type, cells)) - {type(None)}
    if kinds and all(issubclass(kind, tuple) for kind in kinds):
        rows = [cell or () for cell in cells]
        width = max(map(len, rows))
        [fields, *others] = {getattr(kind, "_fields", None) for kind in kinds}
        if others or not fields:
            fields = [f"{name}_{at}" for at in range(width)]
        return {
            field: [row[at] if at < len(row) else None for row in rows]
            for at, field in enumerate(fields)
        }
    if kinds and all(issubclass(kind, dict) for kind in kinds):
        fields = dict.fromkeys(chain.from_iterable(cell or () for cell in cells))
        if len(set(map(str, fields))) == len(fields):
            return {str(field): [(cell or {}).get(field) for cell in cells] for field in fields}
    return {name: cells}


def _no_type(
    name: str,
    keys: Sequence[Any],
    values: Sequence[Any],
    cells: Sequence[Any],
    error: Exception,
) -> OutputError:
    """Return the error for the first result that does not fit with the earlier ones."""
    from map_reduce.writers.arrow_arrays import ERRORS

    fit, unfit_from = 0, len(cells)
    while unfit_from - fit > 1:
        half = (fit + unfit_from) // 2
        try:
            _array(cells[:half])
            fit = half
        except ERRORS as earlier:
            unfit_from, error = half, earlier
    why = (
        f"column {name!r} cannot hold this value together with the earlier ones "
        f"({shortened(str(error), 150)})"
    )
    return unfit("a row of a table", keys[fit], values[fit], why)


# ----------------------------------------------------------------------
# Parquet files.
#
# The type of a column is only known after all results were read. So a file is written with the
# columns of its first results, and written again if later results have other columns. In the end
# all files of a folder get the same columns, as readers expect.


GROUP_ROWS_MIN = 1 << 17
"""Rows in a group, which are read together, if the file has enough."""


def write_parquet(path: Path, tables: Callable[[], Iterable[Any]]) -> None:
    """Write a file of results.

    Args:
        tables: returns the results as tables, some rows at a time; can be called several times.

    Raises:
        OutputError: the results have no common columns.
        OSError: the file cannot be written.
    """
    given = iter(tables())
    first = next(given, None)
    if first is None:
        first = table_of([], [])
    if not _write(path, chain((first,), given), first.schema):
        schema = _common({table.schema for table in tables()})
        _write(path, (_fitted(table, schema) for table in tables()), schema)


def align(paths: Sequence[Path]) -> None:
    """Give all these files the same columns. Raises as :func:`write_parquet`."""
    pyarrow()
    from pyarrow import parquet

    schemas = {path: parquet.read_schema(path) for path in paths}
    filled = {own for path, own in schemas.items() if parquet.read_metadata(path).num_rows}
    schema = _common(filled or {*schemas.values()}) if schemas else None
    for path, own in schemas.items():
        if own == schema:
            continue
        made = path.with_name(f".{path.name}.parquet.unfinished")
        try:
            with parquet.ParquetFile(path) as file:
                _write(made, (_fitted(table, schema) for table in _groups(file)), schema)
            made.replace(path)
        finally:
            made.unlink(missing_ok=True)


def _groups(file: Any) -> Iterable[Any]:
    return map(file.read_row_group, range(file.num_row_groups))


def _common(schemas: set[Any]) -> Any:
    """Return columns for all results."""
    pa = pyarrow()
    from map_reduce.writers.arrow_arrays import prefer_decimals

    unify = partial(pa.unify_schemas, promote_options="permissive")
    ordered = prefer_decimals(sorted(schemas, key=str))
    try:
        return unify(ordered)
    except pa.ArrowException as error:
        for name in dict.fromkeys(name for schema in ordered for name in schema.names):
            try:
                unify([pa.schema([own.field(name)]) for own in ordered if name in own.names])
            except pa.ArrowException as of_column:
                raise _no_columns(name, of_column) from error
        raise


def _no_columns(name: str, error: Exception) -> OutputError:
    return OutputError(
        f"the results do not fit in common columns: column {name!r} cannot hold all of its values "
        f"({shortened(str(error), 200)}). Return values of one type from reduce, or save the "
        "results in another format"
    )


def _writer(path: Path, schema: Any) -> Any:
    """Open a Parquet file. Raises OutputError if Parquet lacks the type of a column."""
    import pyarrow as pa
    from pyarrow import parquet

    try:
        return parquet.ParquetWriter(path, schema)
    except pa.ArrowNotImplementedError as error:
        for field in schema:
            try:
                parquet.ParquetWriter(pa.BufferOutputStream(), pa.schema([field])).close()
            except pa.ArrowNotImplementedError as of_column:
                raise _no_columns(field.name, of_column) from error
        raise


def _write(path: Path, tables: Iterable[Any], schema: Any) -> bool:
    """Write the tables; return False at the first one with other columns: the file is then
    incomplete."""
    import pyarrow as pa

    with _writer(path, schema) as file:
        held: list[Any] = []
        for table in tables:
            if table.schema != schema:
                return False
            held.append(table)
            if sum(table.num_rows for table in held) >= GROUP_ROWS_MIN:
                file.write_table(pa.concat_tables(held))
                held.clear()
        if held:
            file.write_table(pa.concat_tables(held))
    return True


def _fitted(table: Any, schema: Any) -> Any:
    """Return the table with all columns of the schema; missing ones are null."""
    import pyarrow as pa

    from map_reduce.writers.arrow_arrays import ERRORS, exact_cast

    columns = []
    for field in schema:
        if field.name not in table.column_names:
            columns.append(pa.nulls(table.num_rows, field.type))
            continue
        try:
            columns.append(exact_cast(table[field.name], field.type))
        except ERRORS as error:
            raise _no_columns(field.name, error) from error
    return pa.table(columns, schema=schema)
