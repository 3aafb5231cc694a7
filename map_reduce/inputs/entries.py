"""Reads records that are not lines: of several lines, with a separator of their own, or JSON items.

A line itself, or the one before it, shows whether a record of several lines begins there. So a text
can be cut at any line, and the cut moved to the next record.

The end of an item of a JSON array can be found only by reading everything before it. So each worker
searches a large array from its beginning. That takes little time compared to mapping the items.

Many items are checked at once: the text from an item's beginning up to a bracket or comma consists
of complete items if it is valid JSON in its own brackets. If that fails, as at the end of an array
or if the text is valid only for Python's parser, items are read one by one. Strings in JSON never
contain a raw line end, so an item can be put on one line.
"""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any

import msgspec

from map_reduce.errors import InputEncodingError, InputUnreadableError, shortened
from map_reduce.inputs.rows import (
    FoundRecords,
    Lines,
    PieceAt,
    RecordKind,
    Undecodable,
    decode_leniently,
    is_safe,
    readable,
)
from map_reduce.messages.base import json_decoder
from map_reduce.messages.work import Rows, TextFormat


class Separated(RecordKind):
    """The text between two separators, which replace line ends. Empty records are left out."""

    unit = "record"

    def asked(self, format: TextFormat) -> TextFormat:
        return msgspec.structs.replace(format, line_end=self.rows.separator)

    def begin(
        self, first: bytes, format: TextFormat, start: int, path: str
    ) -> tuple[TextFormat, int, int]:
        if not is_safe(format):
            raise InputEncodingError(
                f"in {format.encoding}, {format.line_end!r} can be part of a letter, so it cannot "
                f"separate records; save {path!r} in UTF-8, for example with iconv"
            )
        return super().begin(first, format, start, path)

    def read(
        self, lines: Lines, pieces: Iterable[PieceAt], first_line: int
    ) -> Iterator[FoundRecords]:
        for numbers, texts, bytes_in in super().read(lines, pieces, first_line):
            if "" in texts:
                kept = [at for at, text in enumerate(texts) if text != ""]
                numbers, texts = [numbers[at] for at in kept], [texts[at] for at in kept]
            if texts:
                yield numbers, texts, bytes_in


class Grouped(RecordKind):
    """Lines up to the next one that begins a record, or to a separating line, which is in none."""

    follows_lines = False

    def __init__(self, rows: Rows) -> None:
        super().__init__(rows)
        self._separates = not rows.begin
        pattern = re.escape(rows.separator) + r"\Z" if self._separates else rows.begin
        self._match = re.compile(pattern).match

    def whole(self, lines: Lines, pieces: Iterable[PieceAt]) -> Iterator[PieceAt]:
        held: list[bytes] = []
        before = 0
        for data, bytes_in in lines.whole(pieces):
            cut = self._last_cut(lines, data)
            if cut is not None and (cut or held):
                yield b"".join((*held, data[:cut])), bytes_in if cut else before
                held, data = [], data[cut:]
            held.append(data)
            before = bytes_in
        if rest := b"".join(held):
            yield rest, before

    def read(
        self, lines: Lines, pieces: Iterable[PieceAt], first_line: int
    ) -> Iterator[FoundRecords]:
        held: list[Any] = []  # lines of a record that can continue
        first = bytes_in = 0
        for numbers, texts, bytes_in in super().read(lines, pieces, first_line):
            keys: list[int] = []
            values: list[Any] = []
            at = 0
            for mark in self._marks(lines, texts):
                if held or mark > at:
                    keys.append(first if held else numbers[at])
                    values.append(_joined(held + texts[at:mark]))
                    held = []
                at = mark + self._separates
            if at < len(texts):
                first = first if held else numbers[at]
                held += texts[at:]
            if any(value == "" for value in values):
                keys = [key for key, value in zip(keys, values, strict=True) if value != ""]
                values = [value for value in values if value != ""]
            if values:
                yield keys, values, bytes_in
        if held and (value := _joined(held)) != "":
            yield [first], [value], bytes_in

    def skip(
        self, lines: Iterator[bytes], format: TextFormat, before: Iterable[bytes]
    ) -> tuple[int, int]:
        size_bytes = skipped = 0
        for line in lines:
            is_mark = self._is_mark(line, format)
            if is_mark and not self._separates:
                break
            size_bytes += len(line)
            skipped += 1
            if is_mark:
                break
        return size_bytes, skipped

    def _marks(self, lines: Lines, texts: list[Any]) -> list[int]:
        """The positions of lines that begin or separate records."""
        match = self._match
        if lines.keep_bad:
            texts = [readable(text, lines.format.encoding) for text in texts]
        if self._separates:
            separator = self.rows.separator
            return [at for at, text in enumerate(texts) if text == separator]
        return [at for at, text in enumerate(texts) if match(text)]

    def _is_mark(self, line: bytes, format: TextFormat) -> bool:
        text = decode_leniently(line, format).removesuffix(format.line_end)
        return self._match(text.removesuffix("\r")) is not None

    def _last_cut(self, lines: Lines, data: bytes) -> int | None:
        """Where the last record in some lines begins, or None if none begins there."""
        end = len(data)
        while end:
            start = lines.ends.last(data, end - len(lines.ends.mark))
            if self._is_mark(data[start:end], lines.format):
                return end if self._separates else start
            end = start
        return None


def _joined(lines: list[Any]) -> Any:
    """Join a record's lines without empty ones at its end. An invalid line replaces the record."""
    try:
        text = "\n".join(lines)
    except TypeError:
        return next(line for line in lines if type(line) is Undecodable)
    return text.rstrip("\n")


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
