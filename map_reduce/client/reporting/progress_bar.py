"""Shows a job's progress bar and notices, in a terminal or a notebook."""

from __future__ import annotations

import math
import sys
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from map_reduce.client.progress import (
    current_stage,
    format_approximate_number,
    format_time,
    list_stages,
)
from map_reduce.client.reporting.formatting import printable
from map_reduce.client.reporting.streams import (
    hide_progress_bars,
    is_terminal,
    print_escaped,
    suppress_output_errors,
)
from map_reduce.messages.history import PastJob
from map_reduce.messages.jobs import ItemProgress, JobStatus, Progress
from map_reduce.util.plurals import format_count

if TYPE_CHECKING:
    pass

BAR_DELAY_S = 0.4
"""Delay before the progress bar appears, so that short jobs do not show a bar."""

REDRAW_S_MIN = 0.05

COLUMNS = 79
"""Width of the progress line if standard error is not a terminal."""

LINE_FORMAT = "{desc:<42} |{bar:12}| {unit}"
"""Format of the progress line, which shows the counts, the bar and the step name.

The counts come first, because tqdm truncates the end of a long line.
"""


class ProgressBar:
    """A progress bar on standard error, or in the output of a notebook cell.

    Args:
        shown: whether to show the bar. If None, it is shown only in terminals and notebooks.
        told: the kinds of failure that the run's earlier bars have reported. This bar adds to the
            set.

    Attributes:
        is_shown: whether the bar will appear once the job has run long enough.
    """

    def __init__(self, name: str, shown: bool | None, told: set[str] | None = None) -> None:
        self._reported = set() if told is None else told
        self._name = name
        # sys.stderr is None if standard error was closed.
        out = sys.stderr
        self._display = get_notebook_display()
        self._is_terminal = is_terminal(out)
        by_default = self._display is not None or self._is_terminal
        self.is_shown = out is not None and (by_default if shown is None else shown)
        # Either a tqdm bar, or the display handle of a notebook cell.
        self._bar: Any = None
        # The progress line that tqdm formatted most recently.
        self._line = ""
        self._is_erased = False
        self._can_draw = True
        self._drawn_s = 0.0
        self._calls = 0

    def is_due(self, elapsed_s: float) -> bool:
        """Return whether the bar should be visible after ``elapsed_s`` seconds."""
        return self.is_shown and elapsed_s >= BAR_DELAY_S

    def show(self, progress: Progress) -> None:
        if progress.calls is not None:
            self._calls = max(self._calls, progress.calls.started)
        if self._bar is None and not self.is_due(progress.elapsed_s):
            return
        # Skip the update while the job is between two stages.
        if progress.items is None and progress.records:
            return
        if (now_s := time.monotonic()) - self._drawn_s < REDRAW_S_MIN:
            return
        self._drawn_s = now_s
        if progress.items is not None:
            self._report_once("First retry", progress.items.failures.first_retried)
            self._report_once("First failure", progress.items.failures.first)
        if self._can_draw:
            self._try_drawing(self._update, progress)

    def _try_drawing(self, draw: Callable[..., None], *arguments: object) -> None:
        """Call a method that uses the bar. If it fails, the run continues without a bar."""
        has_drawn = False
        with suppress_output_errors():
            draw(*arguments)
            has_drawn = True
        if not has_drawn:
            self._can_draw = False
            self._close()

    def _update(self, progress: Progress) -> None:
        if self._display is not None:
            bundle = {"text/html": bar_html(self._name, progress), "text/plain": self._name}
            if self._bar is None:
                self._bar = self._display(bundle, raw=True, display_id=True)
            else:
                self._bar.update(bundle, raw=True)
            return
        text, fraction, name = _describe(self._name, progress)
        if self._bar is None:
            # Imported lazily, because most jobs in scripts and services show no bar.
            from tqdm import tqdm

            self._bar = tqdm(
                total=1,
                desc=text,
                file=sys.stderr,
                leave=False,
                ncols=COLUMNS,
                dynamic_ncols=self._is_terminal,
                unit=name,
                bar_format=LINE_FORMAT,
                # These override TQDM_DELAY and TQDM_GUI, with which tqdm cannot erase the bar.
                delay=0,
                gui=False,
            )
            # The user has disabled tqdm, for example with TQDM_DISABLE.
            if self._bar.disable:
                self._can_draw = False
                return
        bar = self._bar
        bar.desc = text
        bar.n = fraction
        bar.unit = name
        self._line = str(bar)
        self._draw()

    def _draw(self) -> None:
        with self._bar.get_lock():
            self._bar.disable = self._is_erased = False
            self._bar.display(self._line)

    def _report_once(self, kind: str, error: str) -> None:
        if error and kind not in self._reported:
            self._reported.add(kind)
            print_line(f"{kind}: {printable(error)}")

    def summarize(
        self,
        job: JobStatus | PastJob,
        time_s: float,
        noun: str,
        rows: int | None = None,
    ) -> None:
        """Print a finished run's summary, if the run was long enough for a bar or made calls."""
        if self.is_due(time_s) or (self.is_shown and job.figures.calls_started):
            from map_reduce.client.reporting.summary import RunSummary

            print_line(RunSummary.of(job, time_s, rows).describe(noun, is_done=job.failure is None))

    def erase(self) -> None:
        """Erase the bar from the terminal until the next redraw, so that the script can print."""
        if self._line and not self._is_erased:
            self._try_drawing(self._clear)

    def _clear(self) -> None:
        with self._bar.get_lock():
            self._bar.clear()
            # Otherwise, tqdm would redraw the bar below each line that a worker prints.
            self._bar.disable = self._is_erased = True

    def restore(self) -> None:
        """Redraw the progress bar if it was erased. Call this before waiting.

        The last formatted line is reused, because formatting is slow.
        """
        # Other threads must not redraw the bar, because the main thread could be printing.
        is_main_thread = threading.current_thread() is threading.main_thread()
        if self._is_erased and self._is_terminal and is_main_thread:
            self._try_drawing(self._draw)

    def _close(self) -> None:
        if self._bar is None:
            return
        with suppress_output_errors():
            # tqdm does not close a disabled bar.
            if self._is_erased:
                self._bar.disable = False
            if self._display is None:
                self._bar.close()
            else:
                self._bar.update({"text/html": "", "text/plain": ""}, raw=True)
        self._bar = None
        self._line = ""
        self._is_erased = False

    def __enter__(self) -> ProgressBar:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if self._bar is not None:
            self._close()
            # After Ctrl-C, the script does not wait for the final call count, so this is a lower
            # bound.
            if kind is KeyboardInterrupt and self._calls:
                print_line(f"Interrupted after at least {format_count(self._calls, 'call')}")


