"""Saves the files that the tasks of a pipeline have written (``execution/pipeline/files.py``).

A task knows only the columns of its own items. So a CSV or Parquet file is written again here if
other files have other columns.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from map_reduce.client.results.publishing import Destination
from map_reduce.client.results.save import part_name, save_error, save_task_files
from map_reduce.execution.pipeline.files import item_encoder, open_file_writer
from map_reduce.execution.reduce import csv_files
from map_reduce.messages import OutputPart
from map_reduce.session.cluster import Session
from map_reduce.writers.formats import Header, is_csv, split_format
from map_reduce.writers.item_columns import columns_of_names, name_columns

ITEMS_AT_A_TIME = 1 << 12


def save_parts(
    parts: Iterable[OutputPart],
    destination: Destination,
    format: str,
    access: Session,
    header: Header = None,
) -> list[Any]:
    """Fetch each part that has items into its own file, and return the paths or addresses in order.

    Without any items there is one empty file. All files get the same columns.

    Raises:
        OutputError: a file cannot be written, or a column of Parquet has no common type.
        ClusterError: no node that answers has a part.
        Exception: any exception that ``parts`` raises.
    """
    filled: list[OutputPart] = []

    def parts_to_fetch() -> Iterator[OutputPart]:
        for part in parts:
            if part.records:
                filled.append(part)
                yield part
        if not filled:
            yield _empty_part(format)

    def align(paths: list[Path]) -> None:
        if len(paths) > 1 or _changes_header(header, format):
            _align_columns(paths, filled or [_empty_part(format)], header)

    has_columns = split_format(format)[0] in ("csv", "csv-raw", "parquet")
    return save_task_files(
        parts_to_fetch(), destination, format, access, align if has_columns else None
    )


def save_items(
    items: Iterable[Any], destination: Destination, format: str, header: Header = None
) -> list[Any]:
    """Write items that this process has into one file, as a task would. Raises OutputError."""
    encode, name = item_encoder(format), part_name(0, format)
    with destination:
        path = destination.new(name)
        try:
            with closing(open_file_writer(format, path, digests=False)) as writer:
                encoded = map(encode, items)
                while values := list(islice(encoded, ITEMS_AT_A_TIME)):
                    writer.values += values
                    writer.keys += [None] * len(values)
                    writer.flush()
                part = writer.finish()
            if part.ref is None:
                path.write_bytes(part.inline)
            if _changes_header(header, format):
                _align_columns([path], [part], header)
            destination.complete(name)
        except OSError as error:
            raise save_error(destination, error) from error
        return destination.publish()


def _changes_header(header: Header, format: str) -> bool:
    """Whether files get another header than the one that tasks write."""
    return is_csv(format) and header is not None and header is not True


def _empty_part(format: str) -> OutputPart:
    import tempfile  # late: most pipelines have items

    with tempfile.TemporaryDirectory(prefix="map-reduce-results-") as folder:
        writer = open_file_writer(format, Path(folder) / "part", digests=False)
        with closing(writer):
            return writer.finish()


def _align_columns(paths: Sequence[Path], parts: Sequence[OutputPart], header: Header) -> None:
    files = {path: _with_columns(part, path) for path, part in zip(paths, parts, strict=True)}
    names = name_columns(column for part in files.values() for column in part.columns)
    if parts[0].form == "parquet":
        from map_reduce.writers.parquet import align_schemas  # late: few pipelines need it

        new_names = {path: [*map(names.get, part.columns)] for path, part in files.items()}
        align_schemas(paths, new_names, [*names.values()])
        return

    for path, part in files.items():
        if part.columns != tuple(names) or _changes_header(header, part.form):
            csv_files.rewrite_csv(path, part, names, digests=False, header=header)


def _with_columns(part: OutputPart, path: Path) -> OutputPart:
    if part.columns or not part.records:
        return part
    if part.form == "parquet":
        from pyarrow import parquet

        names = parquet.read_schema(path).names
    else:
        names = csv_files.read_csv_header(path, part.packing)
    return replace(part, columns=columns_of_names(names))
