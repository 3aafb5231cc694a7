"""Shows the lines that tasks print, log and warn, as they arrive.

Lines have labels for people, and are unchanged in pipes and files. A task can run more than
once, and then writes the same lines again. So a line is left out if an earlier attempt has
written the same one at the same position. In a labelled line, numbers can differ, such as times
and process ids. Lines from a cluster are fetched on request (``client/history/logs.py``), except
those of a ``Pool``. Log records go to the script's handlers (``worker_logs.py``).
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

from map_reduce.client.reporting.progress_bar import above_bars, get_notebook_display, print_notice
from map_reduce.messages import WrittenLine

if TYPE_CHECKING:
    from map_reduce.client.reporting.worker_logs import RecordEmitter
    from map_reduce.session.cluster import Session

log = logging.getLogger("map_reduce.client.task_output")


EXACT_LINES_MAX = 1 << 22
"""The limit of compared lines for unlabelled output, and for all tasks together."""

TASKS_MAX = 10_000

COMPARED_LINES_MAX = 10_000
"""Lines of a task that are compared with those of its later attempts."""

_CURSOR_UP = "\x1b[A"

_DIGITS = re.compile(r"\d+")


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


class DuplicateLineFilter:
    """Leaves out lines that another attempt at the same task has already written.

    Args:
        exact: whether lines that differ only in numbers count as different.
    """

    def __init__(self, exact: bool = False) -> None:
        self._exact = exact
        self._positions_max = EXACT_LINES_MAX if exact else COMPARED_LINES_MAX
        self._hashes: OrderedDict[tuple[Any, ...], array[int]] = OrderedDict()
        self._positions = 0

    def of(self, job_id: str, lines: Sequence[WrittenLine]) -> list[WrittenLine]:
        """Return the lines that are not repetitions."""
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
        hashes.extend([0] * (line.place - len(hashes)))  # for lines that were cut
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


def tell_of_kept_lines(session: Session, job_id: str) -> None:
    """Say once where printed lines are. A quiet server does so too, as they can be results."""
    if "kept lines" not in session.notices:
        from map_reduce.client.reporting.formatting import (
            short_id,  # late: only clusters keep lines
        )

        session.notices.add("kept lines")
        print_notice(
            "your functions have printed lines, which stay on the nodes. To see "
            f"them: map-reduce logs {short_id(job_id)}{session.flags}"
        )


class LiveOutput:
    """Shows the lines of tasks in this process.

    Args:
        to: the stream for labelled lines. None: the stream that the task wrote to, with labels only
            on a terminal and in a notebook.
        plain_loops: the ids of the loops whose lines get no labels there either.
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
        """Show some lines of one attempt, in order."""
        if job_id in self._plain_loops:  # forks of the script would not import its modules again
            lines = [line for line in lines if line.phase != "load"]
        for are_records, group in groupby(lines, lambda line: line.record is not None):
            if are_records:
                self._emit(job_id, [*group])
            else:
                self._print(job_id, [*group])

    def _emit(self, job_id: str, lines: Sequence[WrittenLine]) -> None:
        from map_reduce.client.reporting.worker_logs import RecordEmitter  # late: few jobs log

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
                try:
                    self._write(stream, job_id, [*group])
                except (OSError, ValueError) as error:  # closed, or without a reader
                    self._broken.append(stream)
                    log.info("the output of tasks is no longer shown: %s", error)

    def _write(self, stream: TextIO, job_id: str, lines: Sequence[WrittenLine]) -> None:
        is_terminal = hasattr(stream, "isatty") and stream.isatty()
        is_for_people = is_terminal or get_notebook_display() is not None
        if self._to is None and (job_id in self._plain_loops or not is_for_people):
            new = self._unchanged.of(job_id, lines)
            write_bytes(stream, b"".join(line.raw or f"{line.text}\n".encode() for line in new))
            return
        # Such a line is one state of a task's own bar, which the next state would overwrite.
        new = [one for one in self._labelled.of(job_id, lines) if not one.text.endswith(_CURSOR_UP)]
        with above_bars(stream):
            stream.write("".join(f"[{task_label(line)}] {line.text}\n" for line in new))
            stream.flush()
