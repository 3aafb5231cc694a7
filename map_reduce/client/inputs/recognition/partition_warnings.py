"""Warns of columns in the names of folders that the rows lack, or that they get as text."""

from __future__ import annotations

import json
from collections.abc import Collection
from contextlib import closing, suppress

from map_reduce.client.inputs.files.cutting import open_input, to_blocks
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.errors import InputError
from map_reduce.readers.csv.cell_types import infer_type
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.split_reader import read_text_streams
from map_reduce.readers.tables.partition_columns import TYPES_KEY, find_partition_texts
from map_reduce.system.paths import absolute_path
from map_reduce.util.column_names import find_name
from map_reduce.util.user_warnings import no_warnings, warn

BEGINNING_BYTES = 1 << 13

FILES_MAX = 3
"""If this many files have no rows, the others are not tried."""

_READERS = {"csv": "Csv", "json": "JsonLines", "array": "JsonArray"}


def warn_of_partitions(files: FileInput) -> None:
    """Warn once, and say which ``partitions=`` to write."""
    rows, is_table = files.format.rows, get_record_kind(files.format).is_table
    if is_table:
        named = dict(rows.partitions or ())
        types = {
            name: kind
            for name, kind in _infer_partitions(files).items()
            if name not in (*named, *rows.unread) and (not rows.columns or name in rows.columns)
            if kind != "str" and (kind != "int" or name in rows.texts)
        }
    elif rows.kind in _READERS and rows.named and rows.partitions is None:
        are_chosen = rows.unread or (rows.cells and rows.cells.columns)
        named, types = {}, {} if are_chosen else _infer_partitions(files)
    else:
        return
    if not types or rows.partitions == () or (own := _read_own_columns(files)) is None:
        return
    if not (types := {name: kind for name, kind in types.items() if not find_name(name, own)}):
        return
    listed = ", ".join(f"{name!r}: {kind}" for name, kind in (named | types).items())
    reader = "Parquet" if is_table else _READERS[rows.kind]
    problem = "so it is read as text" if is_table else "so the rows lack it"
    warn(
        f"the column {next(iter(types))!r} of {files.name_of(files.paths[0])!r} is only in the "
        f"names of folders, {problem}. To get it with its type, pass {reader}(…, "
        f"partitions={{{listed}}}). To keep the rows as they are, pass partitions={{}}",
        subject=f"the partitions {listed}",
    )


def _infer_partitions(files: FileInput) -> dict[str, str]:
    """Return the types of the columns that all paths have. A folder that the user has written, and
    that all files share, is only a place."""
    folders = {f"{files.name_of(path).rpartition('/')[0]}/" for path in files.paths}
    found = [find_partition_texts(folder) for folder in sorted(folders)]
    given = [find_partition_texts(f"{absolute_path(path)}/") for path in files.given_paths]
    types = {}
    for name in found[0]:
        if all(name in own for own in found):
            texts = {own[name] for own in found}
            if len(texts) > 1 or not any(own.get(name, "") in texts for own in given):
                types[name] = infer_type(name, filter(None, texts), "", ()).type
    return types


def _read_own_columns(files: FileInput) -> Collection[str] | None:
    """Return the columns that need no ``partitions=``; None if that is unknown."""
    paths = [path for path in files.paths if path not in files.pipes]
    with no_warnings(), suppress(InputError, OSError):  # the job reads the files, and reports these
        for path in paths[:FILES_MAX]:
            with open_input(path, files) as (file, whole, _):
                if whole.end and get_record_kind(files.format).is_table:
                    from map_reduce.readers.tables.files import open_table  # it needs pyarrow

                    table = open_table(file, whole, ())  # type: ignore[arg-type]  # or a remote one
                    noted = json.loads((table.metadata or {}).get(TYPES_KEY, b"[]"))
                    return [*table.names, *(name for name, *_ in noted)]
            with closing(read_text_streams(whole, BEGINNING_BYTES)) as texts:
                for block in to_blocks(texts):
                    records = [record for _, record, *_ in block.records(len(block.data))]
                    rows = [record for record in records if isinstance(record, dict)]
                    if records:
                        return {name for row in rows for name in row} or None
    return None
