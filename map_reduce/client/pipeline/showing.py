"""Shows the first items of a pipeline as a table, in a terminal or a notebook."""

from __future__ import annotations

from collections.abc import Sequence
from numbers import Number
from typing import Any

from map_reduce.client.notebook import split_into_columns, table_html
from map_reduce.client.progress_bar import get_notebook_display
from map_reduce.errors import shortened
from map_reduce.writers.aligned import (
    PADDING_MAX,
    TableColumn,
    join_aligned,
    readable_text,
    text_width,
)


def show_items(items: Sequence[Any], count: int) -> None:
    """Show ``count`` items, and say if there are more."""
    headings, rows = split_into_columns(items[: count or 1])
    names = [*map(_format_cell, headings)]
    rows = rows[:count]
    texts = [[*map(_format_cell, row)] for row in rows]
    columns = [*map(TableColumn, names)]
    for at, column in enumerate(columns):
        column.fit([row[at] for row in texts], all(_fits_numbers(row[at]) for row in rows))
    note = "… and more" if len(items) > count else "" if items else "no rows"
    lines = [join_aligned(columns, row) for row in (names, *texts)] if items else []
    text = "\n".join([*lines, note] if note else lines)
    if (display := get_notebook_display()) is None:
        print(text)
    else:
        html = table_html(names, texts) + (note and f"<div>{note}</div>")
        display({"text/html": html, "text/plain": text}, raw=True)


def _format_cell(cell: Any) -> str:
    return "None" if cell is None else _fit(readable_text(cell))


def _fit(text: str) -> str:
    """Shorten a text to the widest column. Some characters take two places."""
    text = shortened(text, PADDING_MAX)
    while text_width(text) > PADDING_MAX:
        text = shortened(text, len(text) - 1)
    return text


def _fits_numbers(cell: Any) -> bool:
    """Numerals in a text stay on the left, which shows that their column has no type."""
    return cell is None or (isinstance(cell, Number) and not isinstance(cell, bool))
