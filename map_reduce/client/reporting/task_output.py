"""Shows the printed lines, log records and warnings of tasks as they are received.

In terminals and notebooks, each line is labelled with its task. In pipes and files, lines are
written unchanged. A task can run more than once and repeat its output, so a line is omitted if an
earlier attempt wrote the same line at the same position. For labelled lines, the comparison ignores
numbers, such as times and process ids.

Output from a cluster is only fetched on request (``client/history/logs.py``), except for the output
of a ``Pool``. Log records are passed to the script's handlers (``worker_logs.py``).
"""

from __future__ import annotations

import codecs
import io
import logging
import re
import sys
import threading
from array import array
from collections import OrderedDict
from collections.abc import Container, Sequence
from contextlib import suppress
from itertools import groupby
from typing import TYPE_CHECKING, Any, TextIO

from map_reduce.client.reporting.progress_bar import (
    get_notebook_display,
    print_notice,
)
from map_reduce.client.reporting.streams import (
    hide_progress_bars,
    is_terminal,
    print_escaped,
    suppress_output_errors,
)
from map_reduce.messages import WrittenLine

if TYPE_CHECKING:
    from map_reduce.client.reporting.worker_logs import RecordEmitter
    from map_reduce.session.cluster import Session

log = logging.getLogger(__name__)


EXACT_LINES_MAX = 1 << 22
"""Maximum total number of output lines that are remembered for deduplication.

This is also the limit per task if the output lines have no task labels.
"""

TASKS_MAX = 10_000

COMPARED_LINES_MAX = 10_000
"""Maximum number of labelled lines per task that are compared with later attempts' lines."""

_CURSOR_UP = "\x1b[A"

_DIGITS = re.compile(r"\d+")


def write_bytes(stream: TextIO, data: bytes) -> None:
    """Write UTF-8 task output to a stream, converting it to the stream's encoding if possible."""
    if not isinstance(stream, io.TextIOWrapper):
        print_escaped(data.decode("utf-8", "replace"), stream, end="")
        return
    if codecs.lookup(stream.encoding).name != "utf-8":
        # If the output is binary, or the stream's encoding cannot represent it, write the raw
        # bytes.
        with suppress(UnicodeError):
            stream.write(data.decode())
            data = b""
    stream.flush()
    rest = memoryview(data)
    # An unbuffered stream can accept only part of the data in one write.
    while rest:
        rest = rest[stream.buffer.write(rest) or 0 :]
    stream.buffer.flush()


class DuplicateLineFilter:
    """Filters out lines that another attempt at the same task has already written.

    Args:
        exact: whether lines that differ only in their numbers are considered different.
    """

    def __init__(self, exact: bool = False) -> None:
        self._exact = exact
        self._positions_max = EXACT_LINES_MAX if exact else COMPARED_LINES_MAX
        self._hashes: OrderedDict[tuple[Any, ...], array[int]] = OrderedDict()
        self._positions = 0

    def of(self, job_id: str, lines: Sequence[WrittenLine]) -> list[WrittenLine]:
        """Return the lines that are not duplicates."""
        return [line for line in lines if self._is_new(job_id, line)]

    def _is_new(self, job_id: str, line: WrittenLine) -> bool:
        if line.place >= self._positions_max:
            return True
        task = job_id, line.stage, line.phase, line.task, line.first
        hashes = self._hashes.setdefault(task, array("q"))
        line_hash = hash((line.raw or line.text) if self._exact else _DIGITS.sub("0", line.text))
        if line.place < len(hashes):
            return hashes[line.place] != line_hash
        self._positions += line.place + 1 - len(hashes)
        # Add placeholders for lines that were dropped.
        hashes.extend([0] * (line.place - len(hashes)))
        hashes.append(line_hash)
        while len(self._hashes) > TASKS_MAX or self._positions > EXACT_LINES_MAX:
            self._positions -= len(self._hashes.popitem(last=False)[1])
        return True


