"""Reads the records of a text: finds, counts and decodes lines, and makes records of them.

Text is read in pieces. The rest of a piece after its last line end is put before the next piece, so
memory is limited by the piece and the longest line. C code decodes and splits whole pieces.

Text can be cut at its line ends without decoding, if the bytes of a line end have no other meaning.
That is true for UTF-8, the code pages and the East Asian encodings, in which the byte ``\\n`` is
always a line feed; for UTF-16 and UTF-32 at every second or fourth byte; and for EBCDIC with
another byte. In ISO 2022, HZ and UTF-7, the meaning of a byte depends on earlier lines. Such text
can be split into lines, but must be decoded from its beginning.

Each kind of record is a class, here or in its own module, which is imported only if there are such
records. To add a kind: write a class, add its name to :data:`_KINDS`, and define what users write
in ``split_reader.py``. ``tests/integration/test_input_kinds.py`` shows what is still missing.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import msgspec

from map_reduce.errors import (
    InputEncodingError,
    InputError,
    InputUnreadableError,
    shortened,
)
from map_reduce.messages.splits import Rows, TextFormat
from map_reduce.util.native import count_line_ends, lines_of, split_lines

# ------------------------------------------------------------------ line ends in each encoding


LOOK_BYTES = 1 << 18
"""How many bytes from the beginning of a text are used to detect its line ends."""

_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # before UTF-16, whose mark is its beginning
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_FIRST_BYTES = {mark[0] for mark, _ in _MARKS}
_WIDE = {"utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"}

_CARRYING = ("utf_7", "hz", "iso2022")
"""The beginnings of the names of encodings in which a byte's meaning depends on earlier ones."""

_NULLS_LOOKED_FOR = 1 << 10


class LineEnds(NamedTuple):
    """The bytes that end a line in an encoding, at positions that are multiples of their length."""

    mark: bytes
    encoding: str
    carries: bool
    """Whether the meaning of a line's bytes depends on earlier lines."""

    def last(self, data: bytes, before: int | None = None) -> int:
        """The end of the last complete line in ``data`` (up to ``before``); 0 if there is none."""
        width = len(self.mark)
        at = data.rfind(self.mark, 0, before)
        while at > 0 and at % width:
            at = data.rfind(self.mark, 0, at + width - 1)
        return at + width if at >= 0 else 0

    def first(self, data: bytes) -> int:
        """The end of the first line, or 0 if there is none."""
        width = len(self.mark)
        at = data.find(self.mark)
        while at > 0 and at % width:
            at = data.find(self.mark, at + 1)
        return at + width if at >= 0 else 0

    def lines(self, data: bytes) -> Iterator[bytes]:
        """Yield each line of ``data`` with its line end."""
        width = len(self.mark)
        start, at = 0, data.find(self.mark)
        while at >= 0:
            if at % width:
                at = data.find(self.mark, at + 1)
                continue
            yield data[start : at + width]
            start = at + width
            at = data.find(self.mark, start)
        if start < len(data):
            yield data[start:]

    def count(self, data: bytes) -> int:
        """The number of line ends in ``data``."""
        if self.mark == b"\n":
            return count_line_ends(data, 0, len(data))
        if len(self.mark) == 1:
            return data.count(self.mark)
        end = self.mark.decode(self.encoding)
        return data.decode(self.encoding, "replace").count(end)


def line_ends(format: TextFormat) -> LineEnds:
    """The line ends of a text in this format.

    Raises:
        InputEncodingError: there is no such encoding.
    """
    try:
        return _line_ends(format.encoding, format.line_end)
    except (LookupError, ValueError) as error:  # a null character
        raise InputEncodingError(f"{format.encoding!r} is not a text encoding: {error}") from error


def quotes(format: TextFormat) -> LineEnds:
    """The positions of quotes, in the same form."""
    return _line_ends(format.encoding, '"')


