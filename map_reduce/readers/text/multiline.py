"""Reads text records that can span several lines.

Whether a record starts at a line depends only on that line or the previous one. A file can
therefore be split at any line, after which the boundary is moved to the next record.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from map_reduce.errors import InputEncodingError
from map_reduce.messages.splits import Rows, TextFormat
from map_reduce.readers.record_kind import NumberedRecords, RecordKind
from map_reduce.readers.text.line_endings import has_unambiguous_line_end
from map_reduce.readers.text.lines import (
    ChunkWithProgress,
    Lines,
    Undecodable,
    decode_leniently,
    readable_text,
)


class SeparatedRecords(RecordKind):
    """Reads records that end with a custom separator instead of a newline. Skips empty records."""

    unit = "record"

    def initial_format(self, format: TextFormat) -> TextFormat:
        return msgspec.structs.replace(format, line_end=self.rows.separator)

    def detect_layout(
        self, first: bytes, format: TextFormat, start: int, path: str
    ) -> tuple[TextFormat, int, int]:
        if not has_unambiguous_line_end(format):
            raise InputEncodingError(
                f"in {format.encoding}, {format.line_end!r} can be part of a character, so it "
                f"cannot separate records; save {path!r} in UTF-8, for example with iconv"
            )
        return super().detect_layout(first, format, start, path)

    def read(
        self, lines: Lines, chunks: Iterable[ChunkWithProgress], first_line: int
    ) -> Iterator[NumberedRecords]:
        for numbers, texts, bytes_in in super().read(lines, chunks, first_line):
            if "" in texts:
                kept = [at for at, text in enumerate(texts) if text != ""]
                numbers = [numbers[at] for at in kept]
                texts = [texts[at] for at in kept]
            if texts:
                yield numbers, texts, bytes_in


class MultilineRecords(RecordKind):
    """Reads groups of lines as records.

    A record ends before the next line that matches the start pattern, or at a separator line, which
    belongs to no record.
    """

    follows_lines = False

    def __init__(self, rows: Rows) -> None:
        super().__init__(rows)
        self._separates = not rows.begin
        pattern = re.escape(rows.separator) + r"\Z" if self._separates else rows.begin
        self._match = re.compile(pattern).match

    def whole(
        self, lines: Lines, chunks: Iterable[ChunkWithProgress]
    ) -> Iterator[ChunkWithProgress]:
        pending: list[bytes] = []
        before = 0
        for data, bytes_in in lines.whole(chunks):
            cut = self._last_record_start(lines, data)
            if cut is not None and (cut or pending):
                yield b"".join((*pending, data[:cut])), bytes_in if cut else before
                pending = []
                data = data[cut:]
            pending.append(data)
            before = bytes_in
        if rest := b"".join(pending):
            yield rest, before

    def read(
        self, lines: Lines, chunks: Iterable[ChunkWithProgress], first_line: int
    ) -> Iterator[NumberedRecords]:
        # The lines of a record that might continue in the next batch.
        pending: list[Any] = []
        first = bytes_in = 0
        for numbers, texts, bytes_in in super().read(lines, chunks, first_line):
            keys: list[int] = []
            values: list[Any] = []
            at = 0
            for mark in self._find_delimiter_lines(lines, texts):
                if pending or mark > at:
                    keys.append(first if pending else numbers[at])
                    values.append(_join_lines(pending + texts[at:mark]))
                    pending = []
                at = mark + self._separates
            if at < len(texts):
                first = first if pending else numbers[at]
                pending += texts[at:]
            if any(value == "" for value in values):
                keys = [key for key, value in zip(keys, values, strict=True) if value != ""]
                values = [value for value in values if value != ""]
            if values:
                yield keys, values, bytes_in
        if pending and (value := _join_lines(pending)) != "":
            yield [first], [value], bytes_in

    def skip(self, lines: Iterator[bytes], format: TextFormat, is_open: bool) -> tuple[int, int]:
        size_bytes = skipped = 0
        for line in lines:
            is_mark = self._is_delimiter_line(line, format)
            if is_mark and not self._separates:
                break
            size_bytes += len(line)
            skipped += 1
            if is_mark:
                break
        return size_bytes, skipped

    def _find_delimiter_lines(self, lines: Lines, texts: list[Any]) -> list[int]:
        """Return the indexes of the lines that start or separate records."""
        match = self._match
        if lines.keep_bad:
            texts = [readable_text(text, lines.format.encoding) for text in texts]
        if self._separates:
            separator = self.rows.separator
            return [at for at, text in enumerate(texts) if text == separator]
        return [at for at, text in enumerate(texts) if match(text)]

    def _is_delimiter_line(self, line: bytes, format: TextFormat) -> bool:
        text = decode_leniently(line, format).removesuffix(format.line_end)
        return self._match(text.removesuffix("\r")) is not None

    def _last_record_start(self, lines: Lines, data: bytes) -> int | None:
        """Return the offset of the last record start in ``data``, or None if there is none."""
        end = len(data)
        while end:
            start = lines.ends.last(data, end - len(lines.ends.mark))
            if self._is_delimiter_line(data[start:end], lines.format):
                return end if self._separates else start
            end = start
        return None


def _join_lines(lines: list[Any]) -> Any:
    """Join a record's lines, dropping trailing blank lines.

    If a line is :class:`Undecodable`, return that marker instead of the record.
    """
    try:
        text = "\n".join(lines)
    except TypeError:
        return next(line for line in lines if type(line) is Undecodable)
    return text.rstrip("\n")
