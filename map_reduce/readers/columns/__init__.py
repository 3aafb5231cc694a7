"""Reads only the cells that ``maps.fields`` or ``aggregate`` needs, without creating row objects.

This package runs in worker processes. Start with ``cells.py``. The C extension's scanners
(``native/cells.h``) parse the simple rows. All other rows go to their format's regular reader, so
its rules and error messages apply to them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from map_reduce.readers.columns.cells import CellSelection, ColumnRecords

if TYPE_CHECKING:
    from map_reduce.readers.text.lines import ChunkWithProgress, Lines


def read_columns(
    lines: Lines, chunks: Iterable[ChunkWithProgress], first_line: int, wanted: CellSelection
) -> Iterator[ColumnRecords] | None:
    """Read records like :meth:`RecordKind.read`, but yield simple rows as :class:`ScannedRows`.

    Returns None if this format's columns cannot be read individually.
    """
    if lines.format.rows.kind == "table" and wanted.names:
        # Imported lazily, because the module needs pyarrow.
        from map_reduce.readers.columns.arrow import scan_table

        return scan_table(lines, chunks, first_line, wanted)
    from map_reduce.readers.columns.text import choose_scanner, scan_text

    scanner = choose_scanner(lines, wanted)
    return None if scanner is None else scan_text(scanner, lines, chunks, first_line)
