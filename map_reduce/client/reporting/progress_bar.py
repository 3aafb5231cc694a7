"""Shows a job's progress bar and notices, on a terminal or below a notebook's cell."""

from __future__ import annotations

import math
import sys
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, TextIO

from map_reduce.client.progress import current_stage, format_roughly, format_time, list_stages
from map_reduce.client.reporting.formatting import printable
from map_reduce.messages.history import PastJob
from map_reduce.messages.jobs import ItemProgress, JobStatus, Progress
from map_reduce.util.plurals import format_count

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

    Attributes:
        is_shown: whether a bar appears once the job has taken long enough.
    """

    def __init__(self, name: str, shown: bool | None, told: set[str] | None = None) -> None:
        self._told = set() if told is None else told
        self._name = name
        out = sys.stderr  # None if it was closed
        self._display = get_notebook_display()
        self._is_terminal = out is not None and out.isatty()
        by_default = self._display is not None or self._is_terminal
        self.is_shown = out is not None and (by_default if shown is None else shown)
        self._bar: Any = None  # that of tqdm, or the output of a cell
        self._line = ""  # as tqdm last formatted it
        self._drawn_s = 0.0
        self._calls = 0

    def is_due(self, elapsed_s: float) -> bool:
        """Whether a job that has taken this long has a bar."""
        return self.is_shown and elapsed_s >= BAR_DELAY_S

    def show(self, progress: Progress) -> None:
        if progress.calls is not None:
            self._calls = max(self._calls, progress.calls.started)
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
            bundle = {"text/html": bar_html(self._name, progress), "text/plain": self._name}
            if self._bar is None:
                self._bar = self._display(bundle, raw=True, display_id=True)
            else:
                self._bar.update(bundle, raw=True)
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
                dynamic_ncols=self._is_terminal,
                unit=name,
                bar_format=LINE_FORMAT,
            )
        bar = self._bar
        bar.desc = text
        bar.n = fraction
        bar.unit = name
        self._line = str(bar)
        self._draw()

    def _draw(self) -> None:
        with self._bar.get_lock():
            self._bar.disable = False
            self._bar.display(self._line)

    def _tell_once(self, kind: str, error: str) -> None:
        if error and kind not in self._told:
            self._told.add(kind)
            print_line(f"{kind}: {printable(error)}")

    def summarize(
        self, job: JobStatus | PastJob, time_s: float, noun: str, rows: int | None = None
    ) -> None:
        """Print the summary of a run that has ended, if it had a bar or has made calls."""
        if self.is_due(time_s) or (self.is_shown and job.figures.calls_started):
            from map_reduce.client.reporting.summary import RunSummary

            print_line(RunSummary.of(job, time_s, rows).describe(noun, is_done=job.failure is None))

    def make_room(self) -> None:
        """Erase the bar from the terminal until it is shown again, since the script may print."""
        if self._line:
            with self._bar.get_lock():
                self._bar.clear()
                # Otherwise, tqdm would redraw the bar below each line that a worker prints.
                self._bar.disable = True

    def restore(self) -> None:
        """Redraw an erased bar before a wait. This reuses the last line, as formatting is slow."""
        # While another thread waits, the main thread can be printing.
        is_main_thread = threading.current_thread() is threading.main_thread()
        if self._line and self._is_terminal and self._bar.disable and is_main_thread:
            self._draw()

    def __enter__(self) -> ProgressBar:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if self._bar is not None:
            if self._display is None:
                self._bar.disable = False  # tqdm does not close a disabled bar
                self._bar.close()
            else:
                self._bar.update({"text/html": "", "text/plain": ""}, raw=True)
            self._bar = None
            self._line = ""
            if kind is KeyboardInterrupt and self._calls:  # nobody waits for the final count
                print_line(f"Interrupted after at least {format_count(self._calls, 'call')}")


def print_line(text: str) -> None:
    """Print a line that stays when the bars are removed, unless it is empty."""
    if not text:
        return
    if (display := get_notebook_display()) is not None:  # a notebook shows standard error in red
        display({"text/plain": text}, raw=True)
    elif sys.stderr is not None:
        # A stream that is closed, or cannot encode an item, must not end the run.
        with suppress(OSError, ValueError), above_bars(sys.stderr):
            print(text, file=sys.stderr, flush=True)


def print_notice(text: str) -> None:
    """Tell the user something that needs no warning."""
    print_line(f"map-reduce: {text}")


def above_bars(stream: TextIO) -> AbstractContextManager[object]:
    """Remove all bars for the block, also those of the user, and draw them below its output."""
    bars: Any = getattr(sys.modules.get("tqdm"), "tqdm", None)
    # Only a bar may create tqdm's lock, after which multiprocessing.set_start_method() fails.
    has_bars = getattr(bars, "_instances", None)
    return bars.external_write_mode(file=stream) if has_bars else nullcontext()


def get_notebook_display() -> Callable[..., Any] | None:
    """Return IPython's ``display`` if this process is a notebook's kernel, else None."""
    ipython = sys.modules.get("IPython")
    shell = None if ipython is None else ipython.get_ipython()
    if ipython is None or getattr(shell, "kernel", None) is None:
        return None
    display: Callable[..., Any] = ipython.display.display
    return display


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
    if failed := items.failures.count:
        text += f", {failed:,} failed"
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
