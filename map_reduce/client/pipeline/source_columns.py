"""Reads the columns of an input, and their types, from its header, schema or first row."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from typing import Any

from msgspec.structs import replace

from map_reduce.client.inputs import inference
from map_reduce.client.inputs.describe import list_for_planning
from map_reduce.client.inputs.files.text_splits import open_input, to_blocks
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.errors import InputError
from map_reduce.files import Csv, Files, Parquet
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.split_reader import read_text_streams
from map_reduce.util.column_names import find_name
from map_reduce.util.schema import UNKNOWN, Column, Schema
from map_reduce.util.user_warnings import no_warnings

FILES_MAX = 8
"""Maximum number of files to inspect for column names."""

COMPARED_FILES_MAX = 64

HEAD_BYTES = 1 << 13

_ARROW_TYPES = {
    "int": ("integer",),
    "float": ("floating",),
    "Decimal": ("decimal",),
    "bool": ("boolean",),
    "date": ("date",),
    "datetime": ("timestamp",),
    "time": ("time",),
    "timedelta": ("duration",),
    "str": ("string", "large_string", "string_view"),
    "bytes": ("binary", "large_binary", "binary_view", "fixed_size_binary"),
    "list": ("list", "large_list", "fixed_size_list", "map"),
    "dict": ("struct",),
}
"""Maps Python type names to the ``pyarrow.types`` predicates for columns with such values."""


def read_schema(data: Any, *, with_types: bool) -> Schema:
    """Return the columns of an input, without consuming anything from an iterator or a pipe.

    Args:
        with_types: whether to determine the column types too, which can require sampling files.
    """
    if isinstance(data, list | tuple):
        return _make_untyped_schema(data[0]) if data and isinstance(data[0], Mapping) else UNKNOWN
    names = getattr(data, "column_names" if hasattr(type(data), "column_names") else "columns", ())
    # In a user-defined class, this attribute can have any type.
    given = _make_untyped_schema(names) if isinstance(names, Collection) else UNKNOWN
    if given and isinstance(data, Files) and not isinstance(data, Parquet):
        given = _make_untyped_schema(dict.fromkeys([*given.names, *dict(data.partitions or ())]))
    if given and not with_types:
        return given
    if not isinstance(data, Files):
        return _copy_column_types(given, _read_frame(data)) if given else given
    # Ignore errors and warnings here, because the job reports them when it reads the files.
    with no_warnings(), suppress(InputError, OSError):
        files = list_for_planning(data)
        for path in files.paths[:FILES_MAX]:
            if path not in files.pipes and (found := _read_file(files, path, with_types)):
                found = _with_partitions(found, files)
                return _copy_column_types(given, found) if given else found
    return given


def is_arrow_input(data: Any) -> bool:
    """Return whether an input consists of Parquet or Arrow files, or is a table of pyarrow."""
    return isinstance(data, Parquet) or (_is_from_pyarrow(data) and hasattr(data, "schema"))


def iter_arrow_schemas(data: Any) -> Iterator[Any]:
    """Yield the Arrow schema of each readable file of an input, if the input has such schemas."""
    if not is_arrow_input(data):
        return
    if not isinstance(data, Parquet):
        yield data.schema
        return
    # Ignore errors and warnings here, because the job reports them when it reads the files.
    try:
        with no_warnings():
            files = list_for_planning(data)
    except (InputError, OSError):
        return
    for path in files.paths:
        if path not in files.pipes and (schema := _read_arrow_schema(files, path)) is not None:
            yield schema


def _read_arrow_schema(files: FileInput, path: str) -> Any:
    from map_reduce.readers.tables.files import open_table

    with no_warnings(), suppress(InputError, OSError), open_input(path, files) as (file, whole, _):
        if whole.end:
            return open_table(file, whole, ()).schema
    return None


def has_uniform_schema(data: Files[Any, Any]) -> bool:
    """Return whether all files are known to have the same columns and types.

    The result is False if there are too many files to compare.
    """
    with no_warnings(), suppress(InputError, OSError):
        files = list_for_planning(data)
        if not files.pipes and len(files.paths) <= COMPARED_FILES_MAX:
            return (
                len({_read_file(files, path, with_types=True) for path in files.paths} - {UNKNOWN})
                <= 1
            )
    return False


def has_same_columns(data: Any) -> bool:
    """Return whether all rows of a table are known to have the same columns.

    If the files store column types, these must match too. The result is False if there are too many
    files to compare, and for the members of archives.
    """
    if not isinstance(data, Csv):
        return isinstance(data, Files) and has_uniform_schema(data)
    with no_warnings(), suppress(InputError, OSError):
        files = list_for_planning(data)
        if not files.pipes and len(files.paths) <= COMPARED_FILES_MAX:
            headers = {_read_header(files, path) for path in files.paths}
            return len(headers) == 1 and all(headers)
    return False


def _read_header(files: FileInput, path: str) -> tuple[str, ...]:
    """Return the column names in a file's header, or () if the file is an archive."""
    with (
        open_input(path, files) as (_, whole, _),
        closing(read_text_streams(whole, HEAD_BYTES)) as texts,
    ):
        text = next(texts, None)
        return text.format.rows.columns if text and text.path == whole.path else ()