def decode_leniently(data: bytes, format: TextFormat) -> str:
    """Decode some lines as their reader does, but replace the bytes that it would refuse."""
    try:
        return data.decode(format.encoding, format.errors)
    except UnicodeError:
        return data.decode(format.encoding, "replace")


BACKWARDS_BYTES_MIN, BACKWARDS_BYTES_MAX = 1 << 10, 4 << 20


def lines_backwards(
    read: Callable[[int, int], bytes], start: int, end: int, ends: LineEnds
) -> Iterator[bytes]:
    """Yield the lines from ``start`` to ``end`` in growing blocks, the last block first.

    Args:
        read: returns the bytes between two positions.
    """
    size = BACKWARDS_BYTES_MIN
    while end > start:
        position = max(start, end - size)
        data = read(position, end)
        block = data[ends.first(data) :] if position > start else data
        if block:
            yield block
            end -= len(block)
        if size < BACKWARDS_BYTES_MAX or not block:
            size *= 4


def is_safe(format: TextFormat) -> bool:
    """Whether the line end is never a part of another character."""
    ends = line_ends(format)
    if ends.encoding == "utf-8" or ends.encoding in _WIDE:
        return True
    one_byte = len(bytes(range(256)).decode(ends.encoding, "replace")) == 256
    return not ends.carries and (one_byte or format.line_end < "0")


@lru_cache(maxsize=64)
def _line_ends(encoding: str, end: str) -> LineEnds:
    name = codecs.lookup(encoding).name
    if name in _WIDE:
        return LineEnds(end.encode(name), name, False)
    carries = name.replace("-", "_").startswith(_CARRYING)
    if carries or all(letter.encode(name) == letter.encode("ascii") for letter in "\na"):
        return LineEnds(end.encode("ascii"), name, carries)
    mark = end.encode(name)
    if len(mark) == 1 and len(bytes(range(256)).decode(name, "replace")) == 256:  # one byte each
        return LineEnds(mark, name, False)
    return LineEnds(end.encode("ascii"), name, True)


def look(first: bytes, format: TextFormat, path: str) -> tuple[TextFormat, int]:
    """Detect a text's format from its first bytes. Also returns the length of its byte-order mark.

    A mark overrides the user's encoding, which may be meant for many files. ``first`` has
    :data:`LOOK_BYTES` bytes, or the whole text.

    Raises:
        InputEncodingError: the encoding does not exist, or is clearly wrong.
    """
    if first and first[0] in _FIRST_BYTES:
        for mark, encoding in _MARKS:
            if first.startswith(mark):
                found = msgspec.structs.replace(format, encoding=encoding)
                return _with_line_end(first[len(mark) :], found), len(mark)
    if format.encoding == "utf-8" and b"\0" not in first[:_NULLS_LOOKED_FOR]:
        return _with_line_end(first, format), 0
    return _with_line_end(first, _without_mark(first, format, path)), 0


def _with_line_end(first: bytes, format: TextFormat) -> TextFormat:
    """If there are carriage returns but no line feeds, carriage returns end the lines."""
    if format.line_end != "\n" or b"\r" not in first:
        return format
    ends = line_ends(format)
    if ends.carries or ends.first(first):
        return format
    old_mac = msgspec.structs.replace(format, line_end="\r")
    return old_mac if line_ends(old_mac).first(first) else format


def _without_mark(first: bytes, format: TextFormat, path: str) -> TextFormat:
    name = line_ends(format).encoding
    if name == "utf-8-sig":
        return msgspec.structs.replace(format, encoding="utf-8")
    evident = _wide_encoding(first[:_NULLS_LOOKED_FOR])
    if name in ("utf-16", "utf-32"):
        if not evident.startswith(name) and first:
            raise InputEncodingError(
                f"{path!r} has no byte-order mark, so its {name} can have two byte orders; pass "
                f'encoding="{name}-le" (usual on Windows) or "{name}-be"'
            )
        return msgspec.structs.replace(format, encoding=evident or f"{name}-le")
    if evident and name not in _WIDE:
        raise InputEncodingError(
            f"{path!r} is not {format.encoding} but {evident}, without a byte-order mark: every "
            f'other byte is 0. Pass encoding="{evident}"'
        )
    return format


