"""Detects the format of a table from the start of its contents."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import islice
from typing import Any

from msgspec.structs import replace

from map_reduce.messages.splits import Rows, TextFormat
from map_reduce.readers.detection.names import detect_format_from_name, is_document, is_hidden_name
from map_reduce.readers.record_kind import RecordKind
from map_reduce.util.nested import MISSING, find_nested

LINES_COMPARED = 50

TABLE_MAGIC = (b"PAR1", b"ARROW1")
"""Magic bytes at the start of Parquet and Arrow files."""

FILES_MAX = 8
"""Maximum number of files to inspect if the first files are not tables."""


def detect_format_from_files(files: Iterable[tuple[str, str]]) -> str:
    """Return the format of the first data file, skipping any READMEs or notes before it.

    Args:
        files: the path and format of each file. The format is "" if it is unknown.
    """
    first = ""
    for path, format in islice(files, FILES_MAX):
        is_aside = is_hidden_name(os.path.basename(path)) or is_document(path)
        if not format or detect_format_from_name(path) or not (format == "lines" or is_aside):
            return format
        first = first or format
    return first or "lines"


def detect_binary_format(first: bytes) -> str:
    """Return the binary format that a file's first bytes indicate, or "" if it might be text."""
    if first.startswith(TABLE_MAGIC):
        return "parquet"
    is_workbook = first.startswith(b"PK\3\4") and re.search(rb"xl/(workbook|worksheets/)", first)
    return "excel" if is_workbook else ""


def detect_format_from_text(beginning: str, path: str, columns: Collection[str] = ()) -> str:
    """Detect a text file's format from its start. Return "lines" if it does not look like a table.

    Args:
        columns: the column names that the user has requested.
    """
    beginning = beginning.lstrip("\ufeff\x1e \t\r\n")
    named = detect_format_from_name(path)
    if named == "csv" or (named == "jsonl" and not re.match(r"\[\s*\{", beginning)):
        return named
    if has_object_lines(beginning):
        return "jsonl"
    if re.match(r'\[\s*([\[\]{]|$)|\[\s*"', beginning):
        return "json"
    if re.match(r'\{\s*["}]', beginning):
        return "jsonl" if _starts_with_row(beginning, columns) else "json"
    if named == "json":
        # Assume JSON Lines with a corrupt first line.
        return "jsonl"
    has_names = not columns or any(name.casefold() in beginning.casefold() for name in columns)
    return "csv" if has_names else "lines"


def has_object_lines(beginning: str) -> bool:
    """Return whether most lines after the first contain one JSON object each.

    Such a file is JSON Lines, whatever its first line contains. If the objects were part of one
    larger value, commas would separate them.
    """
    lines = re.split("[\r\n]+", beginning, maxsplit=LINES_COMPARED)[1:LINES_COMPARED]
    others = [line for line in lines if line.strip()]
    commas = [line.strip() for line in others].count(",")
    return 2 * (sum(map(_is_object, others)) - commas) > len(others)


def _is_object(line: str) -> bool:
    try:
        return line.lstrip().startswith("{") and isinstance(json.loads(line), dict)
    except (ValueError, RecursionError):
        return False


def _starts_with_row(text: str, columns: Collection[str]) -> bool:
    """Return whether the first JSON object is a row, not a wrapper around an array of rows."""
    try:
        first, end = json.JSONDecoder().raw_decode(text)
    except (ValueError, RecursionError):
        # Either the first line is corrupt, or the object is longer than the sample.
        return re.match(r".*\S.*\n\{", text) is not None
    if text[end:].strip():
        return True
    inner_rows = _rows_in_arrays(first)
    return _has_column(first, columns) and not any(_has_column(row, columns) for row in inner_rows)


def _has_column(row: dict[str, Any], columns: Collection[str]) -> bool:
    return any(find_nested(row, name) is not MISSING for name in columns)


def _rows_in_arrays(outer: dict[str, Any]) -> Iterator[dict[str, Any]]:
    objects = [outer]
    while objects:
        for value in objects.pop().values():
            if isinstance(value, dict):
                objects.append(value)
            elif isinstance(value, list):
                yield from (item for item in value if isinstance(item, dict))


class DetectedRows(RecordKind):
    """The reader for a pipe, whose format is unknown until its first bytes are read."""

    def __init__(self, rows: Rows, create_kind: Callable[[Rows], RecordKind]) -> None:
        super().__init__(rows)
        self._create_kind = create_kind

    def detect_layout(
        self, first: bytes, format: TextFormat, start: int, path: str
    ) -> tuple[TextFormat, int, int]:
        detected = detect_format_from_text(first[start:].decode(format.encoding, "replace"), path)
        kind = {"jsonl": "json", "json": "array"}.get(detected, "csv")
        rows = replace(format.rows, kind=kind)
        if kind == "csv":
            is_default = (format.encoding, format.errors, start) == ("utf-8", "strict", 0)
            rows = replace(rows, guesses_title=True, guesses_encoding=is_default, confirmed=())
        format = replace(format, rows=rows)
        return self._create_kind(rows).detect_layout(first, format, start, path)