def print_line(text: str) -> None:
    """Print a permanent line above any progress bars. Do nothing if ``text`` is empty."""
    if not text:
        return
    with suppress_output_errors():
        # Avoid standard error in notebooks, which show it in red.
        if (display := get_notebook_display()) is not None:
            display({"text/plain": text}, raw=True)
        else:
            with hide_progress_bars(sys.stderr):
                print_escaped(text, sys.stderr)


def print_notice(text: str) -> None:
    """Print an informational message for the user."""
    print_line(f"map-reduce: {text}")


def get_notebook_display() -> Callable[..., Any] | None:
    """Return IPython's ``display`` function if this process is a notebook kernel, or else None."""
    ipython = sys.modules.get("IPython")
    shell = None if ipython is None else ipython.get_ipython()
    if ipython is None or getattr(shell, "kernel", None) is None:
        return None
    display: Callable[..., Any] = ipython.display.display
    return display


def escape(text: str) -> str:
    """Escape a string for use in HTML."""
    # Imported lazily, because few scripts run in a notebook.
    import html

    return html.escape(text)


def bar_html(name: str, progress: Progress) -> str:
    """Render the progress bar as HTML."""
    text, fraction, name = _describe(name, progress)
    return f'<div>{text} <progress max="1" value="{fraction:.3f}"></progress> {escape(name)}</div>'


def format_counts(progress: Progress) -> str:
    """Format the item counts, as in "103/200, 11 failed", or "103 done" if the total is unknown."""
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
    """Return the status text, completed fraction and name of the current stage.

    Later stages are not included, because this stage's throughput does not predict theirs.
    """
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
        # Derive the rate from the estimated remaining time, so that cached results do not inflate
        # it.
        if left_s and items.done < items.total:
            per_s = (items.total - items.done) / left_s
        parts.append(f"{format_approximate_number(per_s)}/s")
    if left_s is None:
        parts.append(f"{format_time(round(progress.elapsed_s))} so far")
    else:
        parts.append(f"{format_time(math.ceil(left_s))} left")
    return ", ".join(parts), min(1.0, fraction), printable(stage.name if stage else name)
