"""Rejects a function that compares a typed partition column with the text of a folder's name.

In ``row["day"] == "2026-01-02"``, a date would silently equal nothing. Ints are not checked,
because a string such as "1" occurs in code for many other reasons.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from contextlib import closing, suppress

from map_reduce.client.inputs.files.text_splits import open_input, to_blocks
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.errors import ConfigError, InputError
from map_reduce.execution.files.function_code import FunctionCode
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.split_reader import read_text_streams
from map_reduce.readers.tables.partition_columns import TYPES_KEY, list_partition_values
from map_reduce.util.column_names import find_name

HEAD_SAMPLE_BYTES = 1 << 13


def check_partition_comparisons(files: FileInput, functions: tuple[object, ...]) -> None:
    """Raise ConfigError if the code names a column with an inferred type, and a value as text."""
    rows = files.format.rows
    given = dict(rows.partitions or ())
    found = ((name, kind) for name, kind in rows.found_partitions if name not in given)
    typed = {name: kind for name, kind in found if kind not in ("str", "int")}
    if not typed or rows.partitions == ():
        return
    code = FunctionCode(functions, is_set_up=True)
    texts = code.texts | code.words
    used = [name for name in typed if find_name(name, texts)]
    for folder in list_partition_values(map(files.name_of, files.paths)) if used else ():
        for name in used:
            if folder.get(name) in texts and not find_name(name, _read_own_columns(files)):
                raise ConfigError(
                    f"the column {name!r} comes from the folder names, and is read as "
                    f"{typed[name]}, so it never equals the text {folder[name]!r} in your "
                    f"function. To read it as text, pass partitions={{{name!r}: str}}. To keep "
                    f"its type, pass partitions={{{name!r}: {typed[name]}}}"
                )


def _read_own_columns(files: FileInput) -> Collection[str]:
    """Return the columns that the first file has itself, or whose types ``save`` has recorded."""
    bare = files.with_rows(found_partitions=())
    # The job reports an unreadable file when it reads it.
    with suppress(InputError, OSError), open_input(files.paths[0], bare) as (file, whole, _):
        if get_record_kind(files.format).is_table:
            # Imported lazily, because it needs pyarrow.
            from map_reduce.readers.tables.files import open_table

            table = open_table(file, whole, ())
            recorded = json.loads((table.metadata or {}).get(TYPES_KEY, b"[]"))
            return [*table.names, *(name for name, *_ in recorded)]
        with closing(read_text_streams(whole, HEAD_SAMPLE_BYTES)) as texts:
            for block in to_blocks(texts):
                for _, record, *_ in block.records(len(block.data)):
                    return [*record] if isinstance(record, dict) else ()
    return ()
