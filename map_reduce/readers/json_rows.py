"""Reads JSON values, from lines or from one long array."""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any

import msgspec

from map_reduce.errors import (
    InputUnreadableError,
    shortened,
)
from map_reduce.messages.base import json_decoder
from map_reduce.messages.splits import Rows, TextFormat
from map_reduce.readers.lines import (
    FoundRecords,
    Lines,
    PieceAt,
    RecordKind,
    Undecodable,
    bad_record,
)

# ------------------------------------------------------------------ items of JSON arrays


ITEM_LETTERS_MAX = 256 << 20

CUT_OFF_LETTERS = 64
"""An error this close to the end of the text may disappear when more is read."""

BEGIN_LETTERS = 100
"""How much of an item is enough for a message."""

TRIES = 8
"""How many places are tried as the end of many items."""

_ENDS = {"{": "}", "[": "]"}
_SPACE = re.compile(r"[ \t\n\r]*")

_REST_OF_NUMBER = re.compile(r"[-+.eE\d]*")
"""A text that was read up to ``1.`` or ``1e`` has only a part of the number."""

_LINE_ENDS = str.maketrans("\r\n", "  ")


def item_lines(lines: Lines, pieces: Iterable[PieceAt]) -> Iterator[PieceAt]:
    """Yield the items of an array as lines in UTF-8. Only the encoding of ``lines`` is used.

    Raises:
        InputEncodingError: some bytes are not text in this encoding.
        InputUnreadableError: the text is no array, or is invalid from some item on.
    """
    decoder = codecs.getincrementaldecoder(lines.format.encoding)(lines.format.errors)
    array = _Array(lines.path)
    before = 0
    for data, bytes_in in chain(pieces, ((b"", -1),)):
        is_last = bytes_in < 0
        try:
            text = decoder.decode(data, is_last)
        except UnicodeError as error:
            raise lines.undecodable(error) from error
        lines.pass_over(data)
        if items := array.items(text, is_last):
            read = before if is_last else bytes_in
            yield "".join(items).encode("utf-8", "surrogatepass"), read
        if array.failed:
            raise array.failed
        before = bytes_in


class _Array:
    """The text of an array that was read but not yet returned as items.

    Attributes:
        failed: the reason why no more items follow.
    """

    def __init__(self, path: str) -> None:
        self.failed: InputUnreadableError | None = None
        self._path = path
        self._parts: list[str] = []
        self._letters = self._tried = 0
        self._awaited = ""  # the text cannot be complete without it
        self._count = 0
        self._decode = json.JSONDecoder().raw_decode
        self._split = json_decoder(list[msgspec.Raw]).decode
        self._expected = "["  # then "first", ",", "item" after a comma, and "end"

    def items(self, more: str, is_last: bool) -> list[str]:
        """Add text. Returns the items that are now complete, as lines."""
        self._parts.append(more)
        self._letters += len(more)
        if self._awaited in more:
            self._awaited = ""
        wanted = ITEM_LETTERS_MAX if self._awaited else min(2 * self._tried, ITEM_LETTERS_MAX)
        if self._letters < wanted and not is_last:
            return []  # so that a long item is not parsed again for each piece
        text = "".join(self._parts)
        self._parts.clear()
        found: list[str] = []
        try:
            at = self._take(text, found, is_last)
        except InputUnreadableError as error:
            self.failed = error
            return found
        self._parts = [text[at:]]
        self._letters = self._tried = len(text) - at
        if is_last and self._expected not in ("end", "["):
            what = "and the end of the array are missing: the file is not complete"
            self.failed = self._error("", what)
        return found

    def _take(self, text: str, found: list[str], is_last: bool) -> int:
        """Add the complete items to ``found``. Returns where the rest begins."""
        at = self._next(text, 0)
        if at < len(text) and (many := self._many(text, at)):
            lines, end = many
            found.append(lines)
            self._expected, at = ",", end
        while (at := self._next(text, at)) < len(text):
            end = self._end(text, at, is_last)
            if not end:
                break
            found.append(text[at:end].translate(_LINE_ENDS) + "\n")
            self._expected, at = ",", end
            self._count += 1
        return at

    def _many(self, text: str, at: int) -> tuple[str, int] | None:
        """The lines of many items from this one on, and where the last of them ends."""
        sign = _ENDS.get(text[at], ",")
        end = len(text)
        for _ in range(TRIES):
            end = text.rfind(sign, at, end)
            if end <= at:
                return None
            last = end if sign == "," else end + 1
            try:
                items = self._split(f"[{text[at:last]}]".encode("utf-8", "surrogatepass"))
            except (msgspec.DecodeError, RecursionError):
                continue
            self._count += len(items)
            data = b"\0".join(items)
            if b"\n" in data or b"\r" in data:
                data = data.replace(b"\n", b" ").replace(b"\r", b" ")
            lines = data.replace(b"\0", b"\n").decode("utf-8", "surrogatepass")
            return f"{lines}\n", last
        return None

    def _next(self, text: str, at: int) -> int:
        """The start of the next item, or the end of the text."""
        while (at := _SPACE.match(text, at).end()) < len(text):  # type: ignore[union-attr]
            sign = text[at]
            if self._expected == "[":
                if sign != "[":
                    raise self._no_array(text[at:])
                self._expected = "first"
            elif self._expected == "end":
                raise InputUnreadableError(
                    f"{self._path!r} has more text after its JSON array: {shortened(text[at:])!r}. "
                    "If each line is a JSON value, pass JsonLines(…)"
                )
            elif sign == "]" and self._expected != "item":
                self._expected = "end"
            elif sign == "]":
                raise self._error("", "is missing: the array has a comma after its last item")
            elif self._expected in ("first", "item"):
                return at
            elif sign == ",":
                self._expected = "item"
            else:
                raise self._error(text[at:], "has no comma before it")
            at += 1
        return at

    def _end(self, text: str, at: int, is_last: bool) -> int:
        """The end of an item, or 0 if it is not in the text read so far."""
        try:
            _, end = self._decode(text, at)
        except json.JSONDecodeError as error:
            begin = text[at : at + BEGIN_LETTERS]
            is_cut = error.msg.startswith("Unterminated") or error.pos + CUT_OFF_LETTERS > len(text)
            if is_last or not is_cut:
                raise self._error(begin, f"is not valid JSON ({error.msg})") from error
            if len(text) - at >= ITEM_LETTERS_MAX:
                why = f"does not end within {ITEM_LETTERS_MAX} characters ({error.msg})"
                raise self._error(begin, why) from error
            self._awaited = '"' if error.msg.startswith("Unterminated string") else ""
            return 0
        except RecursionError as error:
            raise self._error(text[at:], "is nested too deeply") from error
        can_continue = _REST_OF_NUMBER.match(text, end).end() == len(text)  # type: ignore[union-attr]
        return end if is_last or not can_continue else 0

    def _error(self, text: str, why: str) -> InputUnreadableError:
        shown = f": {shortened(text)!r}" if text else ""
        return InputUnreadableError(
            f"item {self._count} of {self._path} (counted from 0) {why}{shown}"
        )

    def _no_array(self, text: str) -> InputUnreadableError:
        return InputUnreadableError(
            f"{self._path!r} is not a JSON array: it begins with {shortened(text)!r}. If each line "
            "is a JSON value, pass JsonLines(…); if the array is inside an object, pass "
            'json.load(open(…))["name"]'
        )


