"""Warns about partition columns that are missing from the rows, or may get the wrong type.

Partition columns come from folder names such as ``year=2024``, but many such folders only serve to
organise files. So a column causes a warning only if a step or function mentions its name, or if
entire rows are saved or returned without it.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable
from contextlib import closing, suppress
from functools import partial
from operator import itemgetter
from types import CodeType, FunctionType, MethodType
from typing import Any

from msgspec import Struct, structs

from map_reduce.analysis.bytecode import global_names
from map_reduce.analysis.column_usage import read_cells
from map_reduce.client.inputs.files.text_splits import open_input, to_blocks
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.errors import InputError
from map_reduce.maps import column_names
from map_reduce.readers.csv.cell_types import infer_type
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.split_reader import read_text_streams
from map_reduce.readers.tables.partition_columns import TYPES_KEY, find_raw_partition_values
from map_reduce.system.paths import absolute_path
from map_reduce.util.column_names import find_name
from map_reduce.util.schema import Schema
from map_reduce.util.user_warnings import no_warnings, warn

HEAD_SAMPLE_BYTES = 1 << 13

FILES_MAX = 3
"""Maximum number of files to open in search of one that has rows."""

NAMES_MAX = 1000
"""Maximum length of a list that is searched for column names. Longer lists are assumed to be data.
"""

_READERS = {"csv": "Csv", "json": "JsonLines", "array": "JsonArray"}


def warn_about_partition_columns(
    files: FileInput, work: object, is_copied: Callable[[], bool]
) -> None:
    """Warn once, suggesting ``partitions=``, if ``work`` uses a missing or mistyped column.

    Args:
        is_copied: returns whether entire rows can end up in the result.
    """
    rows = files.format.rows
    texts = _collect_strings(work)
    named = dict(rows.partitions or ())
    columns = _list_partitions(files)
    if is_table := get_record_kind(files.format).is_table:
        problems = {
            name: problem
            for name, values in columns.items()
            if name not in (*named, *rows.unread) and (not rows.columns or name in rows.columns)
            if (problem := _describe_type(name, values, texts, is_mixed=name in rows.texts))
        }
    elif (
        rows.kind in _READERS and rows.named and not (named or (rows.cells and rows.cells.columns))
    ):
        problems = dict.fromkeys(columns, "it is missing from the rows")
    else:
        return
    used = [name for name in problems if find_name(name, texts)]
    if problems and not is_table and is_copied():
        used += problems
    if not used or rows.partitions == () or (own := _read_non_partition_columns(files)) is None:
        return
    if not (used := [name for name in used if not find_name(name, own)]):
        return
    # If a step mentions one of the column's values as a string, suggest str. Any other type would
    # silence the warning, but would still never compare equal to that string.
    types = {
        name: "str" if columns[name] & texts else _infer_type(name, columns[name])
        for name in problems
        if not find_name(name, own)
    }
    listed = ", ".join(f"{name!r}: {kind}" for name, kind in (named | types).items())
    reader = _READERS.get(rows.kind, "Parquet")
    warn(
        f"the column {used[0]!r} of {files.name_of(files.paths[0])!r} appears only in folder "
        f"names, so {problems[used[0]]}. To get it with its type, pass "
        f"{reader}(…, partitions={{{listed}}}). To keep the rows as they are, pass partitions={{}}",
        subject=f"the partitions {listed}",
    )


def _describe_type(name: str, values: set[str], texts: set[str], *, is_mixed: bool) -> str:
    """Describe the problem with a Parquet partition column's type, or return "" if there is none.

    Args:
        texts: the strings that the job's steps and functions mention.
        is_mixed: whether some of the values would be read as ints if the others were absent.
    """
    kind = _infer_type(name, values)
    if is_mixed and all(map(str.isdecimal, values)):
        return "it is read as text here, but as ints if no folder that is read has a leading zero"
    if kind == "int" and not is_mixed:
        compared = values & texts
        return f"it is read as ints, which never equal {min(compared)!r}" if compared else ""
    return "" if kind == "str" else "it is read as text"


def _infer_type(name: str, values: set[str]) -> str:
    return infer_type(name, values, "", ()).type


def _collect_strings(work: object) -> set[str]:
    """Return the strings in the arguments of steps and in the code of their functions."""
    seen = {id(work): work}
    waiting = [work]
    while waiting:
        for part in _list_parts(waiting.pop()):
            if id(part) not in seen:
                seen[id(part)] = part
                waiting.append(part)
    return {part for part in seen.values() if type(part) is str}


def _list_parts(value: Any) -> Iterable[Any]:
    """Return the components of a step or function that may name columns, excluding user data."""
    if isinstance(value, tuple | list):
        return value if len(value) <= NAMES_MAX else ()
    if isinstance(value, CodeType):
        return value.co_consts
    if isinstance(value, FunctionType):
        scope = value.__globals__
        code = value.__code__
        used = [*map(scope.get, global_names(code)), *read_cells(value).values()]
        own = [one for one in used if type(one) is not FunctionType or one.__globals__ is scope]
        return code, value.__defaults__, *own
    if isinstance(value, partial):
        return value.func, value.args, *value.keywords.values()
    if isinstance(value, MethodType):
        return (value.__func__,)
    if isinstance(value, itemgetter):
        return value.__reduce__()[1:]
    if isinstance(value, Struct):
        return () if isinstance(value, Schema) else structs.astuple(value)
    if not callable(value) or isinstance(value, type):
        return ()
    return type(value).__call__, *column_names(value), *getattr(value, "__dict__", {}).values()


def _list_partitions(files: FileInput) -> dict[str, set[str]]:
    """Return the values of each partition column that occurs in all paths.

    A folder that the user typed and that all files share is only a location, and not a partition.
    """
    folders = {f"{files.name_of(path).rpartition('/')[0]}/" for path in files.paths}
    found = [find_raw_partition_values(folder) for folder in sorted(folders)]
    given = [find_raw_partition_values(f"{absolute_path(path)}/") for path in files.given_paths]
    columns = {}
    for name in found[0]:
        if all(name in own for own in found):
            texts = {own[name] for own in found}
            if len(texts) > 1 or not any(own.get(name, "") in texts for own in given):
                columns[name] = set(filter(None, texts))
    return columns


def _read_non_partition_columns(files: FileInput) -> Collection[str] | None:
    """Return the columns that are available without ``partitions=``, or None if unknown."""
    paths = [path for path in files.paths if path not in files.pipes]
    # Ignore warnings and errors here, because the job reports them when it reads the files.
    with no_warnings(), suppress(InputError, OSError):
        for path in paths[:FILES_MAX]:
            with open_input(path, files) as (file, whole, _):
                if whole.end and get_record_kind(files.format).is_table:
                    # Imported lazily, because it needs pyarrow.
                    from map_reduce.readers.tables.files import open_table

                    table = open_table(file, whole, ())
                    recorded = json.loads((table.metadata or {}).get(TYPES_KEY, b"[]"))
                    return [*table.names, *(name for name, *_ in recorded)]
            with closing(read_text_streams(whole, HEAD_SAMPLE_BYTES)) as texts:
                for block in to_blocks(texts):
                    records = [record for _, record, *_ in block.records(len(block.data))]
                    rows = [record for record in records if isinstance(record, dict)]
                    if records:
                        return {name for row in rows for name in row} or None
    return None
