"""Reads JSON values as records.

Each value is in a line. The items of an array are first converted to lines (``json_array.py``).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from map_reduce.messages.splits import Rows, TextFormat
from map_reduce.readers.lines import Lines, PieceAt, Undecodable, bad_record
from map_reduce.readers.record_kind import NumberedRecords, RecordKind

_IGNORED_PREFIXES = "\ufeff\x1e\0"
"""What can precede a value: byte-order marks in joined files, signs of JSON text sequences, and the
zeros that a log has after a crash, or if it was emptied while a program wrote to it."""


_BLANK_CHARACTERS = " \t\r\n\x1a" + _IGNORED_PREFIXES
"""A line with only these is empty. Windows' copy command writes 0x1A after joined files."""

_ONE_PER_LINE_ADVICE = "If it has several values, put each on a line, for example with jq -c . FILE"


class ValueLine(RecordKind):
    """A value in each line that is not empty."""

    def read(
        self, lines: Lines, pieces: Iterable[PieceAt], first_line: int
    ) -> Iterator[NumberedRecords]:
        for numbers, texts, bytes_in in super().read(lines, pieces, first_line):
            try:
                values = self.parse_all(texts)
            except Exception:  # noqa: BLE001  each line shows below what is wrong with it
                pairs = [
                    (number, text if type(text) is Undecodable else self.parse(lines, number, text))
                    for number, text in zip(numbers, texts, strict=True)
                    if type(text) is Undecodable or text.strip(_BLANK_CHARACTERS)
                ]
                numbers, values = [number for number, _ in pairs], [value for _, value in pairs]
            if values:
                yield numbers, values, bytes_in

    def parse_all(self, texts: list[Any]) -> list[Any]:
        """Return the values of all lines, in a fast way. Raises any exception if one of them
        is empty or invalid, or if the kind has no such way."""
        raise NotImplementedError

    def parse(self, lines: Lines, number: int, text: str) -> Any:
        """Return the value of a line, or what :func:`bad_record` returns."""
        raise NotImplementedError


class JsonLine(ValueLine):
    """A JSON value in each line that is not empty."""

    def parse_all(self, texts: list[Any]) -> list[Any]:
        decode = msgspec.json.Decoder().decode
        return [decode(text) for text in texts]

    def parse(self, lines: Lines, number: int, text: str) -> Any:
        return _parse_leniently(lines, number, text)


class JsonItem(JsonLine):
    """A line that was made from an item of a JSON array."""

    unit = "item"


class ArrayItems(JsonItem):
    """The items of a JSON array."""

    is_cut = False
    is_scanned = True

    def unwrapped(
        self, lines: Lines, pieces: Iterable[PieceAt]
    ) -> tuple[TextFormat, Iterable[PieceAt]]:
        from map_reduce.readers.json_array import item_lines  # late: few jobs need it

        return TextFormat("utf-8", "surrogatepass", rows=Rows("items")), item_lines(lines, pieces)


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
            reason += ". It is cut off: perhaps the file is not complete, or is still being written"
        elif not rest and (begin := text.lstrip()[0]) in "[{":
            advice = (
                "JsonArray(…)" if begin == "[" else f"json.load(open(…)). {_ONE_PER_LINE_ADVICE}"
            )
            reason += f". The file seems to be one JSON value over several lines; pass {advice}"
        return bad_record(lines, number, text, reason)
