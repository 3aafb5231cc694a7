"""Renders a job that is the value of a notebook cell.

The output shows live progress, followed by the results or the failure. It uses no widgets or custom
styles, so it matches both light and dark themes, and is preserved in a saved notebook.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from datetime import date
from decimal import Decimal
from itertools import islice
from typing import Any

from map_reduce.client.reporting.failures import to_exception
from map_reduce.client.reporting.job_warnings import list_warnings
from map_reduce.client.reporting.progress_bar import bar_html, escape, get_notebook_display
from map_reduce.client.reporting.summary import RunSummary
from map_reduce.errors import MapReduceError, shortened, shown
from map_reduce.messages import ENDED, JobStatus
from map_reduce.writers.columns import PIPELINE, ColumnUnion, name_columns, split_item
from map_reduce.writers.frame_items import is_frame_class

ROWS_MAX = 10
"""Maximum number of results to show in a job's table."""


CELL_CHARACTERS_MAX = 200


UPDATE_S = 0.5

_READABLE = (str, date, Decimal)


class JobCard:
    """The output of a notebook cell whose value is a job.

    Args:
        text: the plain-text fallback for front ends that cannot show HTML.
        get_status: returns the job's status. Raises MapReduceError.
        results: returns the first results of a finished job. Raises MapReduceError.
        columns: the column headings, if the results are tuples. If empty, the headings are derived
            from the results.
    """

    def __init__(
        self,
        name: str,
        text: str,
        get_status: Callable[[], JobStatus],
        results: Callable[[JobStatus], Iterable[Any]],
        columns: Sequence[str],
    ) -> None:
        self._name = name
        self._text = text
        self._get_status = get_status
        self._results = results
        self._columns = columns

    def show(self) -> None:
        """Display the job, and keep updating the output while the job is running.

        Raises:
            NotImplementedError: this process is not a notebook kernel. IPython then falls back to
                another representation.
        """
        display = get_notebook_display()
        if display is None:
            raise NotImplementedError
        html, running = self.html()
        card = display(self._make_mime_bundle(html), raw=True, display_id=True)
        if running:
            name = "map-reduce-notebook"
            threading.Thread(target=self._update, args=(card,), name=name, daemon=True).start()

    def _update(self, card: Any) -> None:
        never_set = threading.Event()
        running = True
        while running:
            never_set.wait(UPDATE_S)
            html, running = self.html()
            card.update(self._make_mime_bundle(html), raw=True)

    def _make_mime_bundle(self, html: str) -> dict[str, str]:
        return {"text/html": html, "text/plain": self._text}

    def html(self) -> tuple[str, bool]:
        """Return the job's HTML, and whether the job is still running."""
        name = f"<b>{escape(self._name)}</b>"
        try:
            status = self._get_status()
        except MapReduceError as error:
            # The job was released, or no node is reachable.
            return f"<div>{name}: {escape(str(error))}</div>", False
        progress = status.progress
        if progress.phase not in ENDED:
            return bar_html(self._name, progress), True
        summary = progress.phase
        if progress.phase == "done":
            summary = RunSummary.of(status, progress.elapsed_s).describe()
        html = f"<div>{name}: {summary}</div>"
        if status.failure is not None:
            html += f"<pre>{escape(str(to_exception(status.failure)))}</pre>"
            if status.failure.output:
                html += "<div>Last output of this task:</div>"
                html += f"<pre>{escape(status.failure.output)}</pre>"
        elif progress.phase == "done":
            for _, text in list_warnings(status.job_id, status.tally):
                html += f"<div><b>Warning:</b> {escape(text)}</div>"
            html += self._table(status)
        return html, False

    def _table(self, status: JobStatus) -> str:
        try:
            rows = [*islice(self._results(status), ROWS_MAX + 1)]
            columns, rows = (self._columns, rows) if self._columns else split_into_columns(rows)
        except MapReduceError:
            # The job has just been released, or its items cannot be shown as a table.
            return ""
        more = "<div>… and more</div>" if len(rows) > ROWS_MAX else ""
        return table_html(columns, rows[:ROWS_MAX]) + more


def split_into_columns(items: Iterable[Any]) -> tuple[Sequence[str], list[Any]]:
    """Return the column names and rows that the items would have in a saved table."""
    union = ColumnUnion()
    rows = []
    for item in items:
        kind: type = type(item)
        # A preview loses nothing if it shows a frame in one cell.
        rows.append(union.add(split_item({"value": item} if is_frame_class(kind) else item)))
    named = name_columns(union.columns, PIPELINE)
    return [*named.values()], [*map(union.make_column_selector(named), rows)]


def table_html(columns: Sequence[str], rows: Sequence[Sequence[Any]]) -> str:
    """Return an HTML table, or "" if there are no rows."""
    head = "".join(f"<th>{escape(column)}</th>" for column in columns)
    cells = ("".join(f"<td>{_format_cell(value)}</td>" for value in row) for row in rows)
    body = "".join(f"<tr>{row}</tr>" for row in cells)
    return f"<table><tr>{head}</tr>{body}</table>" if rows else ""


def _format_cell(value: Any) -> str:
    text = str(value) if isinstance(value, _READABLE) else shown(value, CELL_CHARACTERS_MAX)
    return escape(shortened(text, CELL_CHARACTERS_MAX))
