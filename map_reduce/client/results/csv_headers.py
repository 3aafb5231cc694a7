"""Gives the CSV files of a job the same columns and a header, once all rows are written.

This module is imported only if the results have names, or a header is asked for.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path

from map_reduce.errors import OutputError
from map_reduce.execution.reduce.csv_files import read_rows, replace_csv, unpack
from map_reduce.execution.reduce.output_writer import PART_COLUMNS_MAX
from map_reduce.messages import OutputPart
from map_reduce.writers.csv_results import FileColumns, name_result_columns
from map_reduce.writers.formats import Header, choose_header, split_format
from map_reduce.writers.item_columns import ColumnUnion


def add_headers(files: Mapping[Path, FileColumns], format: str, header: Header) -> None:
    """Replace the files with ones that have all columns, and a header unless it is False.

    Raises:
        ConfigError: ``header`` has a wrong number of names.
        OSError: a file cannot be written.
    """
    layouts = [layout for columns in files.values() for layout in columns.layouts]
    names = name_result_columns(column for layout in layouts for column in layout)
    first_row = choose_header(header, [*names.values()], has_rows=bool(layouts))
    union = ColumnUnion(names)
    for path, columns in files.items():
        with closing(read_rows(path, split_format(format)[1])) as written:
            rows = (
                union.add((layout, [*cells, *[""] * len(layout)][: len(layout)]))
                for layout, cells in zip(columns.by_row(), written, strict=False)
            )
            replace_csv(path, format, first_row, rows)


def read_columns(path: Path, part: OutputPart) -> FileColumns:
    """Return the columns of a file that a task has written. Raises OutputError if unknown."""
    if part.ends_with_columns:
        with open(path, "rb") as file:
            return FileColumns.decode(deque(unpack(file, part.packing), maxlen=1)[0])
    if not part.records:
        return FileColumns([], [])
    if not part.columns:
        raise OutputError(
            "the files that the tasks have written cannot get a header, because their rows differ "
            f"in form or have more than {PART_COLUMNS_MAX} columns. Let reduce return a dict for "
            "each key, or start the job without save_as"
        )
    return FileColumns([part.columns], [0, part.records])