# ---------------------------------------------------------------------- a value in each line


_JSON_MARKS = "\ufeff\x1e\0"
"""What can precede a value: byte-order marks in joined files, signs of JSON text sequences, and the
zeros that a log has after a crash, or if it was emptied while a program wrote to it."""

_SPACE_2 = " \t\r\n\x1a" + _JSON_MARKS
"""With the mark that Windows' copy command writes at the end of joined files."""


class ValueLine(RecordKind):
    """A value in each line that is not empty."""

    def read(
        self, lines: Lines, pieces: Iterable[PieceAt], first_line: int
    ) -> Iterator[FoundRecords]:
        for numbers, texts, bytes_in in super().read(lines, pieces, first_line):
            try:
                values = self.parse_all(texts)
            except Exception:  # noqa: BLE001  each line shows below what is wrong with it
                pairs = [
                    (number, text if type(text) is Undecodable else self.parse(lines, number, text))
                    for number, text in zip(numbers, texts, strict=True)
                    if type(text) is Undecodable or text.strip(_SPACE_2)
                ]
                numbers, values = [number for number, _ in pairs], [value for _, value in pairs]
            if values:
                yield numbers, values, bytes_in

    def parse_all(self, texts: list[Any]) -> list[Any]:
        """Return the values of all lines, or raise anything if one is empty or not as it should be;
        for kinds that have a quick way."""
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
        return _json(lines, number, text)


class JsonItem(JsonLine):
    """The same for lines that were made from an array's items."""

    unit = "item"


class ArrayItems(JsonItem):
    """The items of a JSON array."""

    is_cut = False
    is_scanned = True

    def unwrapped(
        self, lines: Lines, pieces: Iterable[PieceAt]
    ) -> tuple[TextFormat, Iterable[PieceAt]]:

        return TextFormat("utf-8", "surrogatepass", rows=Rows("items")), item_lines(lines, pieces)


_BY_LINES = "If it has several values, put each on a line, for example with jq -c . FILE"


def _json(lines: Lines, number: int, text: str) -> Any:
    """Parse with Python's json module, which also accepts NaN and halves of emojis."""
    import json  # late: few jobs need it

    try:
        return json.loads(text.lstrip(_JSON_MARKS))
    except (ValueError, RecursionError) as error:
        why = f"is not valid JSON ({error})"
        rest = text[error.pos :].strip() if isinstance(error, json.JSONDecodeError) else "?"
        if error.args[0].startswith("Extra data") and rest == ",":
            why += ". Remove the comma at its end, for example with sed 's/,$//' FILE"
        elif error.args[0].startswith("Extra data") and rest[0] in "{[":
            why += f". {_BY_LINES}"
        elif number and not rest:
            why += ". It is cut off: perhaps the file is not complete, or is still being written"
        elif not rest and (begin := text.lstrip()[0]) in "[{":
            how = "JsonArray(…)" if begin == "[" else f"json.load(open(…)). {_BY_LINES}"
            why += f". The file seems to be one JSON value over several lines; pass {how}"
        return bad_record(lines, number, text, why)
