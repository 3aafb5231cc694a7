"""Reads JSON values as records.

Each value is in a line. The items of an array are first converted to lines (``documents.py``).
"""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import msgspec

from map_reduce.messages.splits import Rows, TextFormat
from map_reduce.readers.record_kind import NumberedRecords, RecordKind
from map_reduce.readers.text.lines import Lines, PieceAt, Undecodable, bad_record

_IGNORED_PREFIXES = "\ufeff\x1e\0"
"""What can precede a value: byte-order marks in joined files, signs of JSON text sequences, and the
zeros that a log has after a crash, or if it was emptied while a program wrote to it."""


_BLANK_CHARACTERS = " \t\r\n\x1a" + _IGNORED_PREFIXES
"""A line with only these is empty. Windows' copy command writes 0x1A after joined files."""

_ONE_PER_LINE_ADVICE = (
    "If it has several values, put each on its own line, for example with jq -c . FILE; "
    "JsonArray(…) reads objects without line breaks between them"
)

_decode = msgspec.json.Decoder().decode

_DECODING_ERRORS = (msgspec.DecodeError, ValueError, RecursionError)


class JsonLine(RecordKind):
    """A JSON value in each line that is not empty."""

    def begin(
        self, first: bytes, format: TextFormat, start: int, path: str
    ) -> tuple[TextFormat, int, int]:
        text = first[start:].decode(format.encoding, "replace")
        if self.rows.kind == "json" and not _parse_all([text.partition("\n")[0]]):
            from map_reduce.readers.json.documents import has_values_without_lines  # seldom needed

            if has_values_without_lines(text):
                rows = msgspec.structs.replace(format.rows, kind="values")
                format = msgspec.structs.replace(format, rows=rows)
        return format, start, 0

    def read(
        self, lines: Lines, pieces: Iterable[PieceAt], first_line: int
    ) -> Iterator[NumberedRecords]:
        batches = self._read(lines, pieces, first_line)
        if not self.rows.partitions:
            return batches
        from map_reduce.readers.named_partitions import add_partitions  # late: few jobs need it

        return add_partitions(lines, batches)

    def _read(
        self, lines: Lines, pieces: Iterable[PieceAt], number: int
    ) -> Iterator[NumberedRecords]:
        for data, bytes_in in lines.whole(pieces):
            numbers: Sequence[int]
            if lines.is_plain and (values := _parse_all(io.BytesIO(data))):  # no str for a line
                lines.skip_bytes(data)
                numbers = range(number, number + len(values))
                count = len(values)
            else:
                texts = lines.decoded(data)
                (numbers, values), count = _parse_each(lines, number, texts), len(texts)
            if values:
                yield numbers, values, bytes_in
            number += count


class JsonItem(JsonLine):
    """A line that was made from an item of a JSON array."""

    unit = "item"


class ArrayItems(JsonItem):
    """The items of a JSON array, or JSON values that do not each have a line."""

    is_cut = False
    is_scanned = True

    def unwrapped(
        self, lines: Lines, pieces: Iterable[PieceAt]
    ) -> tuple[TextFormat, Iterable[PieceAt]]:
        from map_reduce.readers.json.documents import JsonItems  # late: few jobs need it

        items = JsonItems(lines, pieces, self.rows.part, are_values=self.rows.kind == "values")
        rows = Rows("items", partitions=self.rows.partitions)
        return TextFormat("utf-8", "surrogatepass", rows=rows), items


def _parse_all(lines: Iterable[bytes | str]) -> list[Any]:
    """Return the values of lines of UTF-8; none if a line is empty, unusual or invalid."""
    try:
        return [*map(_decode, lines)]
    except _DECODING_ERRORS:
        return []


def _parse_each(lines: Lines, first: int, texts: list[Any]) -> tuple[Sequence[int], list[Any]]:
    """Return the numbers and values of the lines that are not empty."""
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
    """Parse with Python's json module, which also accepts NaN and halves of emojis."""
    import json  # late: few jobs need it

    try:
        return json.loads(text.lstrip(_IGNORED_PREFIXES))
    except (ValueError, RecursionError) as error:
        reason = f"is not valid JSON ({error})"
        rest = text[error.pos :].strip() if isinstance(error, json.JSONDecodeError) else "?"
        if error.args[0].startswith("Extra data") and rest == ",":
            reason += ". Remove the comma at its end, for example with sed 's/,$//' FILE"
        elif error.args[0].startswith("Extra data") and rest[0] in "{[":
            reason += f". {_ONE_PER_LINE_ADVICE}"
        elif number and not rest:
            reason += ". It is cut off: perhaps the file is incomplete or is still being written"
        elif not rest and text.lstrip()[0] in "[{":
            reason += ". The file seems to be one JSON value over several lines; pass JsonArray(…)"
        return bad_record(lines, number, text, reason)
