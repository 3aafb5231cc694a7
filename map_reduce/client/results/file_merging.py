"""Merges complete files, and adapts new files to the columns of an earlier save.

All functions can raise OSError. They replace a file instead of modifying it, because it can be a
hard link. Before that, they call ``fetch`` with the file's path, because the local file might be
only an outline of a staged file (see ``staged_files.py``).
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from contextvars import copy_context
from itertools import chain
from pathlib import Path
from typing import Any, TypeVar

from map_reduce.dht.transport.threads import map_concurrently, produce_ahead
from map_reduce.errors import OutputError, shortened
from map_reduce.execution.outputs.csv_files import (
    read_csv_header,
    read_raw_row,
    rewrite_csv,
    unpack,
)
from map_reduce.readers.csv.dialect import unlimited_field_size
from map_reduce.readers.tables.partition_columns import TYPES_KEY
from map_reduce.system.files import open_for_writing
from map_reduce.system.machine import processors
from map_reduce.util.plurals import format_count
from map_reduce.writers import parquet as parquet_files
from map_reduce.writers.columns import columns_from_names
from map_reduce.writers.compressors import CHUNK_BYTES
from map_reduce.writers.csv_results import FileColumns
from map_reduce.writers.formats import look_up_format, make_packer, split_format

REWRITING_THREADS_MAX = 4
"""Maximum number of files that are written concurrently. Each holds a row group in memory."""

DECODED_AHEAD = 2
"""Number of chunks or row groups that are decoded while a merged file is being encoded.

That saves 12 to 21 % of merging 600,000 rows of gzip or Parquet. Four save no more.
"""

T = TypeVar("T")
R = TypeVar("R")


def map_files(write: Callable[[T], R], sources: Sequence[T]) -> list[R]:
    """Write files concurrently. pyarrow, the compressors and the C extension release the GIL."""
    context = copy_context()
    # The limit is global, so a thread must not restore it while another one reads a CSV file.
    with unlimited_field_size():
        return map_concurrently(
            lambda source: context.copy().run(write, source),
            sources,
            min(REWRITING_THREADS_MAX, processors()),
            # A thread that outlived the clean-up would leave its file in the destination.
            always_waits=True,
        )


def merge_files(
    splits: Sequence[Sequence[Path]],
    merged: Path,
    format: str,
    *,
    has_header: bool,
    on_read: Callable[[Path], object] = bool,
) -> None:
    """Concatenate files that have the same columns into the file ``merged``.

    Text is recompressed as a single stream, for two reasons. Some programs stop reading at the end
    of the first stream. Also, the cache identifies a file by its bytes, so they must not depend on
    how tasks were divided. So one thread encodes, while another one decodes.

    Args:
        splits: the files of each split.
        on_read: called with each text file once it is no longer needed.
    """
    if look_up_format(format).kind == "parquet":
        _merge_parquet([*chain.from_iterable(splits)], merged)
        return

    def read_chunks(paths: Sequence[Path]) -> Iterator[bytes]:
        """Yield the concatenated contents of the files in chunks of a fixed size.

        The size is fixed because the output of the isal compressor depends on the chunk sizes.
        """
        chunk = b""
        for path in paths:
            with open(path, "rb") as file:
                source = unpack(file, format)
                if has_header and path != splits[0][0]:
                    read_raw_row(source)
                while len(chunk := chunk + source.read(CHUNK_BYTES - len(chunk))) == CHUNK_BYTES:
                    yield chunk
                    chunk = b""
            on_read(path)
        if chunk:
            yield chunk

    compressor = make_packer(format)
    chunks = produce_ahead(chain.from_iterable(map(read_chunks, splits)), DECODED_AHEAD)
    with open_for_writing(merged) as target, closing(chunks):
        for data in chunks:
            target.write(compressor.compress(data) if compressor else data)
        if compressor:
            target.write(compressor.flush())


def _merge_parquet(paths: Sequence[Path], merged: Path) -> None:
    def read() -> Iterator[Any]:
        tables = produce_ahead(parquet_files.read_all_tables(paths), DECODED_AHEAD)
        return readers.enter_context(closing(tables))

    with ExitStack() as readers:
        parquet_files.write_parquet(merged, read)


def is_empty(path: Path, format: str, *, has_header: bool = False) -> bool:
    """Return whether a file has no rows other than its header."""
    if look_up_format(format).kind == "parquet":
        from pyarrow import parquet

        return not parquet.read_metadata(path).num_rows
    with open(path, "rb") as file:
        text = unpack(file, format)
        if has_header:
            read_raw_row(text)
        return not text.read(1)


def match_csv_columns(
    paths: Sequence[Path],
    model: Path,
    format: str,
    fetch: Callable[[Path], None],
    *,
    has_header: bool,
) -> None:
    """Reorder the CSV files' columns to match ``model``. Raises OutputError if they differ."""
    old, new = (read_csv_header(path, format) for path in (model, paths[0]))
    if not has_header:
        if len(old) != len(new):
            columns = format_count(len(old), "column")
            raise OutputError(f"its files have {columns}, but the results have {len(new)}")
        return
    _check_same_names(old, new)
    if old != new:
        # The raw format leaves the column names exactly as they were written.
        raw = f"{look_up_format(format).suffix}-raw.{split_format(format)[1]}".rstrip(".")
        # Use a huge row count, so that this column layout applies to every row.
        written = FileColumns([columns_from_names(new)], [0, 1 << 62])

        def reorder(path: Path) -> None:
            fetch(path)
            rewrite_csv(path, raw, written, columns_from_names(old), old, has_header=True)

        map_files(reorder, paths)


