"""Shows a job's progress bar and notices, on a terminal or below a notebook's cell."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from map_reduce.client.formatting import printable
from map_reduce.client.progress import current_stage, format_roughly, format_time, list_stages
from map_reduce.messages.history import PastJob
from map_reduce.messages.jobs import ItemProgress, JobStatus, Progress

BAR_DELAY_S = 0.4
"""Jobs shorter than this show no bar."""

REDRAW_S_MIN = 0.05

COLUMNS = 79
"""The length of a line if standard error is no terminal."""

LINE_FORMAT = "{desc:<42} |{bar:12}| {unit}"
"""The counts, the bar and the step's name. tqdm cuts a long line, so the counts come first."""


class ProgressBar:
    """A progress bar on standard error or below a notebook's cell; elsewhere only on request.

    Args:
        shown: None shows it on terminals and in notebooks.
        told: the kinds of failures that earlier bars of the run have shown. It adds to them.
    """

    def __init__(self, name: str, shown: bool | None, told: set[str] | None = None) -> None:
        self._told = set() if told is None else told
        self._name = name
        out = sys.stderr  # None if it was closed
        self._display = get_notebook_display()
        by_default = self._display is not None or (out is not None and out.isatty())
        self._shown = out is not None and (by_default if shown is None else shown)
        self._bar: Any = None
        self._drawn_s = 0.0

    @property
    def is_shown(self) -> bool:
        """Whether a bar appears once the job has taken long enough."""
        return self._shown

    def is_due(self, elapsed_s: float) -> bool:
        """Whether a job that has taken this long has a bar."""
        return self._shown and elapsed_s >= BAR_DELAY_S

    def show(self, progress: Progress) -> None:
        if self._bar is None and not self.is_due(progress.elapsed_s):
            return
        if progress.items is None and progress.records:  # it is between two stages
            return
        if (now_s := time.monotonic()) - self._drawn_s < REDRAW_S_MIN:
            return
        self._drawn_s = now_s
        if progress.items is not None:
            self._tell_once("First retry", progress.items.failures.first_retried)
            self._tell_once("First failure", progress.items.failures.first)
        if self._display is not None:
            self._bar = self._bar or NotebookBar(self._name, self._display)
            self._bar.show(progress)
            return
        text, fraction, name = _describe(self._name, progress)
        if self._bar is None:
            from tqdm import tqdm  # most jobs in scripts and services show no bar

            self._bar = tqdm(
                total=1,
                desc=text,
                file=sys.stderr,
                leave=False,
                ncols=COLUMNS,
                dynamic_ncols=sys.stderr.isatty(),
                unit=name,
                bar_format=LINE_FORMAT,
            )
        bar = self._bar
        bar.desc = text
        bar.n = fraction
        bar.unit = name
        bar.refresh()

    def _tell_once(self, kind: str, error: str) -> None:
        if error and kind not in self._told:
            self._told.add(kind)
            self.print_line(f"{kind}: {printable(error)}")

    def summarize(self, job: JobStatus | PastJob, time_s: float, noun: str = "row") -> None:
        """Print the summary of a run that has ended, if it had a bar or has made calls."""
        if self.is_due(time_s) or (self._shown and job.figures.calls_started):
            from map_reduce.client.summary import RunSummary

            self.print_line(RunSummary.of(job, time_s).describe(noun, is_done=job.failure is None))

    def make_room(self) -> None:
        """Erase the bar from the terminal until it is shown again, since the script may print."""
        if self._bar is not None and self._display is None:
            self._bar.clear()

    def print_line(self, text: str) -> None:
        """Print a line that stays when the bar is removed, unless it is empty."""
        if not text:
            return
        if self._display is None:
            from tqdm import tqdm

            tqdm.write(text, file=sys.stderr)  # it goes above all bars, also those of the user
        else:
            self._display({"text/plain": text}, raw=True)

    def __enter__(self) -> ProgressBar:
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._bar.close()
            self._bar = None


def print_notice(text: str) -> None:
    """Tell the user something that needs no warning."""
    text = f"map-reduce: {text}"
    if (display := get_notebook_display()) is not None:  # a notebook shows standard error in red
        display({"text/plain": text}, raw=True)
    elif sys.stderr is not None:
        with suppress(OSError, ValueError):  # a closed stream must not end the run
            print(text, file=sys.stderr, flush=True)


def get_notebook_display() -> Callable[..., Any] | None:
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
        self._output: Any = None

    def show(self, progress: Progress) -> None:
        bundle = {"text/html": bar_html(self._name, progress), "text/plain": self._name}
        if self._output is None:
            self._output = self._display(bundle, raw=True, display_id=True)
        else:
            self._output.update(bundle, raw=True)

    def close(self) -> None:
        if self._output is not None:
            self._output.update({"text/html": "", "text/plain": ""}, raw=True)


def escape(text: str) -> str:
    """Return the text as HTML."""
    import html  # few scripts run in a notebook

    return html.escape(text)


def bar_html(name: str, progress: Progress) -> str:
    """Return the bar as HTML."""
    text, fraction, name = _describe(name, progress)
    return f'<div>{text} <progress max="1" value="{fraction:.3f}"></progress> {escape(name)}</div>'


def format_counts(progress: Progress) -> str:
    """Return "103/200, 11 failed", or "103 done" if the total is unknown."""
    items = _find_items(progress)
    text = f"{items.done:,}/{items.total:,}" if items.total else f"{items.done:,} done"
    if items.failures.count:
        text += f", {items.failures.count:,} failed"
    if progress.calls is not None and progress.calls.retried:
        text += f", {progress.calls.retried:,} retried"
    return text


def _find_items(progress: Progress) -> ItemProgress:
    return progress.items or ItemProgress(progress.records)


def _describe(name: str, progress: Progress) -> tuple[str, float, str]:
    """Return the text, the share that is done and the name, all for the stage that runs. Its pace
    says nothing about the next one."""
    items = _find_items(progress)
    stage = current_stage(list_stages(progress))
    fraction = (stage or progress).fraction
    elapsed_s = (stage or progress).elapsed_s
    left_s = None if progress.left is None else progress.left.likely_s
    parts = [format_counts(progress)]
    if progress.phase == "reduce":
        parts.append("grouping")
    elif items.total:
        fraction = items.done / items.total
    if progress.phase == "map" and items.done and elapsed_s:
        per_s = items.done / elapsed_s
        if left_s and items.done < items.total:  # in this pace, the cache's answers do not count
            per_s = (items.total - items.done) / left_s
        parts.append(f"{format_roughly(per_s)}/s")
    if left_s is None:
        parts.append(f"{format_time(round(progress.elapsed_s))} so far")
    else:
        parts.append(f"{format_time(math.ceil(left_s))} left")
    return ", ".join(parts), min(1.0, fraction), printable(stage.name if stage else name)