def _wide_encoding(first: bytes) -> str:
    """Detect an encoding with two or four bytes for each character; "" if it is none.

    In these, most characters have zeros in their upper bytes, as do all spaces and line ends.
    """
    for width in (4, 2):
        letters = len(first) // width
        zeros = [first[at : letters * width : width].count(0) for at in range(width)]
        most = letters * 2 // 3
        if letters < 2 or sum(count > most for count in zeros) != width - 1:
            continue
        if zeros[0] <= letters // 20:
            return f"utf-{8 * width}-le"
        if zeros[-1] <= letters // 20:
            return f"utf-{8 * width}-be"
    return ""


# ------------------------------------------------------------------ lines


PieceAt = tuple[bytes, int]
"""Bytes of a text, and how many bytes of the split were read up to their end."""


class Undecodable(NamedTuple):
    """Replaces a line that is invalid in its encoding, or a record with an invalid form."""

    data: bytes | str
    reason: str


def readable(line: str | Undecodable, encoding: str) -> str:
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
        if self.ends.carries:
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
        return pieces if width == 1 else _cut_at_letters(pieces, width)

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
            shown = line.rstrip(b"\r\n" if len(self.ends.mark) == 1 else b"\r\n\0")
            return Undecodable(shown, f"not {self.format.encoding}: {_at(error)}")

    def pass_over(self, data: bytes) -> None:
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
        return InputEncodingError(
            f"{self.path} is not {encoding}: byte 0x{byte:02x} at offset {offset}{packed}: "
            f"{error.reason}. {_advice(self.path, error)}"
        )


def bad_record(lines: Lines, number: int, data: str, why: str) -> Undecodable:
    """Replace a record that has an invalid form.

    Raises:
        InputUnreadableError: if ``lines`` do not keep bad records.
    """
    if lines.keep_bad:
        return Undecodable(data, why)
    raise InputUnreadableError(
        f"line {number} of {lines.path} (counted from 0), {shortened(data)!r}, {why}"
    )


def _cut_at_letters(pieces: Iterable[PieceAt], width: int) -> Iterator[PieceAt]:
    rest, bytes_in = b"", 0
    for data, bytes_in in pieces:
        data = rest + data
        cut = len(data) - len(data) % width
        rest = data[cut:]
        yield data[:cut], bytes_in
    if rest:
        yield rest, bytes_in


def _at(error: UnicodeError) -> str:
    if not isinstance(error, UnicodeDecodeError):
        return str(error)
    byte = error.object[error.start]
    return f"byte 0x{byte:02x} at offset {error.start} of the line: {error.reason}"


_CONTROLS = bytes({*range(32)} - {*b"\t\n\v\f\r\x1a\x1b"})
_AROUND = 1 << 10

_OTHER_SCRIPT = re.compile(rb"[\x80-\xff]{3}")
"""In Western European words, characters beyond ASCII are rarely next to one another."""

_OF_DOS = re.compile(rb"[A-Za-z][\x80-\x89\x8b\x8d-\x91\x93-\x99\x9b\x9d][a-z]")
"""Bytes within a word that are letters only in the code pages of DOS and old Macs."""


