"""The base class for readers that parse a file's contents into records."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from map_reduce.messages.splits import Rows, TextFormat
from map_reduce.readers.text.lines import ChunkWithProgress, Lines

NumberedRecords = tuple[Sequence[int], list[Any], int]
"""A batch of records: the line number on which each record starts, the records themselves, and the
number of the split's bytes read so far.
"""

TAIL_BYTES = 1 << 16
"""Number of bytes at the end of a file that are searched for rows that are not data."""


class ConvertedText(ABC):
    """An iterable of text chunks that were converted from a file in another format.

    Attributes:
        findings: the settings detected in the file so far, each with the argument that overrides
            it.
    """

    def __init__(self) -> None:
        self.findings: list[str] = []

    @abstractmethod
    def __iter__(self) -> Iterator[ChunkWithProgress]: ...


class RecordKind:
    """The reader for one kind of record.

    This base class reads plain lines. Subclasses override it for other formats.

    Attributes:
        unit: the word for what record numbers count, such as "line". It is "" if each file is a
            single record, whose key is the path.
        is_text: whether the input is text, which has an encoding and can be compressed.
        is_in_archive: whether each file must be an archive, whose members are the records.
        is_table: whether this is a :class:`~map_reduce.readers.tables.rows.TableRows`.
        is_packed: whether the file format has built-in compression.
        is_splittable: whether a file can be split between records.
        is_scanned: whether a worker must read all data that precedes its split.
        follows_lines: whether every line ending, however it is defined, ends a record.
    """

    unit = "line"
    is_text = True
    is_in_archive = False
    is_table = False
    is_packed = False
    is_splittable = True
    is_scanned = False
    follows_lines = True

    def __init__(self, rows: Rows) -> None:
        self.rows = rows

    @property
    def unpacks(self) -> bool:
        """Whether compressed files are decompressed and archives are extracted."""
        return self.is_text or self.is_in_archive

    def initial_format(self, format: TextFormat) -> TextFormat:
        """Return the format to use before any of the file has been inspected."""
        return format

    def detect_layout(
        self, first: bytes, format: TextFormat, start: int, path: str
    ) -> tuple[TextFormat, int, int]:
        """Complete the format from the file's first bytes.

        ``start`` is the offset of the text, as found by :func:`detect_encoding`. Returns the
        format, and the byte offset and line number of the first record.
        """
        return format, start, 0

    def unwrap_container(
        self, lines: Lines, chunks: Iterable[ChunkWithProgress]
    ) -> tuple[TextFormat, Iterable[ChunkWithProgress]]:
        """Strip any container around the records, and return the inner text's format and chunks."""
        return lines.format, chunks

    def trim_end(
        self,
        lines: Lines,
        chunks: Iterable[ChunkWithProgress],
        read_rest: Callable[[], bytes | None],
    ) -> Iterable[ChunkWithProgress]:
        """Return the chunks of a file or a split, without any rows after the file's last record.

        Args:
            read_rest: returns the file's bytes after the chunks, or None if there are more than
                ``TAIL_BYTES``.
        """
        return chunks

    def whole(
        self, lines: Lines, chunks: Iterable[ChunkWithProgress]
    ) -> Iterator[ChunkWithProgress]:
        """Yield the same bytes in chunks that end at record boundaries.

        Raises:
            InputUnreadableError: a CSV row is too long.
        """
        return lines.whole(chunks)

    def read(
        self, lines: Lines, chunks: Iterable[ChunkWithProgress], first_line: int
    ) -> Iterator[NumberedRecords]:
        """Yield batches of records from chunks whose first line has the number ``first_line``.

        If ``lines.keep_bad`` is set, invalid records are replaced with :class:`Undecodable`.

        Raises:
            InputEncodingError, InputUnreadableError: a record is invalid. The error names its line.
        """
        number = first_line
        for batch, bytes_in in lines.read(chunks):
            yield range(number, number + len(batch)), batch, bytes_in
            number += len(batch)

    def count(self, lines: Lines, data: bytes) -> int:
        """Return by how much the record number advances over a chunk from :meth:`whole`."""
        return lines.ends.count(data)

    def sign(self, format: TextFormat) -> bytes:
        """Return the encoded quote character that encloses multi-line fields, or b"" if none."""
        return b""

    def ends_open(self, blocks: Iterable[bytes], format: TextFormat) -> tuple[bool, bool]:
        """Compute ``LineCount.ends_open`` from the blocks that :func:`lines_backwards` yields."""
        return False, True

    def skip(self, lines: Iterator[bytes], format: TextFormat, is_open: bool) -> tuple[int, int]:
        """Return the number of bytes and lines from a split boundary to the next record.

        Args:
            lines: the lines after the boundary.
            is_open: whether the boundary is inside a quoted field (see :meth:`sign`).
        """
        return 0, 0