def has_compatible_header(path: Path, other: Path, format: str) -> bool:
    """Return whether the columns of one CSV file include all columns of the other, or vice versa.

    An empty file at ``path`` is always compatible.
    """
    if is_empty(path, format):
        return True
    own, names = ({*read_csv_header(file, format)} for file in (path, other))
    return own <= names or own >= names


def common_schema(
    paths: Sequence[Path],
    model: Path,
    earlier: Callable[[], Iterable[Path]],
    fetch: Callable[[Path], None],
) -> tuple[Any, bool]:
    """Return a schema that fits both the existing file ``model`` and the new Parquet files.

    The second return value is true if that schema is wider than the schema of ``model``.

    The schema has the columns of ``model``, with types that can also hold the new values. A wider
    *own type* (see ``writers/type_metadata.py``) does not make the schema wider, because it does
    not justify rewriting the existing files.

    Args:
        earlier: returns the existing files, which have the same types as ``model``.

    Raises:
        OutputError: there is no such schema.
    """
    import pyarrow as pa

    from map_reduce.writers.arrow_arrays import CONVERSION_ERRORS, exact_cast
    from map_reduce.writers.column_types import is_convertible
    from map_reduce.writers.type_metadata import OriginalTypes

    def tables(files: Iterable[Path]) -> Iterator[Any]:
        for path in files:
            yield from parquet_files.read_tables(path, fetch)

    def choose(field: Any, other: Any) -> Any:
        common = parquet_files.unify_fields([field, other])
        if common is not None and common.type == field.type:
            return common
        is_alike = is_convertible(other.type, field.type) or pa.types.is_null(field.type)
        if is_alike or common is None:
            # If the new values fit the existing type, the existing files need not be rewritten.
            with suppress(*CONVERSION_ERRORS):
                for column in (table[field.name] for table in tables(paths)):
                    if not (is_alike or column.null_count == len(column)):
                        break
                    exact_cast(column, field.type)
                else:
                    return field
        mismatch = _type_error(field.name, field.type, other.type)
        try:
            common = common or parquet_files.field_for_values(
                field.name, chain(tables(paths), tables(earlier()))
            )
        except OutputError as error:
            raise mismatch from error
        has_floats = any(pa.types.is_floating(one.type) for one in (field, other))
        if has_floats and pa.types.is_decimal256(common.type):
            # Other programs cannot read decimals with this many digits.
            raise mismatch
        return common

    old, new = (parquet_files.read_schema(file).remove_metadata() for file in (model, paths[0]))
    _check_same_names(old.names, new.names)
    schema = pa.schema([choose(field, new.field(field.name)) for field in old])
    return OriginalTypes([old, new]).annotate_schema(schema), schema != old


def check_partition_types(paths: Iterable[Path], earlier: Iterable[Path]) -> None:
    """Raise OutputError if a ``partition_by`` column has different types in new and existing files.

    ``earlier`` is consumed only until all of the new types have been found in it.
    """
    missing = {pair for path in paths for pair in read_partition_types(path)}
    old: dict[str, str] = {}
    for path in earlier:
        found = read_partition_types(path)
        missing -= found
        if not missing:
            return
        old.update(found)
    for name, kind in sorted(missing):
        if name in old:
            raise _type_error(name, old[name], kind)


def read_partition_types(path: Path) -> set[tuple[str, str]]:
    """Return the names and types of a file's partition values, which only ``save`` records."""
    from pyarrow import parquet

    recorded = json.loads((parquet.read_schema(path).metadata or {}).get(TYPES_KEY, b"[]"))
    return {(name, kind) for name, kind in recorded if kind != "NoneType"}


def _type_error(name: str, old: object, new: object) -> OutputError:
    return OutputError(
        f"the column {name!r} has the type {old} in its files, but {new} in the results"
    )


def cast_parquet_files(paths: Sequence[Path], schema: Any, fetch: Callable[[Path], None]) -> None:
    """Cast Parquet files to ``schema``. Raises OutputError if a value would change or be lost."""
    from pyarrow import parquet

    def cast(path: Path) -> None:
        if lost := [name for name in parquet.read_schema(path).names if name not in schema.names]:
            raise OutputError(f"only some of its files have the column {lost[0]!r}")
        parquet_files.cast_file(path, schema, fetch)

    map_files(cast, paths)


def _check_same_names(old: Sequence[str], new: Sequence[str]) -> None:
    differences = [
        f"only {owner} have {shortened(', '.join(map(repr, names)), 200)}"
        for owner, own, other in (("its files", old, new), ("the results", new, old))
        if (names := [name for name in own if name not in other])
    ]
    if differences:
        raise OutputError(f"the columns differ: {', and '.join(differences)}")
