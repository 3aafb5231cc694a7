"""Show what a job does, on a terminal and in a notebook: its progress, and the lines of its tasks.

Progress is measured as numbers for programs, and shown as a bar in terminals and notebooks.

Lines that tasks print, log and warn are shown as they come: with labels for people, and unchanged
in pipes and files. A task can run more than once, and then writes the same lines again. So a line
is left out if an earlier attempt has written the same one at the same place. In a labelled line,
numbers can differ, such as times and process ids. Lines from a cluster are fetched on request
(``client/history/records.py``).
"""

from __future__ import annotations

import codecs
import io
import sys
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import islice
from typing import Any, NamedTuple, TextIO

from map_reduce.errors import MapReduceError, shortened, shown
from map_reduce.messages import ENDED, JobStatus, Progress

MAP_SHARE = 0.75
"""The share of a job's work that counts as done when all map tasks are done."""

BAR_DELAY_S = 0.4
"""Jobs shorter than this show no bar."""

GAP_S_MAX = 0.5
"""If a client neither asked nor waited for an answer for longer than this, it has not seen when the
job ended."""


class JobProgress(NamedTuple):
    """A snapshot. Counts never go back; totals are 0 while they are unknown."""

    phase: str
    """``waiting``, ``map``, ``reduce``, ``done``, ``failed`` or ``cancelled``."""
    tasks_done: int
    tasks_total: int
    records: int
    """Number of input records that were mapped."""
    bytes_done: int
    """Number of input bytes that were mapped."""
    bytes_total: int
    elapsed_s: float
    fraction: float
    """0 … 1, by bytes if they are known, otherwise by tasks."""
    remaining_s: float | None
    """Estimated from the pace so far; None if it is unknown."""

    @classmethod
    def of(cls, progress: Progress) -> JobProgress:
        fraction = _fraction(progress)
        remaining_s = None
        if progress.phase in ("map", "reduce") and fraction > 0:
            remaining_s = progress.elapsed_s * (1 - fraction) / fraction
        return cls(
            phase=progress.phase,
            tasks_done=progress.map_tasks_done + progress.reduce_tasks_done,
            tasks_total=progress.map_tasks_total + progress.reduce_tasks_total,
            records=progress.records,
            bytes_done=progress.input_bytes_done,
            bytes_total=progress.input_bytes_total,
            elapsed_s=progress.elapsed_s,
            fraction=fraction,
            remaining_s=remaining_s,
        )


class TimeSeen:
    """The time from a job's submission to its end, as the client saw it.

    Args:
        began_s: when the client began to submit the job; None if another client did.
    """

    def __init__(self, began_s: float | None) -> None:
        self._began_s = began_s
        self._running_s = began_s  # when the job was last known to run
        self._ended_s: float | None = None
        self._gap_s = 0.0  # from then until the request that found it ended

    def saw(self, ended: bool, asked_s: float, now_s: float) -> None:
        """Note an answer. The node can hold its answer until the job ends, so the end counts from
        when the answer came, not from the request."""
        if not ended:
            self._running_s = now_s
        elif self._ended_s is None:
            self._ended_s = now_s
            self._gap_s = asked_s - (asked_s if self._running_s is None else self._running_s)

    def until_end_s(self, progress: Progress) -> float:
        """Return the exact time if the client saw the end, or else the last master's time."""
        if self._began_s is None or self._running_s is None:
            return progress.elapsed_s
        if self._ended_s is None:
            return self._running_s - self._began_s
        seen_s = self._ended_s - self._began_s
        return seen_s if self._gap_s <= GAP_S_MAX else progress.elapsed_s


def _fraction(progress: Progress) -> float:
    if progress.phase == "done":
        return 1.0
    if progress.input_bytes_total:  # tasks can be added, but not bytes
        mapped = _ratio(progress.input_bytes_done, progress.input_bytes_total)
    else:
        mapped = _ratio(progress.map_tasks_done, progress.map_tasks_total)
    reduced = _ratio(progress.reduce_tasks_done, progress.reduce_tasks_total)
    return min(1.0, mapped) * MAP_SHARE + reduced * (1 - MAP_SHARE)


