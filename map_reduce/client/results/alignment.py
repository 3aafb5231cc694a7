"""Gives all saved files the same columns, and CSV files a header, once all rows are written.

This is necessary because a task knows only the columns of its own results. Files are replaced and
never modified in place, because they can be hard links.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain
from pathlib import Path

from map_reduce.client.results.file_merging import map_files
from map_reduce.client.results.staged_files import Outlines
from map_reduce.errors import OutputError
from map_reduce.execution.outputs.csv_files import prepare_csv, read_csv_header, rewrite_csv, unpack
from map_reduce.execution.outputs.result_writer import PART_COLUMNS_MAX
from map_reduce.execution.pipeline.staging import to_custom_header
from map_reduce.messages import OutputPart
from map_reduce.writers.columns import (
    ColumnRule,
    ResultColumn,
    columns_from_names,
    name_columns,
)
from map_reduce.writers.csv_results import FileColumns
from map_reduce.writers.formats import Header, choose_header, look_up_format


def align_parts(
    files: Mapping[Path, OutputPart],
    format: str,
    header: Header,
    rule: ColumnRule,
    outlines: Outlines | None = None,
    known: Mapping[Path, FileColumns] | None = None,
    splits: Iterable[Sequence[Path]] = (),
) -> None:
    """Rewrite the files to have all columns, and a CSV header unless ``header`` is False.

    Args:
        known: the columns of the CSV files that this process has written.
        splits: the files of each split that has several files in one folder.

    Raises:
        ConfigError: ``header`` has the wrong number of names.
        OutputError: the files' columns cannot be unified.
        OSError: a file cannot be written.
    """
    outlines = outlines or Outlines()
    if look_up_format(format).kind == "parquet":
        _align_parquet(files, rule, outlines, splits)
    else:
        columns = known or {path: _read_columns(path, part, rule) for path, part in files.items()}
        _align_csv(columns, format, header, rule, outlines)


def _align_csv(
    files: Mapping[Path, FileColumns],
    format: str,
    header: Header,
    rule: ColumnRule,
    outlines: Outlines,
) -> None:
    layouts = [layout for written in files.values() for layout in written.layouts]
    names = _name_all_columns(layouts, rule)
    first_row = choose_header(header, [*names.values()], has_rows=bool(layouts))
    had_header = {}
    for path, written in files.items():
        own_header = outlines[path].file.header if path in outlines else None
        keeps_header = rule.has_header and own_header == to_custom_header(header)
        if not (keeps_header and written.layouts == [tuple(names)]):
            had_header[path] = rule.has_header and own_header is not False

    def rewrite(path: Path) -> None:
        outlines.fetch(path)
        rewrite_csv(path, format, files[path], names, first_row, has_header=had_header[path])

    if had_header:
        # This warns about the header in the calling thread, whose stack has the user's line.
        prepare_csv(first_row or (), format)
        map_files(rewrite, [*had_header])


def _name_all_columns(
    layouts: Collection[tuple[ResultColumn, ...]], rule: ColumnRule
) -> dict[ResultColumn, str]:
    return name_columns(chain(*layouts, rule.least_columns), rule)


def _read_columns(path: Path, part: OutputPart, rule: ColumnRule) -> FileColumns:
    if part.ends_with_columns:
        with open(path, "rb") as file:
            return FileColumns.decode(deque(unpack(file, part.format), maxlen=1)[0])
    if not part.records:
        return FileColumns([], [])
    if not (part.columns or rule.has_header):
        raise OutputError(
            "the files written by the tasks cannot be given a header, because their rows differ "
            f"in shape or have more than {PART_COLUMNS_MAX} columns. Have reduce return a dict for "
            "each key, or start the job without save_as"
        )
    columns = part.columns or columns_from_names(read_csv_header(path, part.format))
    return FileColumns([columns], [0, part.records])


def _align_parquet(
    files: Mapping[Path, OutputPart],
    rule: ColumnRule,
    outlines: Outlines,
    splits: Iterable[Sequence[Path]],
) -> None:
    # Imported lazily, because few runs save Parquet.
    from pyarrow import parquet

    from map_reduce.writers.parquet import align_schemas

    # Output parts with keys do not list their columns, so read the columns from the files.
    if rule.has_keys:
        align_schemas([*files], splits=splits, map_files=map_files)
        return
    layouts = {
        path: part.columns or columns_from_names(parquet.read_schema(path).names)
        for path, part in files.items()
    }
    names = _name_all_columns(layouts.values(), rule)
    new_names = {path: [*map(names.get, layout)] for path, layout in layouts.items()}
    align_schemas([*files], new_names, [*names.values()], outlines.fetch, splits, map_files)
