"""Decodes a byte stream into lines.

The stream is read in chunks. The bytes after a chunk's last line ending are prepended to the next
chunk, so memory use is bounded by the chunk size and the longest line. C code decodes and splits
whole chunks.
"""

from __future__ import annotations

import codecs
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from map_reduce.errors import InputEncodingError, InputError, InputUnreadableError, shortened
from map_reduce.messages.splits import TextFormat
from map_reduce.readers.text.encoding import encoding_hint
from map_reduce.readers.text.line_endings import line_ends
from map_reduce.util.native import lines_of, split_lines

ChunkWithProgress = tuple[bytes, int]
"""A chunk of bytes, and the number of the split's bytes read up to the end of that chunk."""


def decode_leniently(data: bytes, format: TextFormat) -> str:
    """Decode lines like the reader does, but replace invalid bytes instead of raising."""
    try:
        return data.decode(format.encoding, format.errors)
    except UnicodeError:
        return data.decode(format.encoding, "replace")


class Undecodable(NamedTuple):
    """Marker for a bad record: a line that cannot be decoded, or a malformed record."""

    data: bytes | str
    reason: str


def readable_text(line: str | Undecodable, encoding: str) -> str:
    """Return a line as a string, with replacement characters for undecodable bytes."""
    data = line.data if isinstance(line, Undecodable) else line
    return data.decode(encoding, "replace") if isinstance(data, bytes) else data


class Lines:
    r"""Decodes the lines of one text stream, starting at a given offset.

    Args:
        path: the file's path, for messages.
        start: the offset of the first byte to read, after any decompression.
        packed: whether the text was decompressed, for messages.
        keep_bad: return :class:`Undecodable` for lines that cannot be decoded, instead of raising.
        is_sample: whether this is only a sample. The job reads the lines again, and reports any
            problems then.

    Attributes:
        is_plain: whether the text is strict UTF-8 with ``\n`` as its line terminator.
        offset: the offset of the next byte to decode.
        needed: the records that will be used, counted from the start of the next batch. A reader
            can yield any placeholder for the others, but its batches must keep their lengths.

    Raises:
        InputEncodingError: the encoding is unknown.
    """

    needed = slice(0, None)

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
        self.offset = start
        self._packed = packed
        uses_lf = format.line_end == "\n"
        self.is_plain = uses_lf and self.ends.encoding == "utf-8" and format.errors == "strict"
        # The csv module needs the \r of a line ending, which can be part of a quoted cell.
        self._keeps_returns = uses_lf and format.rows.kind == "csv"
        self._decoder = None
        if self.ends.is_stateful:
            self._decoder = codecs.getincrementaldecoder(format.encoding)(format.errors)

    def read(self, chunks: Iterable[ChunkWithProgress]) -> Iterator[tuple[list[Any], int]]:
        """Yield lists of lines, each with the number of the split's bytes read so far.

        Raises:
            InputEncodingError: some bytes are invalid in the encoding.
        """
        for data, bytes_in in self.whole(chunks):
            lines = self.decoded(data)
            if lines:
                yield lines, bytes_in

    def whole(self, chunks: Iterable[ChunkWithProgress]) -> Iterator[ChunkWithProgress]:
        """Yield the same bytes in chunks that end at line boundaries."""
        rest: list[bytes] = []
        bytes_in = 0
        for data, bytes_in in self.align_chunks(chunks):
            cut = self.ends.last(data)
            if not cut:
                rest.append(data)
                continue
            yield b"".join((*rest, memoryview(data)[:cut])), bytes_in
            rest = [data[cut:]]
        if tail := b"".join(rest):
            yield tail, bytes_in

    def align_chunks(self, chunks: Iterable[ChunkWithProgress]) -> Iterable[ChunkWithProgress]:
        """Align the chunks to code units, for encodings such as UTF-16 and UTF-32."""
        width = len(self.ends.mark)
        return chunks if width == 1 else _align_to_code_units(chunks, width)

    def decoded(self, data: bytes) -> list[Any]:
        """Decode the next chunk, which must consist of complete lines."""
        before = self._decoder.getstate() if self._decoder else None
        lines: list[Any]
        try:
            lines = self._split(data)
        except UnicodeError as error:
            if not self.keep_bad:
                raise self.make_decode_error(error) from error
            if self._decoder and before:
                self._decoder.setstate(before)
            lines = [self._decode_line(line) for line in self.ends.lines(data)]
        self.offset += len(data)
        return lines

    def _split(self, data: bytes) -> list[str]:
        if self.is_plain and not self._keeps_returns:
            return lines_of(data)
        if self._decoder:
            is_terminated = data.endswith(self.ends.mark)
            return split_lines(self._decoder.decode(data, final=not is_terminated))
        if self.format.rows.guesses_encoding:
            # Imported lazily, because only CSV files need it.
            from map_reduce.readers.text.code_pages import find_encoding_conflict

            if error := find_encoding_conflict(data, self.format):
                raise error
        text = data.decode(self.format.encoding, self.format.errors)
        if self.format.line_end == "\n" and not self._keeps_returns:
            return split_lines(text)
        if self.format.line_end not in ("\r", "\n"):
            text = text.replace("\r\n", "\n")
        lines = text.split(self.format.line_end)
        return lines if lines[-1] else lines[:-1]

    def _decode_line(self, line: bytes) -> str | Undecodable:
        try:
            return "\n".join(self._split(line))
        except UnicodeError as error:
            if self._decoder:
                self._decoder.reset()
            content = line.rstrip(b"\r\n" if len(self.ends.mark) == 1 else b"\r\n\0")
            return Undecodable(content, f"not {self.format.encoding}: {_describe_position(error)}")

    def skip_bytes(self, data: bytes | memoryview) -> None:
        """Advance the offset past bytes that were decoded elsewhere."""
        self.offset += len(data)

    def make_decode_error(self, error: UnicodeError) -> InputError:
        """Return the error to raise if the next chunk cannot be decoded."""
        encoding = self.format.encoding
        if not isinstance(error, UnicodeDecodeError):
            return InputEncodingError(f"{self.path} cannot be decoded as {encoding}: {error}")
        byte = error.object[error.start]
        offset = self.offset + error.start
        packed = " of its decompressed text" if self._packed else ""
        hint = encoding_hint(self.path, error, self.format.rows.kind)
        if self.format.rows.guesses_encoding:
            hint = (
                f"{encoding} was a guess; pass the right one as encoding= or --encoding, or skip "
                'such lines with Options(on_bad_record="skip:10")'
            )
        return InputEncodingError(
            f"{self.path} is not {encoding}: byte 0x{byte:02x} at offset {offset}{packed}: "
            f"{error.reason}. {hint}"
        )


def bad_record(lines: Lines, number: int, data: str, reason: str) -> Undecodable:
    """Return the :class:`Undecodable` marker for a malformed record.

    Raises:
        InputUnreadableError: ``lines.keep_bad`` is not set.
    """
    if lines.keep_bad:
        return Undecodable(data, reason)
    raise InputUnreadableError(f"line {number + 1} of {lines.path}, {shortened(data)!r}, {reason}")


def _align_to_code_units(
    chunks: Iterable[ChunkWithProgress], width: int
) -> Iterator[ChunkWithProgress]:
    rest = b""
    bytes_in = 0
    for data, bytes_in in chunks:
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
