"""Turns files that were given only by their paths into ``Csv``, ``JsonLines`` or another table.

It is used where columns are asked for by name, which plain lines do not have. This module reads the
beginnings of the files, and ``readers/detection/`` says what they are.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Generator
from contextlib import closing, suppress
from itertools import islice
from typing import Any

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import open_input
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.errors import InputError, InputUnreadableError
from map_reduce.files import INPUT_FORMATS, Files, Parquet, TableOfAnyKind
from map_reduce.readers.detection.contents import format_of_binary, format_of_files, format_of_text
from map_reduce.readers.detection.names import format_of_name
from map_reduce.readers.split_reader import read_text_streams
from map_reduce.readers.text.encoding import DETECTION_BYTES
from map_reduce.util.user_warnings import no_warnings


def as_table(data: Any, columns: Collection[str] = ()) -> Any:
    """Return paths or plain ``Files`` as ``Csv``, ``JsonLines``, ``JsonArray``, ``Excel`` or
    ``Parquet``; any other input unchanged. Takes nothing from a pipe.

    Args:
        columns: the names that are asked for. A JSON object that has them is itself a row.

    Files that cannot be read are returned unchanged, so that the job reports them.
    """
    if isinstance(data, list | tuple) and any(isinstance(part, Files) for part in data):
        return [as_table(part, columns) for part in data]
    files = _as_files(data)
    if files is None:
        return data
    try:
        with no_warnings():  # the job lists the files again
            format = _detect(files, columns)
    except (InputError, OSError):
        return data
    if format == "lines":
        return data
    arguments: dict[str, Any] = {"storage_options": files.storage_options}
    if format not in ("parquet", "excel"):
        arguments |= {"errors": files.errors, "members": files.members}
        if files.encoding != Files.encoding:  # otherwise that of CSV is recognised
            arguments["encoding"] = files.encoding
    table = INPUT_FORMATS.get(format, TableOfAnyKind)(*files.paths, **arguments)
    object.__setattr__(table, "_found_format", format)
    return table


def as_binary_table(data: Any, format: str) -> Any:
    """Return paths as files of the format that their ending names, unless the first one is text."""
    files = _as_files(data)
    if files is None:
        return data
    with no_warnings(), suppress(InputError, OSError):  # a folder, or the job reports it
        listed = describe_input(files, skip_unreadable=True)
        assert isinstance(listed, FileInput)
        with closing(_detect_each(listed, ())) as detected:
            if next(detected, ("", ""))[1] != format:
                return data
    table = INPUT_FORMATS[format](*files.paths)
    object.__setattr__(table, "_found_format", format)
    return table


def _as_files(data: Any) -> Files | None:
    if type(data) is Files:
        return data
    if isinstance(data, str | os.PathLike):
        return Files(data)
    is_list = isinstance(data, list | tuple) and data
    return Files(*data) if is_list and all(isinstance(item, os.PathLike) for item in data) else None


def _detect(files: Files, columns: Collection[str]) -> str:
    """Return a name in ``INPUT_FORMATS``, or "" if the files can be read only once."""
    named = format_of_name(re.sub(r"(?<=\w)\?\w+=.*", "", files.paths[0])) if files.paths else ""
    if named not in ("", "json", "jsonl"):
        return named
    try:
        listed = describe_input(files, skip_unreadable=True)
    except InputUnreadableError:  # perhaps the folder of a table
        describe_input(Parquet(*files.paths, storage_options=files.storage_options))
        return "parquet"
    assert isinstance(listed, FileInput)
    with closing(_detect_each(listed, columns)) as detected:
        return format_of_files(detected)


def _detect_each(
    listed: FileInput, columns: Collection[str]
) -> Generator[tuple[str, str], None, None]:
    """Yield the path and format of each file or member that is not empty; "" for a pipe."""
    for path in listed.paths:
        if path in listed.pipes:
            yield path, ""
            return
        with open_input(path, listed) as (file, whole, _):
            if not whole.end:
                continue
            format = format_of_binary(file.read_at(0, DETECTION_BYTES))
        if format:
            yield path, format
            continue
        with closing(read_text_streams(whole, DETECTION_BYTES)) as texts:
            for text in texts:
                data = b"".join(piece for piece, _ in islice(text.pieces, 2))
                if beginning := data.decode(text.format.encoding, "replace").strip():
                    yield text.path, format_of_text(beginning, text.path, columns)
                    if len(data) >= DETECTION_BYTES:  # it is no note, and long to pass over
                        return