def _make_untyped_schema(names: Iterable[Any]) -> Schema:
    return Schema(tuple(map(Column, names)))


def _copy_column_types(wanted: Schema, typed: Schema) -> Schema:
    """Return the ``wanted`` columns with types from ``typed``, matching other spellings too."""
    known = typed.by_name
    found = (known.get(find_name(column.name, known), column) for column in wanted.columns)
    pairs = zip(found, wanted.names, strict=True)
    return Schema(tuple(replace(column, name=name) for column, name in pairs))


def _with_partitions(found: Schema, files: FileInput) -> Schema:
    """Return the schema with the partition columns added.

    A column that is also stored in a Parquet file keeps its stored type.
    """
    columns = found.by_name
    if files.format.rows.kind == "csv":
        for name, kind in files.format.rows.found_partitions:
            if not find_name(name, found.names):
                columns[name] = Column(name, kind)
    for name, kind in files.format.rows.partitions or ():
        if name not in columns or not columns[name].arrow:
            columns[name] = Column(name, kind)
    return Schema(tuple(columns.values()))


def _read_frame(frame: Any) -> Schema:
    """Return the columns of a pyarrow table, or ``UNKNOWN`` for any other object."""
    return Schema(tuple(map(_from_arrow, frame.schema))) if _is_from_pyarrow(frame) else UNKNOWN


def _is_from_pyarrow(data: Any) -> bool:
    return type(data).__module__.startswith("pyarrow")


def _read_file(files: FileInput, path: str, with_types: bool) -> Schema:
    with open_input(path, files) as (file, whole, _):
        if whole.end and get_record_kind(files.format).is_table:
            return _read_table(file, whole)
    with closing(read_text_streams(whole, HEAD_BYTES)) as texts:
        for text in texts:
            if names := text.format.rows.columns:
                is_typed = with_types and text.format.rows.kind == "csv"
                return _read_csv(files, names) if is_typed else _make_untyped_schema(names)
            for block in to_blocks((text,)):
                records = [record for _, record, *_ in block.records(len(block.data))]
                return read_schema(records, with_types=False)
    return UNKNOWN


def _read_csv(files: FileInput, names: tuple[str, ...]) -> Schema:
    from map_reduce.readers.csv.cell_types import ZONED

    if (cells := files.format.rows.cells) is not None and cells.is_inferred:
        cells = inference.with_types(None, files).format.rows.cells
    columns = {name: Column(name, "str") for name in names}
    for typed in cells.types if cells else ():
        if name := find_name(typed.name, names):
            kind = "" if typed.type == "function" else typed.type
            is_unseen = cells is not None and typed.name in cells.unseen
            columns[name] = Column(name, kind, has_zone=typed.form == ZONED, is_unseen=is_unseen)
    return Schema(tuple(columns.values()))


def _read_table(file: Any, whole: Any) -> Schema:
    from map_reduce.readers.tables.files import open_table
    from map_reduce.readers.tables.partition_columns import (
        parse_partition_columns,
        restore_types,
        to_column_value,
    )

    table = open_table(file, whole, ())
    stored = {field.name: _from_file(field) for field in table.schema}
    # A column that is not stored in the file comes from a pandas RangeIndex.
    columns = [stored.get(name) or Column(name, "int") for name in table.names]
    types = whole.format.rows.found_partitions
    values = parse_partition_columns(whole.path, None, table.names, types)
    for name, value in restore_types(values, whole.path, table.metadata).items():
        cell = to_column_value(name, value, whole.path)
        columns.append(Column(name, "" if cell is None else type(cell).__name__))
    return Schema(tuple(columns))


def _from_file(field: Any) -> Column:
    """Return a column with both the Python type of its values and the type stored in the file."""
    from map_reduce.writers.type_metadata import restored_type

    column = _from_arrow(field)
    kind = restored_type(field)
    if kind == field.type:
        return column
    return replace(column, type=_from_arrow(field.with_type(kind)).type, saved=_serialize(field))


def _from_arrow(field: Any) -> Column:
    import pyarrow as pa

    from map_reduce.writers.type_metadata import without_original_type

    kind = field.type.value_type if pa.types.is_dictionary(field.type) else field.type
    if pa.types.is_null(kind):
        return Column(field.name)
    names = (
        name
        for name, tests in _ARROW_TYPES.items()
        if any(getattr(pa.types, f"is_{test}", lambda _: False)(kind) for test in tests)
    )
    arrow = _serialize(without_original_type(field))
    return Column(field.name, next(names, ""), arrow, bool(getattr(kind, "tz", None)))


def _serialize(field: Any) -> bytes:
    import pyarrow as pa

    return bytes(pa.schema([field.with_name("")]).serialize())
