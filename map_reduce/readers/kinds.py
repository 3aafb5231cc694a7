"""Selects the reader for each record kind.

Each kind is a subclass of :class:`~map_reduce.readers.record_kind.RecordKind`. The larger readers
have their own modules, which are imported on demand. To add a kind, write a class, register it in
:data:`_KINDS`, and define its public input class in ``map_reduce/files.py``.
``tests/integration/input/test_input_kinds.py`` then shows which steps are missing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from typing import Any

from map_reduce.errors import ClusterError
from map_reduce.messages.splits import Rows, TextFormat
from map_reduce.readers.json.rows import ArrayItems, JsonItem, JsonLine
from map_reduce.readers.record_kind import NumberedRecords, RecordKind
from map_reduce.readers.text.encoding import detect_encoding
from map_reduce.readers.text.lines import ChunkWithProgress, Lines, Undecodable
from map_reduce.util import hints


def get_record_kind(format: TextFormat) -> RecordKind:
    """Return the reader for the records of a format."""
    return _create_record_kind(format.rows)


def detect_format(first: bytes, format: TextFormat, path: str) -> tuple[TextFormat, int, int]:
    """Detect a file's format from its first bytes.

    Returns the format, and the byte offset and line number of the first record. For plain lines,
    :func:`detect_encoding` is sufficient.

    Raises:
        InputEncodingError: see :func:`detect_encoding`.
        InputUnreadableError: the separator or the column names of a CSV file cannot be determined.
    """
    kind = get_record_kind(format)
    if not kind.is_text:
        return format, 0, 0
    format, start = detect_encoding(first, kind.initial_format(format), path)
    return (
        (format, start, 0)
        if start == len(first)
        else kind.detect_layout(first, format, start, path)
    )


class WholeText(RecordKind):
    r"""Reads a whole file as one string with ``\n`` line endings. The record's key is the path."""

    unit = ""
    is_splittable = False
    follows_lines = False

    def whole(
        self, lines: Lines, chunks: Iterable[ChunkWithProgress]
    ) -> Iterator[ChunkWithProgress]:
        all_chunks = list(chunks)
        yield b"".join(data for data, _ in all_chunks), all_chunks[-1][1] if all_chunks else 0

    def read(
        self, lines: Lines, chunks: Iterable[ChunkWithProgress], first_line: int
    ) -> Iterator[NumberedRecords]:
        for data, bytes_in in self.whole(lines, chunks):
            yield range(1), [self.decode(lines, data)], bytes_in

    def decode(self, lines: Lines, data: bytes) -> Any:
        """Return the record for a file's bytes after its byte-order mark."""
        form = lines.format
        try:
            text = data.decode(form.encoding, form.errors)
        except UnicodeError:
            # Decoding line by line either raises a detailed error or identifies the bad line.
            decoded = lines.decoded(data)
            return next((line for line in decoded if type(line) is Undecodable), "")
        return text.replace("\r\n" if form.line_end == "\n" else form.line_end, "\n")


class WholeBytes(WholeText):
    """Reads a whole file as one record of raw bytes."""

    is_text = False

    def decode(self, lines: Lines, data: bytes) -> bytes:
        return data


class MemberBytes(WholeBytes):
    """Reads each member of an archive as one record of raw bytes."""

    is_in_archive = True


def _create_csv_reader(rows: Rows) -> RecordKind:
    from map_reduce.readers.csv.rows import CsvRows

    return CsvRows(rows)


def _create_multiline_reader(rows: Rows) -> RecordKind:
    from map_reduce.readers.text.multiline import MultilineRecords

    return MultilineRecords(rows)


def _create_separated_reader(rows: Rows) -> RecordKind:
    from map_reduce.readers.text.multiline import SeparatedRecords

    return SeparatedRecords(rows)


def _create_table_reader(rows: Rows) -> RecordKind:
    from map_reduce.readers.tables.rows import TableRows

    return TableRows(rows)


def _create_table_batch_reader(rows: Rows) -> RecordKind:
    from map_reduce.readers.tables.rows import TableBatches

    return TableBatches(rows)


def _create_workbook_reader(rows: Rows) -> RecordKind:
    from map_reduce.readers.excel.sheet_rows import Workbook

    return Workbook(rows)


def _create_sheet_reader(rows: Rows) -> RecordKind:
    from map_reduce.readers.excel.sheet_rows import SheetRows

    return SheetRows(rows)


def _create_detecting_reader(rows: Rows) -> RecordKind:
    from map_reduce.readers.detection.contents import DetectedRows

    return DetectedRows(rows, _create_record_kind)


_KINDS: dict[str, Callable[[Rows], RecordKind]] = {
    "": RecordKind,
    "csv": _create_csv_reader,
    "json": JsonLine,
    "items": JsonItem,
    "array": ArrayItems,
    "values": ArrayItems,
    "grouped": _create_multiline_reader,
    "separated": _create_separated_reader,
    "whole": WholeText,
    "bytes": WholeBytes,
    "members": MemberBytes,
    "table": _create_table_reader,
    "batches": _create_table_batch_reader,
    "workbook": _create_workbook_reader,
    "sheet": _create_sheet_reader,
    "detected": _create_detecting_reader,
}


@lru_cache(maxsize=64)
def _create_record_kind(rows: Rows) -> RecordKind:
    if rows.kind not in _KINDS:
        raise ClusterError(
            f"this version of map-reduce cannot read records of the kind {rows.kind!r}; a newer "
            "client requested them. Update the nodes to the client's version: "
            + hints.upgrade_nodes_hint(hints.current_cluster_origin())
        )
    return _KINDS[rows.kind](rows)
