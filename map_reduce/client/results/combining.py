"""Joins complete files into one, and makes new files fit those of an earlier save.

All functions raise OSError. They replace a file and never change it, since it can be a hard link.
They call ``fetch`` with its path first, since it can be only an outline (``staged_files.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from map_reduce.errors import OutputError, shortened
from map_reduce.execution.reduce.csv_files import read_raw_row, read_rows, rewrite_csv, unpack
from map_reduce.readers.csv.dialect import long_fields
from map_reduce.system.files import delete_file
from map_reduce.writers import parquet as parquet_files
from map_reduce.writers.columns import columns_of_names
from map_reduce.writers.compressors import make_compressor
from map_reduce.writers.csv_results import FileColumns
from map_reduce.writers.formats import look_up_format, split_format

PIECE_BYTES = 1 << 20


def join_files(paths: Sequence[Path], joined: Path, format: str, *, has_header: bool) -> None:
    """Write the rows of files with equal columns into one. Compressed files become one stream,
    because some programs stop at the end of the first."""
    if look_up_format(format).kind == "parquet":
        parquet_files.join_parquet(paths, joined)
        return
    packing = split_format(format)[1]
    packer = make_compressor(packing) if packing else None
    with open(joined, "wb") as target:
        for path in paths:
            with open(path, "rb") as file:
                source = unpack(file, packing)
                if has_header and path != paths[0]:
                    read_raw_row(source)
                while data := source.read(PIECE_BYTES):
                    target.write(packer.compress(data) if packer else data)
            delete_file(path)
        if packer:
            target.write(packer.flush())


def is_empty(path: Path, format: str) -> bool:
    """Whether a file has no rows. A header of CSV counts as one."""
    if look_up_format(format).kind == "parquet":
        from pyarrow import parquet

        return not parquet.read_metadata(path).num_rows
    with open(path, "rb") as file:
        return not unpack(file, split_format(format)[1]).read(1)


def fit_csv(
    paths: Sequence[Path],
    model: Path,
    format: str,
    fetch: Callable[[Path], None],
    *,
    has_header: bool,
) -> None:
    """Give files with equal columns the model's order. Raises OutputError if it has others."""
    packing = split_format(format)[1]
    old, new = (_first_row(path, packing) for path in (model, paths[0]))
    if not has_header:
        if len(old) != len(new):
            raise OutputError(f"its files have {len(old)} columns, but the results {len(new)}")
        return
    _check_same_names(old, new)
    if old != new:
        raw = f"csv-raw.{packing}".rstrip(".")  # the names are as they were written
        written = FileColumns([columns_of_names(new)], [0, 1 << 62])  # all rows
        for path in paths:
            fetch(path)
            rewrite_csv(path, raw, written, columns_of_names(old), old, has_header=True)


def _first_row(path: Path, packing: str) -> list[str]:
    with long_fields(), closing(read_rows(path, packing)) as rows:
        return next(rows)


def common_schema(path: Path, model: Path) -> tuple[Any, bool]:
    """Return the model's columns with types that hold the values of both Parquet files, and whether
    these differ from the model's. Raises OutputError if there are none."""
    import pyarrow as pa
    from pyarrow import parquet

    old, new = (parquet.read_schema(file).remove_metadata() for file in (model, path))
    _check_same_names(old.names, new.names)
    fields = []
    for field in old:
        other = new.field(field.name)
        mismatch = OutputError(
            f"the column {field.name!r} has the type {field.type} in its files, but "
            f"{other.type} in the results"
        )
        types = field.type, other.type
        if any(map(pa.types.is_floating, types)) and any(map(pa.types.is_decimal, types)):
            raise mismatch  # their common type has more digits than other programs can read
        try:
            fields += parquet_files.unify_schemas({pa.schema([field]), pa.schema([other])})
        except OutputError as error:
            raise mismatch from error
    return pa.schema(fields), pa.schema(fields) != old


def fit_parquet(paths: Sequence[Path], schema: Any, fetch: Callable[[Path], None]) -> None:
    """Give the files these columns. Raises OutputError if a value would change or be lost."""
    from pyarrow import parquet

    for path in paths:
        if lost := [name for name in parquet.read_schema(path).names if name not in schema.names]:
            raise OutputError(f"only some of its files have the column {lost[0]!r}")
        parquet_files.cast_file(path, schema, fetch)


def _check_same_names(old: Sequence[str], new: Sequence[str]) -> None:
    differences = [
        f"only {owner} have {shortened(', '.join(map(repr, names)), 200)}"
        for owner, own, other in (("its files", old, new), ("the results", new, old))
        if (names := [name for name in own if name not in other])
    ]
    if differences:
        raise OutputError(f"the columns differ: {', and '.join(differences)}")
