"""The base class of the readers that make records of a text."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from map_reduce.messages.splits import Rows, TextFormat
from map_reduce.readers.text.lines import Lines, PieceAt

NumberedRecords = tuple[Sequence[int], list[Any], int]
"""The numbers of the lines in which some records begin, the records, and how many bytes of the
split were read up to their end."""


class ConvertedText(ABC):
    """The pieces of a text that is made from a file of another form.

    Attributes:
        findings: what was recognised in the file so far, each with the argument that overrides it.
    """

    def __init__(self) -> None:
        self.findings: list[str] = []

    @abstractmethod
    def __iter__(self) -> Iterator[PieceAt]: ...


class RecordKind:
    """The reader of one kind of record.

    This base class reads lines; subclasses override what differs.

    Attributes:
        unit: what the numbers of records count, in words; "" if a file is one record, with its path
            as the key.
        is_text: whether they are text, which can be packed and has an encoding.
        is_in_archive: whether each file must be an archive, whose members are the records.
        is_table: whether this is a :class:`~map_reduce.readers.tables.rows.TableRows`.
        is_packed: whether the format is compressed in itself.
        is_cut: whether a file can be cut between records.
        is_scanned: whether a worker reads everything before its part of a file.
        follows_lines: whether records end at line ends, whatever these are.
    """

    unit = "line"
    is_text = True
    is_in_archive = False
    is_table = False
    is_packed = False
    is_cut = True
    is_scanned = False
    follows_lines = True

    def __init__(self, rows: Rows) -> None:
        self.rows = rows

    @property
    def unpacks(self) -> bool:
        """Whether compressed files and archives are opened."""
        return self.is_text or self.is_in_archive

    def initial_format(self, format: TextFormat) -> TextFormat:
        """Return the format before anything is known about the text."""
        return format

    def begin(
        self, first: bytes, format: TextFormat, start: int, path: str
    ) -> tuple[TextFormat, int, int]:
        """Add what the first bytes show about the format, after :func:`detect_encoding` has found
        that the text starts at ``start``. Also returns the byte and line of the first record."""
        return format, start, 0

    def unwrapped(
        self, lines: Lines, pieces: Iterable[PieceAt]
    ) -> tuple[TextFormat, Iterable[PieceAt]]:
        """Return the text that contains the records, without anything around it, and its format."""
        return lines.format, pieces

    def whole(self, lines: Lines, pieces: Iterable[PieceAt]) -> Iterator[PieceAt]:
        """Yield the same bytes, cut at ends of records.

        Raises:
            InputUnreadableError: a row of CSV is too long.
        """
        return lines.whole(pieces)

    def read(
        self, lines: Lines, pieces: Iterable[PieceAt], first_line: int
    ) -> Iterator[NumberedRecords]:
        """Read the records of a text, or of a part that begins with line ``first_line``.

        If ``lines`` keep bad records, :class:`Undecodable` replaces invalid ones.

        Raises:
            InputEncodingError, InputUnreadableError: a record is invalid; the error names its line.
        """
        number = first_line
        for batch, bytes_in in lines.read(pieces):
            yield range(number, number + len(batch)), batch, bytes_in
            number += len(batch)

    def count(self, lines: Lines, data: bytes) -> int:
        """How much the numbers of records grow over some bytes of :meth:`whole`."""
        return lines.ends.count(data)

    def sign(self, format: TextFormat) -> bytes:
        """Return the character, such as a quote, that opens and closes fields with line ends in
        them; b"" if there is none."""
        return b""

    def ends_open(self, blocks: Iterable[bytes], format: TextFormat) -> tuple[bool, bool]:
        """Return ``LineCount.ends_open`` for a text, given as :func:`lines_backwards` yields it."""
        return False, True

    def skip(self, lines: Iterator[bytes], format: TextFormat, is_open: bool) -> tuple[int, int]:
        """Return the number of bytes and lines from a cut up to the next record.

        Args:
            lines: the lines after the cut.
            is_open: whether the cut is inside a field that :meth:`sign` has opened.
        """
        return 0, 0
