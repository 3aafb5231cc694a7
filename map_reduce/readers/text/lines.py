"""Decodes a text into lines.

Text is read in pieces. The rest of a piece after its last line end is put before the next piece, so
memory is limited by the piece and the longest line. C code decodes and splits whole pieces.
"""

from __future__ import annotations

import codecs
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from map_reduce.errors import InputEncodingError, InputError, InputUnreadableError, shortened
from map_reduce.messages.splits import TextFormat
from map_reduce.readers.text.encoding import encoding_advice
from map_reduce.readers.text.line_endings import line_ends
from map_reduce.util.native import lines_of, split_lines

PieceAt = tuple[bytes, int]
"""Bytes of a text, and how many bytes of the split were read up to their end."""


def decode_leniently(data: bytes, format: TextFormat) -> str:
    """Decode some lines as their reader does, but replace the bytes that it would refuse."""
    try:
        return data.decode(format.encoding, format.errors)
    except UnicodeError:
        return data.decode(format.encoding, "replace")


class Undecodable(NamedTuple):
    """Replaces a line that is invalid in its encoding, or a record with an invalid form."""

    data: bytes | str
    reason: str


def readable_text(line: str | Undecodable, encoding: str) -> str:
    """Return the text of a line, with replacements for bytes that cannot be decoded."""
    data = line.data if isinstance(line, Undecodable) else line
    return data.decode(encoding, "replace") if isinstance(data, bytes) else data


class Lines:
    """The lines of one text, starting at some place in it.

    Args:
        path: the file's path, for messages.
        start: the position in the (unpacked) text of the first byte to read.
        packed: whether the text was unpacked, for messages.
        keep_bad: return :class:`Undecodable` for lines that cannot be decoded, instead of raising.
        is_sample: whether a job reads these lines again, and warns of their problems then.

    Attributes:
        is_plain: whether it is UTF-8 with ``\\n`` as the only line end.

    Raises:
        InputEncodingError: there is no such encoding.
    """

    def __init__(
        self,
        path: str,
        format: TextFormat,
        start: int = 0,
        *,
        packed: bool = False,
        keep_bad: bool = False,
        is_sample: bool = False,
    ) -> None:
        self.ends = line_ends(format)
        self.path = path
        self.format = format
        self.keep_bad = keep_bad
        self.is_sample = is_sample
        self._offset = start
        self._packed = packed
        by_feeds = format.line_end == "\n"
        self.is_plain = by_feeds and self.ends.encoding == "utf-8" and format.errors == "strict"
        self._decoder = None
        if self.ends.is_stateful:
            self._decoder = codecs.getincrementaldecoder(format.encoding)(format.errors)

    def read(self, pieces: Iterable[PieceAt]) -> Iterator[tuple[list[Any], int]]:
        """Yield lists of lines, each with how many bytes of the split were read up to there.

        Raises:
            InputEncodingError: some bytes are not text in the encoding.
        """
        for data, bytes_in in self.whole(pieces):
            lines = self.decoded(data)
            if lines:
                yield lines, bytes_in

    def whole(self, pieces: Iterable[PieceAt]) -> Iterator[PieceAt]:
        """Yield the same bytes, cut after the last line end of each piece."""
        rest: list[bytes] = []
        bytes_in = 0
        for data, bytes_in in self._aligned(pieces):
            cut = self.ends.last(data)
            if not cut:
                rest.append(data)
                continue
            yield b"".join((*rest, memoryview(data)[:cut])), bytes_in
            rest = [data[cut:]]
        if tail := b"".join(rest):
            yield tail, bytes_in

    def _aligned(self, pieces: Iterable[PieceAt]) -> Iterable[PieceAt]:
        """Yield pieces that end between characters, in encodings with several bytes for each."""
        width = len(self.ends.mark)
        return pieces if width == 1 else _cut_at_characters(pieces, width)

    def decoded(self, data: bytes) -> list[Any]:
        """Decode the next bytes, which must be complete lines."""
        before = self._decoder.getstate() if self._decoder else None
        lines: list[Any]
        try:
            lines = self._split(data)
        except UnicodeError as error:
            if not self.keep_bad:
                raise self.undecodable(error) from error
            if self._decoder and before:
                self._decoder.setstate(before)
            lines = [self._line(line) for line in self.ends.lines(data)]
        self._offset += len(data)
        return lines

    def _split(self, data: bytes) -> list[str]:
        if self.is_plain:
            return lines_of(data)
        if self._decoder:
            ended = data.endswith(self.ends.mark)
            return split_lines(self._decoder.decode(data, final=not ended))
        if self.format.rows.guesses_encoding:
            from map_reduce.readers.text.cp1252 import find_contradiction  # late: only for CSV

            if error := find_contradiction(data, self.format):
                raise error
        text = data.decode(self.format.encoding, self.format.errors)
        if self.format.line_end == "\n":
            return split_lines(text)
        if self.format.line_end != "\r":
            text = text.replace("\r\n", "\n")
        lines = text.split(self.format.line_end)
        return lines if lines[-1] else lines[:-1]

    def _line(self, line: bytes) -> str | Undecodable:
        try:
            return "\n".join(self._split(line))
        except UnicodeError as error:
            if self._decoder:
                self._decoder.reset()
            content = line.rstrip(b"\r\n" if len(self.ends.mark) == 1 else b"\r\n\0")
            return Undecodable(content, f"not {self.format.encoding}: {_describe_position(error)}")

    def skip_bytes(self, data: bytes | memoryview) -> None:
        """Count bytes that other code has decoded."""
        self._offset += len(data)

    def undecodable(self, error: UnicodeError) -> InputError:
        """The error to raise for a problem with decoding the next bytes."""
        encoding = self.format.encoding
        if not isinstance(error, UnicodeDecodeError):
            return InputEncodingError(f"{self.path} cannot be decoded as {encoding}: {error}")
        byte = error.object[error.start]
        offset = self._offset + error.start
        packed = " of its decompressed text" if self._packed else ""
        advice = encoding_advice(self.path, error)
        if self.format.rows.guesses_encoding:
            advice = (
                f"{encoding} was a guess; pass the right one as encoding= or --encoding, or skip "
                'such lines with Options(on_bad_record="skip:10")'
            )
        return InputEncodingError(
            f"{self.path} is not {encoding}: byte 0x{byte:02x} at offset {offset}{packed}: "
            f"{error.reason}. {advice}"
        )


def bad_record(lines: Lines, number: int, data: str, reason: str) -> Undecodable:
    """Replace a record that has an invalid form.

    Raises:
        InputUnreadableError: if ``lines`` do not keep bad records.
    """
    if lines.keep_bad:
        return Undecodable(data, reason)
    raise InputUnreadableError(f"line {number + 1} of {lines.path}, {shortened(data)!r}, {reason}")


def _cut_at_characters(pieces: Iterable[PieceAt], width: int) -> Iterator[PieceAt]:
    rest = b""
    bytes_in = 0
    for data, bytes_in in pieces:
        data = rest + data
        cut = len(data) - len(data) % width
        rest = data[cut:]
        yield data[:cut], bytes_in
    if rest:
        yield rest, bytes_in


def _describe_position(error: UnicodeError) -> str:
    if not isinstance(error, UnicodeDecodeError):
        return str(error)
    byte = error.object[error.start]
    return f"byte 0x{byte:02x} at offset {error.start} of the line: {error.reason}"
