"""Draws a job's progress bar, on a terminal or below a notebook's cell."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Any

from map_reduce.client.progress import JobProgress, format_calls, format_position
from map_reduce.util.plurals import format_count

BAR_DELAY_S = 0.4
"""Jobs shorter than this show no bar."""

REDRAW_S_MIN = 0.05


class ProgressBar:
    """A progress bar on standard error or below a notebook's cell; elsewhere only on request.

    Args:
        shown: None shows it on terminals and in notebooks.
    """

    def __init__(self, name: str, shown: bool | None) -> None:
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

    def show(self, progress: JobProgress) -> None:
        if self._bar is None and not self.is_due(progress.elapsed_s):
            return
        if (now_s := time.monotonic()) - self._drawn_s < REDRAW_S_MIN:
            return
        self._drawn_s = now_s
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
        bar.set_postfix_str(_format_details(progress), refresh=False)
        bar.n = max(bar.n, round(progress.fraction * 100))
        bar.refresh()

    def make_room(self) -> None:
        """Erase the bar from the terminal until it is shown again, since the script may print."""
        if self._bar is not None and self._display is None:
            self._bar.clear()

    def print_line(self, text: str) -> None:
        """Print a line that stays when the bar is removed."""
        if self._display is None:
            print(text, file=sys.stderr)
        else:
            self._display({"text/plain": text}, raw=True)

    def __enter__(self) -> ProgressBar:
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._bar.close()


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

    def show(self, progress: JobProgress) -> None:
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


def bar_html(name: str, progress: JobProgress) -> str:
    """Return the bar as HTML, with the phase, the records and the time."""
    return (
        f"<div><b>{escape(name)}</b> "
        f'<progress max="1" value="{progress.fraction:.3f}"></progress> '
        f"{progress.fraction:.0%}, {_format_details(progress)}</div>"
    )


def _format_details(progress: JobProgress) -> str:
    details = [
        progress.phase,
        format_count(progress.records, "record"),
        f"{progress.elapsed_s:.0f} s",
    ]
    stage = progress.stage
    if len(progress.stages) > 1:
        details.insert(0, format_position(progress.stages))
    if progress.calls is not None:
        details.append(format_calls(progress.calls))
    if progress.remaining_s is not None:
        details.append(f"about {progress.remaining_s:.0f} s left")
    elif stage is not None and stage.remaining_s is not None:
        details.append(f"about {stage.remaining_s:.0f} s left in this stage")
    return ", ".join(details)