def task_label(line: WrittenLine) -> str:
    """Return a label for the task that has written the line."""
    if line.phase in ("load", "cut"):
        return {"load": "import"}.get(line.phase, line.phase)
    phase = "task" if line.phase == "whole" else line.phase
    part = f" from {line.first}" if line.first else ""
    stage = f"stage {line.stage_label}, " if line.stage_label else ""
    return f"{stage}{phase} {line.task}{part}"


def print_stored_output_notice(session: Session, job_id: str) -> None:
    """Print a notice, once per session, that explains how to view the tasks' printed output.

    The notice appears even in quiet mode, because that output can contain the user's results.
    """
    if "kept lines" not in session.notices:
        # Imported lazily, because only clusters keep printed lines on their nodes.
        from map_reduce.client.reporting.formatting import short_id

        session.notices.add("kept lines")
        print_notice(
            "the printed output of your functions is stored on the nodes. To see it: map-reduce "
            f"logs {short_id(job_id)}{session.flags}"
        )


class LiveOutput:
    """Writes the output of tasks to the script's streams and log handlers.

    Args:
        to: the stream for labelled lines. If None, each line goes to the stream that the task wrote
            it to, and is labelled only in terminals and notebooks.
        plain_loops: the ids of loops whose lines are not labelled even in terminals and notebooks.
    """

    def __init__(self, to: TextIO | None, plain_loops: Container[str] = ()) -> None:
        self._to = to
        self._plain_loops = plain_loops
        self._lock = threading.Lock()
        self._labelled = DuplicateLineFilter()
        self._unchanged = DuplicateLineFilter(exact=True)
        self._broken: list[TextIO] = []
        self._emitter: RecordEmitter | None = None

    def show(self, job_id: str, lines: Sequence[WrittenLine]) -> None:
        """Show a batch of lines from one attempt, in order."""
        # Hide anything that modules print while a worker imports them. With multiprocessing, a
        # forked worker would not import them again.
        if job_id in self._plain_loops:
            lines = [line for line in lines if line.phase != "load"]
        for are_records, group in groupby(lines, lambda line: line.record is not None):
            if are_records:
                self._emit(job_id, [*group])
            else:
                self._print(job_id, [*group])

    def _emit(self, job_id: str, lines: Sequence[WrittenLine]) -> None:
        # Imported lazily, because few jobs use logging.
        from map_reduce.client.reporting.worker_logs import RecordEmitter

        with self._lock:
            emitter = self._emitter = self._emitter or RecordEmitter(to_streams=self._to is None)
        for line in lines:
            emitter.emit(job_id, line)
        if self._to is not None:
            self._print(job_id, [line for line in lines if line.is_printed])

    def _print(self, job_id: str, lines: Sequence[WrittenLine]) -> None:
        with self._lock:
            for is_output, group in groupby(lines, lambda line: line.is_output):
                stream = self._to or (sys.stdout if is_output else sys.stderr)
                if stream is None or stream in self._broken:
                    continue
                with suppress_output_errors():
                    try:
                        self._write(stream, job_id, [*group])
                    except (OSError, ValueError) as error:
                        # The stream is closed, or is a pipe without a reader.
                        self._broken.append(stream)
                        log.info("stopped streaming task output: %s", error)
                        raise

    def _write(self, stream: TextIO, job_id: str, lines: Sequence[WrittenLine]) -> None:
        is_interactive = is_terminal(stream) or get_notebook_display() is not None
        if self._to is None and (job_id in self._plain_loops or not is_interactive):
            new = self._unchanged.of(job_id, lines)
            write_bytes(stream, b"".join(line.raw or f"{line.text}\n".encode() for line in new))
            return
        # A line that ends with "cursor up" is a frame of the task's own progress bar, which the
        # next frame would overwrite.
        new = [one for one in self._labelled.of(job_id, lines) if not one.text.endswith(_CURSOR_UP)]
        text = "".join(f"[{task_label(line)}] {line.text}\n" for line in new)
        with hide_progress_bars(stream):
            print_escaped(text, stream, end="")