def _ratio(done: int, total: int) -> float:
    return done / total if total else 0.0


class Bar:
    """A progress bar on standard error or below a notebook's cell; elsewhere only on request.

    Args:
        shown: None shows it on terminals and in notebooks.
    """

    def __init__(self, name: str, shown: bool | None) -> None:
        self._name = name
        out = sys.stderr  # None if it was closed
        self._display = display_of_kernel()
        by_default = self._display is not None or (out is not None and out.isatty())
        self._shown = out is not None and (by_default if shown is None else shown)
        self._bar: Any = None

    @property
    def is_shown(self) -> bool:
        """Whether a bar appears once the job has taken long enough."""
        return self._shown

    def is_due(self, elapsed_s: float) -> bool:
        """Whether a job that has taken this long has a bar."""
        return self._shown and elapsed_s >= BAR_DELAY_S

    def show(self, progress: JobProgress) -> None:
        if self._bar is None and not self.is_due(progress.elapsed_s):
            return
        if self._display is not None:
            self._bar = self._bar or NotebookBar(self._name, self._display)
            self._bar.show(progress)
            return
        if self._bar is None:
            from tqdm import tqdm  # most jobs in scripts and services show no bar

            self._bar = tqdm(
                total=100,
                desc=self._name,
                unit="%",
                file=sys.stderr,
                leave=False,
                bar_format="{desc}: |{bar}| {percentage:3.0f}%{postfix}",
            )
        bar = self._bar
        bar.set_postfix_str(_known(progress), refresh=False)
        bar.n = max(bar.n, round(progress.fraction * 100))
        bar.refresh()

    def say(self, text: str) -> None:
        """Print a line that stays when the bar is removed."""
        if self._display is None:
            print(text, file=sys.stderr)
        else:
            self._display({"text/plain": text}, raw=True)

    def __enter__(self) -> Bar:
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._bar.close()


# ----------------------------------------------------------------------
# The bar in a notebook.


def display_of_kernel() -> Callable[..., Any] | None:
    """Return IPython's ``display`` if this process is a notebook's kernel, else None."""
    ipython = sys.modules.get("IPython")
    shell = None if ipython is None else ipython.get_ipython()
    if ipython is None or getattr(shell, "kernel", None) is None:
        return None
    display: Callable[..., Any] = ipython.display.display
    return display


class NotebookBar:
    """The bar of a job while the user waits for it."""

    def __init__(self, name: str, display: Callable[..., Any]) -> None:
        self._name = name
        self._display = display
        self._shown: Any = None

    def show(self, progress: JobProgress) -> None:
        bundle = {"text/html": bar_html(self._name, progress), "text/plain": self._name}
        if self._shown is None:
            self._shown = self._display(bundle, raw=True, display_id=True)
        else:
            self._shown.update(bundle, raw=True)

    def close(self) -> None:
        if self._shown is not None:
            self._shown.update({"text/html": "", "text/plain": ""}, raw=True)


def escape(text: str) -> str:
    """Return the text as HTML."""
    import html  # few scripts run in a notebook

    return html.escape(text)


def bar_html(name: str, progress: JobProgress) -> str:
    """Return the bar as HTML, with the phase, the records and the time."""
    return (
        f"<div><b>{escape(name)}</b> "
        f'<progress max="1" value="{progress.fraction:.3f}"></progress> '
        f"{progress.fraction:.0%}, {_known(progress)}</div>"
    )


def _known(progress: JobProgress) -> str:
    known = [progress.phase, f"{progress.records:,} records", f"{progress.elapsed_s:.0f} s"]
    if progress.remaining_s is not None:
        known.append(f"about {progress.remaining_s:.0f} s left")
    return ", ".join(known)


EXACT_PLACES_MAX = 1 << 22
"""The same for unlabelled lines, and for all tasks together."""


