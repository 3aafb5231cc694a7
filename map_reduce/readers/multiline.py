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

import re
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from map_reduce.errors import InputEncodingError
from map_reduce.messages.splits import Rows, TextFormat
from map_reduce.readers.lines import (
    FoundRecords,
    Lines,
    PieceAt,
    RecordKind,
    Undecodable,
    decode_leniently,
    is_safe,
    readable,
)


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
