"""Shows the first items of a pipeline as a table, in a terminal or a notebook."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Sequence
from numbers import Number
from typing import Any

from map_reduce.client.reporting.notebook import split_into_columns, table_html
from map_reduce.client.reporting.progress_bar import get_notebook_display
from map_reduce.client.reporting.streams import is_terminal
from map_reduce.errors import shortened
from map_reduce.util.plurals import format_count
from map_reduce.writers.aligned import (
    PADDING_MAX,
    TableColumn,
    join_aligned,
    readable_text,
    text_width,
)

CELL_WIDTH_MIN = 24
"""Minimum width to which cells are truncated. It fits any float or 64-bit integer."""


def show_items(items: Sequence[Any], count: int) -> None:
    """Print the first ``count`` items as a table, and indicate whether there are more."""
    headings, rows = split_into_columns(items[: count or 1])
    names = [*map(_format_cell, headings)]
    rows = rows[:count]
    texts = [[*map(_format_cell, row)] for row in rows]
    columns = [*map(TableColumn, names)]
    for index, column in enumerate(columns):
        column.fit([row[index] for row in texts], all(_is_numeric_cell(row[index]) for row in rows))
    display = get_notebook_display()
    omitted = _fit_terminal(columns, names) if display is None and is_terminal(sys.stdout) else []
    if len(items) > count:
        footer = "… and more"
    elif items:
        footer = ""
    else:
        footer = "no rows"
    lines = [_join_cells(columns, row) for row in (names, *texts)] if items else []
    text = "\n".join([*lines, *omitted, footer] if footer else lines + omitted)
    if display is not None:
        html = table_html(names, texts) + (footer and f"<div>{footer}</div>")
        display({"text/html": html, "text/plain": text}, raw=True)
        return
    # The table is the script's own output, so respect a patched print() and do not flush.
    try:
        print(text)
    except UnicodeEncodeError:
        print(text.encode("ascii", "backslashreplace").decode())


def _fit_terminal(columns: list[TableColumn], names: list[str]) -> list[str]:
    """Narrow the widest columns, and then remove the last ones, until the table fits the terminal.

    Returns the lines that name the removed columns.
    """
    # Before Python 3.11, a terminal of unknown size has 0 columns.
    width = shutil.get_terminal_size().columns or 80
    # At most ``width`` columns can fit. Dropping the rest now saves time if there are thousands.
    del columns[width:]
    while sum(column.width + 2 for column in columns) - 2 > width:
        widest = max(columns, key=lambda column: column.width)
        if widest.width > CELL_WIDTH_MIN or len(columns) == 1:
            widest.width -= 1
        else:
            columns.pop()
    if not (omitted := names[len(columns) :]):
        return []
    note = f"… {format_count(len(omitted), 'more column')}: {', '.join(omitted)}"
    return [_truncate_to_width(shortened(note, width), width)]


def _join_cells(columns: list[TableColumn], texts: list[str]) -> str:
    return join_aligned(
        columns, map(_truncate_to_width, texts, (column.width for column in columns))
    )


def _format_cell(cell: Any) -> str:
    return (
        "None"
        if cell is None
        else _truncate_to_width(shortened(readable_text(cell), PADDING_MAX), PADDING_MAX)
    )


def _truncate_to_width(text: str, width: int) -> str:
    """Truncate a string to a display width. Some characters occupy two terminal cells."""
    while text_width(text) > width:
        text = shortened(text, len(text) - 1)
    return text


def _is_numeric_cell(cell: Any) -> bool:
    """Return whether a cell can be part of a right-aligned numeric column.

    Strings of digits stay left-aligned, which shows the user that the column is untyped.
    """
    return cell is None or (isinstance(cell, Number) and not isinstance(cell, bool))
