"""Writes results as Parquet files.

The type of a column is only known after all results were read. So a file is written with the
columns of its first results, and written again if later results have other columns. In the end
all files of a folder get the same columns, as readers expect.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

from map_reduce.errors import OutputError, shortened
from map_reduce.system.files import delete_file, replace_file
from map_reduce.writers.arrow_table import build_table, require_pyarrow

GROUP_ROWS_MIN = 1 << 17
"""Rows in a group, which are read together, if the file has enough."""

DISTINCT_SHARE_MAX = 0.9
"""A column gets no dictionary if this share of the values in a group are different."""


def write_parquet(
    path: Path, tables: Callable[[], Iterable[Any]], metadata: dict[bytes, bytes] | None = None
) -> None:
    """Write a file of results.

    Args:
        tables: returns the results as tables, some rows at a time; can be called several times.

    Raises:
        OutputError: the results have no common columns.
        OSError: the file cannot be written.
    """
    remaining = iter(tables())
    first = next(remaining, None)
    if first is None:
        first = build_table([], [])
    if not _write(path, chain((first,), remaining), first.schema, metadata):
        schema = unify_schemas({table.schema for table in tables()})
        _write(path, (_cast_table(table, schema) for table in tables()), schema, metadata)


def align_schemas(
    paths: Sequence[Path],
    names: Mapping[Path, Sequence[str | None]] | None = None,
    order: Sequence[str] = (),
    fetch: Callable[[Path], object] = bool,
) -> None:
    """Give all these files the same columns. Raises as :func:`write_parquet`.

    Args:
        names: for each file, new names for its columns; None leaves a column out.
        order: all names, in the order that the columns should have.
        fetch: is called before the rows of a file are read. Until then, its footer is enough.
    """
    pa = require_pyarrow()
    from pyarrow import parquet

    def renamed(table: Any, path: Path) -> Any:
        if names is None:
            return table
        kept = {at: name for at, name in enumerate(names[path]) if name is not None}
        return table.select([*kept]).rename_columns([*kept.values()])

    written = {path: parquet.read_schema(path).remove_metadata() for path in paths}
    schemas = {
        path: file_schema if names is None else renamed(file_schema.empty_table(), path).schema
        for path, file_schema in written.items()
    }
    filled = {
        file_schema for path, file_schema in schemas.items() if parquet.read_metadata(path).num_rows
    }
    schema = unify_schemas(filled or {*schemas.values()}) if schemas else pa.schema([])
    if order:
        schema = pa.schema(map(schema.field, order))
    for path, file_schema in schemas.items():
        if not file_schema == written[path] == schema:
            fetch(path)
            _rewrite(path, schema, partial(renamed, path=path))


def cast_file(path: Path, schema: Any, fetch: Callable[[Path], object]) -> None:
    """Give a file these columns, if it has others. See :func:`align_schemas`."""
    from pyarrow import parquet

    if parquet.read_schema(path) != schema:
        fetch(path)
        _rewrite(path, schema, lambda table: table)


def _rewrite(path: Path, schema: Any, convert: Callable[[Any], Any]) -> None:
    """Replace a file with one that has these columns, and the same metadata."""
    from pyarrow import parquet

    temporary = path.with_name(f".{path.name}.parquet.unfinished")
    try:
        with parquet.ParquetFile(path) as file:
            tables = (_cast_table(convert(table), schema) for table in _groups(file))
            _write(temporary, tables, schema, file.schema_arrow.metadata)
        replace_file(temporary, path)
    finally:
        delete_file(temporary)


def join_parquet(paths: Sequence[Path], joined: Path) -> None:
    """Write the rows of files with equal columns into one. Raises OSError."""
    from pyarrow import parquet

    def tables() -> Iterable[Any]:
        yield parquet.read_schema(paths[0]).empty_table()  # the files can have no rows
        for path in paths:
            with parquet.ParquetFile(path) as file:
                yield from _groups(file)

    write_parquet(joined, tables)


def concat_tables(tables: Sequence[Any]) -> Any:
    """Join tables with the same names. Raises OutputError if a column has no common type."""
    schemas = {table.schema for table in tables}
    if len(schemas) > 1:
        schema = unify_schemas(schemas)
        tables = [_cast_table(table, schema) for table in tables]
    return require_pyarrow().concat_tables(tables)


def _groups(file: Any) -> Iterable[Any]:
    return map(file.read_row_group, range(file.num_row_groups))


def unify_schemas(schemas: set[Any]) -> Any:
    """Return columns for all results."""
    pa = require_pyarrow()
    from map_reduce.writers.arrow_arrays import prefer_decimals

    unify = partial(pa.unify_schemas, promote_options="permissive")
    ordered = prefer_decimals(sorted(schemas, key=str))
    try:
        return unify(ordered)
    except pa.ArrowException as error:
        for name in dict.fromkeys(name for schema in ordered for name in schema.names):
            try:
                unify(
                    [
                        pa.schema([file_schema.field(name)])
                        for file_schema in ordered
                        if name in file_schema.names
                    ]
                )
            except pa.ArrowException as column_error:
                raise _schema_error(name, column_error) from error
        raise


def _schema_error(name: str, error: Exception) -> OutputError:
    return OutputError(
        f"the results do not fit in common columns: column {name!r} cannot hold all of its values "
        f"({shortened(str(error), 200)}). Return values of one type, or save the results "
        "in another format"
    )


def _dictionary_columns(group: Sequence[Any]) -> list[str] | bool:
    """Return the columns that repeat values in the tables of a file's first group; True for all.

    For other columns, a dictionary in each group takes most of the time, and makes the file larger.
    """
    import pyarrow as pa

    if sum(map(len, group)) < GROUP_ROWS_MIN:
        return True
    table = pa.concat_tables(group)
    if any(
        kind.num_fields or isinstance(kind, pa.BaseExtensionType) for kind in table.schema.types
    ):
        return True  # Parquet has other names for their parts
    try:
        counts = zip(table.column_names, (len(one.unique()) for one in table.columns), strict=True)
        return [name for name, count in counts if count < DISTINCT_SHARE_MAX * len(table)]
    except pa.ArrowException:  # it cannot count the values of every type
        return True


def _open_writer(path: Path, schema: Any, dictionaries: list[str] | bool) -> Any:
    """Open a Parquet file. Raises OutputError if Parquet lacks the type of a column."""
    import pyarrow as pa
    from pyarrow import parquet

    try:
        return parquet.ParquetWriter(path, schema, use_dictionary=dictionaries)
    except pa.ArrowNotImplementedError as error:
        for field in schema:
            try:
                parquet.ParquetWriter(pa.BufferOutputStream(), pa.schema([field])).close()
            except pa.ArrowNotImplementedError as column_error:
                raise _schema_error(field.name, column_error) from error
        raise


def _write(
    path: Path, tables: Iterable[Any], schema: Any, metadata: dict[bytes, bytes] | None
) -> bool:
    """Write the tables; return False at the first one with other columns: the file is then
    incomplete."""
    import pyarrow as pa

    stored, file = schema.with_metadata(metadata) if metadata else schema, None
    with ExitStack() as opened:
        for group in _in_groups(tables):
            if any(table.schema != schema for table in group):
                return False
            if file is None:
                file = opened.enter_context(_open_writer(path, stored, _dictionary_columns(group)))
            if group:
                file.write_table(pa.concat_tables(group))
    return True


def _in_groups(tables: Iterable[Any]) -> Iterator[list[Any]]:
    """Yield the tables of each row group. The last list can be short or empty."""
    group: list[Any] = []
    for table in tables:
        group.append(table)
        if sum(map(len, group)) >= GROUP_ROWS_MIN:
            yield group
            group.clear()
    yield group


def _cast_table(table: Any, schema: Any) -> Any:
    """Return the table with all columns of the schema; missing ones are null."""
    import pyarrow as pa

    from map_reduce.writers.arrow_arrays import CONVERSION_ERRORS, exact_cast

    columns = []
    for field in schema:
        if field.name not in table.column_names:
            columns.append(pa.nulls(table.num_rows, field.type))
            continue
        try:
            columns.append(exact_cast(table[field.name], field.type))
        except CONVERSION_ERRORS as error:
            raise _schema_error(field.name, error) from error
    return pa.table(columns, schema=schema)
