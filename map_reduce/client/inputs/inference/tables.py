"""Converts bare file paths to ``Csv``, ``JsonLines`` or another table input.

This is needed if a job selects columns by name, because plain lines have no columns. This module
reads the start of each file, and ``readers/detection/`` identifies the format.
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
from map_reduce.readers.detection.contents import (
    detect_binary_format,
    detect_format_from_files,
    detect_format_from_text,
)
from map_reduce.readers.detection.names import detect_format_from_name
from map_reduce.readers.split_reader import read_text_streams
from map_reduce.readers.text.encoding import DETECTION_BYTES
from map_reduce.util.user_warnings import no_warnings


def as_table(data: Any, columns: Collection[str] = ()) -> Any:
    """Convert paths or plain ``Files`` to a table input of the detected format.

    The result is a ``Csv``, ``JsonLines``, ``JsonArray``, ``Excel`` or ``Parquet``. Any other input
    is returned unchanged. So are unreadable files, so that the job reports their errors. No data is
    consumed from a pipe.

    Args:
        columns: the column names that the job selects. A JSON object with these keys is treated as
            a row itself.
    """
    if isinstance(data, list | tuple) and any(isinstance(part, Files) for part in data):
        return [as_table(part, columns) for part in data]
    files = _as_files(data)
    if files is None:
        return data
    try:
        # Suppress warnings, because the job lists the files again.
        with no_warnings():
            format = _detect_input_format(files, columns)
    except (InputError, OSError):
        return data
    if format == "lines":
        return data
    arguments: dict[str, Any] = {"storage_options": files.storage_options}
    if format not in ("parquet", "excel"):
        arguments |= {"errors": files.errors, "members": files.members}
        # Pass only a non-default encoding, so that ``Csv`` can otherwise detect the encoding.
        if files.encoding != Files.encoding:
            arguments["encoding"] = files.encoding
    table = INPUT_FORMATS.get(format, TableOfAnyKind)(*files.paths, **arguments)
    object.__setattr__(table, "_found_format", format)
    return table


def as_binary_table(data: Any, format: str) -> Any:
    """Convert paths to an input of the binary ``format`` that their file extension indicates.

    The paths are returned unchanged if the first file turns out to have a different format.
    """
    files = _as_files(data)
    if files is None:
        return data
    # An error means either that the path is a table's folder, or that the job will report it.
    with no_warnings(), suppress(InputError, OSError):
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


def _detect_input_format(files: Files, columns: Collection[str]) -> str:
    """Return the files' format as a key of ``INPUT_FORMATS``, or "" for a pipe."""
    named = (
        detect_format_from_name(re.sub(r"(?<=\w)\?\w+=.*", "", files.paths[0]))
        if files.paths
        else ""
    )
    if named not in ("", "json", "jsonl"):
        return named
    try:
        listed = describe_input(files, skip_unreadable=True)
    except InputUnreadableError:
        # The path may be the folder of a Parquet table.
        describe_input(Parquet(*files.paths, storage_options=files.storage_options))
        return "parquet"
    assert isinstance(listed, FileInput)
    with closing(_detect_each(listed, columns)) as detected:
        return detect_format_from_files(detected)


def _detect_each(
    listed: FileInput, columns: Collection[str]
) -> Generator[tuple[str, str], None, None]:
    """Yield the path and format of each non-empty file or archive member. A pipe's format is ""."""
    for path in listed.paths:
        if path in listed.pipes:
            yield path, ""
            return
        with open_input(path, listed) as (file, whole, _):
            if not whole.end:
                continue
            format = detect_binary_format(file.read_at(0, DETECTION_BYTES))
        if format:
            yield path, format
            continue
        with closing(read_text_streams(whole, DETECTION_BYTES)) as texts:
            for text in texts:
                data = b"".join(chunk for chunk, _ in islice(text.pieces, 2))
                if beginning := data.decode(text.format.encoding, "replace").strip():
                    yield text.path, detect_format_from_text(beginning, text.path, columns)
                    # Stop at a large file. It is unlikely to be just a README, and skipping it
                    # could be slow.
                    if len(data) >= DETECTION_BYTES:
                        return