def _advice(path: str, error: UnicodeDecodeError) -> str:
    """Say what to do about a file that is not in the expected encoding."""
    around = error.object[max(0, error.start - _AROUND) : error.start + _AROUND]
    if len(around.translate(None, _CONTROLS)) < len(around):
        return (
            "It also has control characters, so it is probably damaged or not a text file; leave "
            'it out, or pass errors="replace" to read it anyway'
        )
    read_on = 'to replace such bytes, pass errors="replace"'
    letters = [letter for letter in around.decode("utf-8", "replace") if not letter.isascii()]
    if 2 * letters.count("\ufffd") < len(letters):
        return (
            "The text around it is UTF-8, so it is probably damaged; to leave out such lines, pass "
            f'Options(on_bad_record="skip:10"); {read_on}'
        )
    encoding, what = "cp1252", "for Western European text from Windows"
    if _OTHER_SCRIPT.search(around):
        encoding, what = "cp1251", 'for Cyrillic ("gbk", "cp932", "cp949": East Asian)'
    elif _OF_DOS.search(around):
        encoding, what = "cp850", 'for Western European text from DOS ("mac_roman": old Macs)'
    return (
        f'If it has another encoding, pass it, as in Files({path!r}, encoding="{encoding}") '
        f"or --encoding {encoding} {what}; {read_on}"
    )


# ------------------------------------------------------------------ kinds of records


FoundRecords = tuple[Sequence[int], list[Any], int]
"""The numbers of the lines in which some records begin, the records, and how many bytes of the
split were read up to their end."""


class RecordKind:
    """One kind of records. This base class reads lines; subclasses override what differs.

    Attributes:
        unit: what the numbers of records count, in words; "" if a file is one record, with its path
            as the key.
        is_text: whether they are text, which can be packed and has an encoding.
        is_table: whether this is a :class:`~map_reduce.readers.tables.TableRows`.
        is_cut: whether a file can be cut between records.
        is_scanned: whether a worker reads everything before its part of a file.
        follows_lines: whether records end at line ends, whatever these are.
    """

    unit = "line"
    is_text = True
    is_table = False
    is_cut = True
    is_scanned = False
    follows_lines = True

    def __init__(self, rows: Rows) -> None:
        self.rows = rows

    def asked(self, format: TextFormat) -> TextFormat:
        """The format before anything is known about the text."""
        return format

    def begin(
        self, first: bytes, format: TextFormat, start: int, path: str
    ) -> tuple[TextFormat, int, int]:
        """Add what the first bytes show about the format, after :func:`look` has found that the
        text starts at ``start``. Also returns the byte and the line where the records begin."""
        return format, start, 0

    def unwrapped(
        self, lines: Lines, pieces: Iterable[PieceAt]
    ) -> tuple[TextFormat, Iterable[PieceAt]]:
        """The text that contains the records, without anything around it, and its format."""
        return lines.format, pieces

    def whole(self, lines: Lines, pieces: Iterable[PieceAt]) -> Iterator[PieceAt]:
        """Yield the same bytes, cut at ends of records.

        Raises:
            InputUnreadableError: a row of CSV is too long.
        """
        return lines.whole(pieces)

    def read(
        self, lines: Lines, pieces: Iterable[PieceAt], first_line: int
    ) -> Iterator[FoundRecords]:
        """Read the records of a text, or of a part that begins with line ``first_line``.

        If ``lines`` keep bad records, :class:`Undecodable` replaces invalid ones.

        Raises:
            InputEncodingError, InputUnreadableError: a record is invalid; the error names its line.
        """
        number = first_line
        for some, bytes_in in lines.read(pieces):
            yield range(number, number + len(some)), some, bytes_in
            number += len(some)

    def count(self, lines: Lines, data: bytes) -> int:
        """How much the numbers of records grow over some bytes of :meth:`whole`."""
        return lines.ends.count(data)

    # ------------------------------------ moving cuts if records do not end with each line

    def sign(self, format: TextFormat) -> LineEnds | None:
        """The character without which :meth:`skip` needs no text before a cut."""
        return None

    def skip(
        self, lines: Iterator[bytes], format: TextFormat, before: Iterable[bytes]
    ) -> tuple[int, int]:
        """The number of bytes and lines up to the next record.

        Args:
            lines: the lines after the cut.
            before: the lines between an earlier record's beginning and the cut, as
                :func:`lines_backwards` yields them; none if :meth:`sign` is not in them.
        """
        return 0, 0
