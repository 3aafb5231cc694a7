"""Chooses the reader for each kind of record.

Each kind is a subclass of :class:`~map_reduce.readers.record_kind.RecordKind`. The larger ones have
their own modules, which are imported only if there are such records. To add a kind: write a class,
add its name to :data:`_KINDS`, and define what users write in ``map_reduce/files.py``.
``tests/integration/input/test_input_kinds.py`` shows what is still missing.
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
from map_reduce.readers.text.lines import Lines, PieceAt, Undecodable
from map_reduce.util import hints


def get_record_kind(format: TextFormat) -> RecordKind:
    """Return the reader for the records of a format."""
    return _create_kind(format.rows)


def detect_format(first: bytes, format: TextFormat, path: str) -> tuple[TextFormat, int, int]:
    """Detect a text's format from its first bytes, and the byte and line where its records begin.
    :func:`detect_encoding` does the same for lines.

    Raises:
        InputEncodingError: see :func:`detect_encoding`.
        InputUnreadableError: the columns of CSV cannot be separated, or have no names.
    """
    kind = get_record_kind(format)
    if not kind.is_text:
        return format, 0, 0
    format, start = detect_encoding(first, kind.initial_format(format), path)
    return (format, start, 0) if start == len(first) else kind.begin(first, format, start, path)


class WholeText(RecordKind):
    """The text of a file, with ``\\n`` as line ends. Its key is the path."""

    unit = ""
    is_cut = False
    follows_lines = False

    def whole(self, lines: Lines, pieces: Iterable[PieceAt]) -> Iterator[PieceAt]:
        all_pieces = list(pieces)
        yield b"".join(data for data, _ in all_pieces), all_pieces[-1][1] if all_pieces else 0

    def read(
        self, lines: Lines, pieces: Iterable[PieceAt], first_line: int
    ) -> Iterator[NumberedRecords]:
        for data, bytes_in in self.whole(lines, pieces):
            yield range(1), [self._value(lines, data)], bytes_in

    def _value(self, lines: Lines, data: bytes) -> Any:
        form = lines.format
        try:
            text = data.decode(form.encoding, form.errors)
        except UnicodeError:
            decoded = lines.decoded(data)  # raises, or names the line
            return next((line for line in decoded if type(line) is Undecodable), "")
        return text.replace("\r\n" if form.line_end == "\n" else form.line_end, "\n")


class WholeBytes(WholeText):
    """The bytes of a file, unchanged."""

    is_text = False

    def _value(self, lines: Lines, data: bytes) -> bytes:
        return data


class MemberBytes(WholeBytes):
    """The bytes of each member of an archive, unchanged."""

    is_in_archive = True


def _csv(rows: Rows) -> RecordKind:
    from map_reduce.readers.csv.rows import CsvRows

    return CsvRows(rows)


def _grouped(rows: Rows) -> RecordKind:
    from map_reduce.readers.text.multiline import MultilineRecords

    return MultilineRecords(rows)


def _separated(rows: Rows) -> RecordKind:
    from map_reduce.readers.text.multiline import SeparatedRecords

    return SeparatedRecords(rows)


def _table(rows: Rows) -> RecordKind:
    from map_reduce.readers.tables.rows import TableRows

    return TableRows(rows)


def _table_batches(rows: Rows) -> RecordKind:
    from map_reduce.readers.tables.rows import TableBatches

    return TableBatches(rows)


def _workbook(rows: Rows) -> RecordKind:
    from map_reduce.readers.excel.sheet_rows import Workbook

    return Workbook(rows)


def _sheet(rows: Rows) -> RecordKind:
    from map_reduce.readers.excel.sheet_rows import SheetRows

    return SheetRows(rows)


def _detected(rows: Rows) -> RecordKind:
    from map_reduce.readers.detection.contents import DetectedRows

    return DetectedRows(rows, _create_kind)


_KINDS: dict[str, Callable[[Rows], RecordKind]] = {
    "": RecordKind,
    "csv": _csv,
    "json": JsonLine,
    "items": JsonItem,
    "array": ArrayItems,
    "values": ArrayItems,
    "grouped": _grouped,
    "separated": _separated,
    "whole": WholeText,
    "bytes": WholeBytes,
    "members": MemberBytes,
    "table": _table,
    "batches": _table_batches,
    "workbook": _workbook,
    "sheet": _sheet,
    "detected": _detected,
}


@lru_cache(maxsize=64)
def _create_kind(rows: Rows) -> RecordKind:
    if rows.kind not in _KINDS:
        raise ClusterError(
            f"this version of map-reduce cannot read records of the kind {rows.kind!r}; a newer "
            "client requested them. Update the nodes to the client's version: "
            + hints.upgrade_nodes(hints.own_origin())
        )
    return _KINDS[rows.kind](rows)