def write_bytes(stream: TextIO, data: bytes) -> None:
    """Write the output of tasks, whose text is UTF-8, in the stream's own encoding."""
    if not isinstance(stream, io.TextIOWrapper):
        stream.write(data.decode("utf-8", "replace"))
        stream.flush()
        return
    if codecs.lookup(stream.encoding).name != "utf-8":
        with suppress(UnicodeError):  # binary output, or text that the encoding lacks
            stream.write(data.decode())
            data = b""
    stream.flush()
    rest = memoryview(data)
    while rest:  # an unbuffered stream can take only a part
        rest = rest[stream.buffer.write(rest) or 0 :]
    stream.buffer.flush()


# ----------------------------------------------------------------------
# Show a job in a notebook: its progress, then its results or its failure.
#
# It uses no widgets and no styles of its own. So it looks like the notebook, in light and dark,
# and is still there when a saved notebook is opened.


ROWS_MAX = 10
"""Results in the table of a job."""

CELL_CHARACTERS_MAX = 200
UPDATE_S = 0.5


class JobCard:
    """The display below a cell whose value is a job.

    Args:
        text: shown if there is no HTML.
        ask: returns the job's status. Raises MapReduceError.
        results: returns the first results of an ended job. Raises MapReduceError.
    """

    def __init__(
        self,
        name: str,
        text: str,
        ask: Callable[[], JobStatus],
        results: Callable[[JobStatus], Iterable[tuple[Any, Any]]],
    ) -> None:
        self._name = name
        self._text = text
        self._ask = ask
        self._results = results

    def show(self) -> None:
        """Show the job and, while it runs, keep the display up to date.

        Raises:
            NotImplementedError: this is no notebook; IPython then displays the job in another way.
        """
        display = display_of_kernel()
        if display is None:
            raise NotImplementedError
        html, running = self.html()
        card = display(self._bundle(html), raw=True, display_id=True)
        if running:
            name = "map-reduce-notebook"
            threading.Thread(target=self._update, args=(card,), name=name, daemon=True).start()

    def _update(self, card: Any) -> None:
        pause, running = threading.Event(), True  # the event is never set
        while running:
            pause.wait(UPDATE_S)
            html, running = self.html()
            card.update(self._bundle(html), raw=True)

    def _bundle(self, html: str) -> dict[str, str]:
        return {"text/html": html, "text/plain": self._text}

    def html(self) -> tuple[str, bool]:
        """Return the HTML, and whether it will change."""
        name = f"<b>{escape(self._name)}</b>"
        try:
            status = self._ask()
        except MapReduceError as error:  # the job was released, or no node answers
            return f"<div>{name}: {escape(str(error))}</div>", False
        progress = JobProgress.of(status.progress)
        if progress.phase not in ENDED:
            return bar_html(self._name, progress), True
        took = f"{progress.phase} after {progress.elapsed_s:,.1f} s, {progress.records:,} records"
        told = f"<div>{name}: {took}</div>"
        if status.failure is not None:
            from map_reduce.client.cluster.poller import error_of  # late: it imports this module

            told += f"<pre>{escape(str(error_of(status.failure)))}</pre>"
            if status.failure.output:
                told += "<div>Last output of this task:</div>"
                told += f"<pre>{escape(status.failure.output)}</pre>"
        elif progress.phase == "done":
            told += self._table(status)
        return told, False

    def _table(self, status: JobStatus) -> str:
        try:
            pairs = [*islice(self._results(status), ROWS_MAX + 1)]
        except MapReduceError:  # the job was released just now
            return ""
        rows = "".join(
            f"<tr><td>{_cell(key)}</td><td>{_cell(value)}</td></tr>"
            for key, value in pairs[:ROWS_MAX]
        )
        more = "<div>… and more</div>" if len(pairs) > ROWS_MAX else ""
        head = "<tr><th>key</th><th>result</th></tr>"
        return f"<table>{head}{rows}</table>{more}" if pairs else ""


def _cell(value: Any) -> str:
    text = value if type(value) is str else shown(value, CELL_CHARACTERS_MAX)
    return escape(shortened(text, CELL_CHARACTERS_MAX))
