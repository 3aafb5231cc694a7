"""Finds an input's partition columns and their types, from the folder names of all its files."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from map_reduce.messages import Rows
from map_reduce.readers.tables.partition_columns import (
    can_parse,
    find_raw_partition_values,
    infer_partition_type,
    list_partition_values,
)
from map_reduce.system.paths import absolute_path

Folders = list[dict[str, str | None]]


def find_table_partitions(
    rows: Rows, paths: Iterable[str], declared: Mapping[str, str]
) -> tuple[tuple[str, str], ...]:
    """Return ``Rows.found_partitions`` for Parquet files, which get every column of their paths.

    Args:
        declared: the types of partition columns according to a Delta log.
    """
    found = []
    for name, texts in _collect_values(list_partition_values(paths)).items():
        kind = infer_partition_type(texts)
        if rows.partitions == ():
            kind = kind if kind == "int" else "str"
        elif name in declared and can_parse(declared[name], texts):
            kind = declared[name]
        found.append((name, kind))
    return tuple(found)


def find_text_partitions(
    rows: Rows, paths: Iterable[str], given_paths: Iterable[str]
) -> tuple[tuple[str, str], ...]:
    """Return ``Rows.found_partitions`` for CSV or JSON files.

    A column must occur in all paths. A folder that the user typed and that all files share is only
    their location.
    """
    if rows.partitions is not None or not rows.named or (rows.cells and rows.cells.columns):
        return ()
    folders = list_partition_values(paths)
    given = [find_raw_partition_values(f"{absolute_path(path)}/") for path in given_paths]
    found = []
    for name, texts in _collect_values(folders).items():
        values = {folder.get(name) for folder in folders}
        is_location = len(values) == 1 and any(one.get(name, "") in values for one in given)
        if not is_location and all(name in folder for folder in folders):
            found.append((name, infer_partition_type(texts)))
    return tuple(found)


def _collect_values(folders: Folders) -> dict[str, set[str]]:
    """Return the values of each column, without the missing ones."""
    columns: dict[str, set[str]] = {}
    for folder in folders:
        for name, text in folder.items():
            columns.setdefault(name, set()).update(() if text is None else (text,))
    return columns
