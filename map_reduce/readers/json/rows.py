"""Reads JSON values as records.

Each line contains one value. The items of an array are first converted to lines (``documents.py``).
"""

from __future__ import annotations

import io
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import msgspec

from map_reduce.errors import ambiguous_input
from map_reduce.messages.splits import Rows, TextFormat
from map_reduce.readers.record_kind import NumberedRecords, RecordKind
from map_reduce.readers.text.encoding import DETECTION_BYTES
from map_reduce.readers.text.lines import ChunkWithProgress, Lines, Undecodable, bad_record
from map_reduce.util.native import count_line_ends

_IGNORED_PREFIXES = "\ufeff\x1e\0"
"""Characters that are ignored before a JSON value.

They are byte-order marks in concatenated files, the record separator of JSON text sequences, and
the null bytes that a log contains after a crash, or after it was truncated while being written.
"""


_BLANK_CHARACTERS = " \t\r\n\x1a" + _IGNORED_PREFIXES
"""Characters that a blank line can contain. Windows' ``copy`` appends 0x1A to joined files."""

_ONE_PER_LINE_HINT = (
    "If it has several values, put each on its own line, for example with jq -c . FILE; "
    "JsonArray(…) reads objects without line breaks between them"
)

_LINES_NAME = re.compile(r"(?i)\.(jsonl|ndjson)(?![^.?])|/part-\d+[^/]*$")
"""Matches the path of a JSON Lines file, or of a part that ``save`` or Spark has written."""

_decode = msgspec.json.Decoder().decode

_DECODING_ERRORS = (msgspec.DecodeError, ValueError, RecursionError)


class JsonLine(RecordKind):
    """The reader for JSON Lines, which parses one value from each non-empty line."""

    def detect_layout(
        self, first: bytes, format: TextFormat, start: int, path: str
    ) -> tuple[TextFormat, int, int]:
        text = first[start:].decode(format.encoding, "replace")
        if self.rows.kind == "json":
            _reject_single_array(text, path, is_complete=len(first) < DETECTION_BYTES)
        if self.rows.kind == "json" and not _parse_all([text.partition("\n")[0]]):
            # Imported lazily, because it is rarely needed.
            from map_reduce.readers.json.documents import is_concatenated_json

            if is_concatenated_json(text):
                rows = msgspec.structs.replace(format.rows, kind="values")
                format = msgspec.structs.replace(format, rows=rows)
        return format, start, 0

    def read(
        self, lines: Lines, chunks: Iterable[ChunkWithProgress], first_line: int
    ) -> Iterator[NumberedRecords]:
        batches = self._read(lines, chunks, first_line)
        if not (self.rows.partitions or self.rows.found_partitions):
            return batches
        # Imported lazily, because few jobs use partitions.
        from map_reduce.readers.named_partitions import add_partitions

        return add_partitions(lines, batches)

    def _read(
        self, lines: Lines, chunks: Iterable[ChunkWithProgress], number: int
    ) -> Iterator[NumberedRecords]:
        # Converted items are UTF-8 too. A lone surrogate in them only makes the fast path fail.
        is_utf8 = lines.is_plain or self.rows.kind == "items"
        for data, bytes_in in lines.whole(chunks):
            numbers: Sequence[int]
            # Fast path: parse the bytes directly, without creating a string for each line.
            if is_utf8 and (values := _skip(lines, data) or _parse_all(io.BytesIO(data))):
                lines.skip_bytes(data)
                numbers = range(number, number + len(values))
                count = len(values)
            else:
                texts = lines.decoded(data)
                numbers, values = _parse_each(lines, number, texts)
                count = len(texts)
            if values:
                yield numbers, values, bytes_in
            number += count


class JsonItem(JsonLine):
    """The reader for lines that were converted from the items of a JSON array."""

    unit = "item"


class ArrayItems(JsonItem):
    """The reader for a JSON array's items, or for JSON values that are not one per line."""

    is_splittable = False
    is_scanned = True

    def unwrap_container(
        self, lines: Lines, chunks: Iterable[ChunkWithProgress]
    ) -> tuple[TextFormat, Iterable[ChunkWithProgress]]:
        # Imported lazily, because few jobs read JSON arrays.
        from map_reduce.readers.json.documents import JsonItems

        items = JsonItems(lines, chunks, self.rows.part, are_values=self.rows.kind == "values")
        rows = Rows(
            "items", partitions=self.rows.partitions, found_partitions=self.rows.found_partitions
        )
        return TextFormat("utf-8", "surrogatepass", rows=rows), items


def _reject_single_array(text: str, path: str, *, is_complete: bool) -> None:
    """Raise an error if a file's only line is an array of objects, as ``json.dump`` writes it.

    JSON Lines can have such a line too, so it is accepted if the file is named and ends like one.
    """
    if not re.match(r"\s*\[\s*\{", text) or re.search("[\r\n]", text.strip()):
        return
    if _LINES_NAME.search(path) and (text.endswith("\n") or not is_complete):
        return
    raise ambiguous_input(
        f"{path!r} seems to be one JSON array. To read its items, pass JsonArray(…) or "
        "--input-format json. If each line is one record, write server.read(Files(…))"
        ".map(json.loads), or pass --input-format lines"
    )


def _skip(lines: Lines, data: bytes) -> list[Any]:
    """Return placeholders if every line is a record before the needed ones, or else []."""
    if not lines.needed.start:
        return []
    count = count_line_ends(data, 0, len(data) - 1) + 1
    if count > lines.needed.start:
        return []
    # Converted items have no blank lines.
    is_converted = lines.format.rows.kind == "items"
    are_records = is_converted or (data.startswith(b"{") and data.count(b"\n{") + 1 == count)
    return [None] * count if are_records else []


def _parse_all(lines: Iterable[bytes | str]) -> list[Any]:
    """Parse UTF-8 lines in bulk. Return [] if any line is empty, non-standard or invalid."""
    try:
        return [*map(_decode, lines)]
    except _DECODING_ERRORS:
        return []


def _parse_each(lines: Lines, first: int, texts: list[Any]) -> tuple[Sequence[int], list[Any]]:
    """Parse the non-empty lines one by one, and return their line numbers and values."""
    numbers = []
    values = []
    for number, text in enumerate(texts, first):
        try:
            value = text if type(text) is Undecodable else _decode(text)
        except _DECODING_ERRORS:
            if not text.strip(_BLANK_CHARACTERS):
                continue
            value = _parse_leniently(lines, number, text)
        numbers.append(number)
        values.append(value)
    return numbers, values


def _parse_leniently(lines: Lines, number: int, text: str) -> Any:
    """Parse a line with Python's json module, which also accepts NaN and lone surrogates."""
    # Imported lazily, because few jobs need it.
    import json

    try:
        return json.loads(text.lstrip(_IGNORED_PREFIXES))
    except (ValueError, RecursionError) as error:
        reason = f"is not valid JSON ({error})"
        rest = text[error.pos :].strip() if isinstance(error, json.JSONDecodeError) else "?"
        if error.args[0].startswith("Extra data") and rest == ",":
            reason += ". Remove the comma at its end, for example with sed 's/,$//' FILE"
        elif error.args[0].startswith("Extra data") and rest[0] in "{[":
            reason += f". {_ONE_PER_LINE_HINT}"
        elif number and not rest:
            reason += ". It is cut off: perhaps the file is incomplete or is still being written"
        elif not rest and text.lstrip()[0] in "[{":
            reason += ". The file seems to be one JSON value over several lines; pass JsonArray(…)"
        return bad_record(lines, number, text, reason)
