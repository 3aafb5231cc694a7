"""Shows the lines that the tasks of a job have printed."""

from __future__ import annotations

import re
import sys
import threading
import time
from array import array
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple, TextIO

from map_reduce.client.cluster.jobs import printable
from map_reduce.client.cluster.poller import JobSource
from map_reduce.client.cluster.status import open_cluster
from map_reduce.client.history.records import find_any_job, is_free, record_of_script
from map_reduce.client.progress import EXACT_PLACES_MAX, display_of_kernel, write_bytes
from map_reduce.errors import (
    ClusterError,
    JobLostError,
    NoNodeError,
    ProtocolError,
)
from map_reduce.messages import (
    ENDED,
    GetOutput,
    TaskOutput,
    WrittenLine,
)
from map_reduce.messages.identifiers import Address
from map_reduce.session.cluster import Access
from map_reduce.util.lazy import Log

log = Log(__name__)

# ------------------------------------------------------------------ the lines of tasks


FOLLOW_S = 0.5
"""Pause between two requests for a running job's new lines."""


class LogLine(NamedTuple):
    """A line that a task of a job has printed, logged or warned with."""

    task: str
    """``map 3``, ``reduce 0``; ``task 0`` if the job has a single task; ``import`` if the line was
    written while the functions were loaded."""
    attempt: int
    """The attempt's number at this task, from 1."""
    node: str
    time_s: float
    """Since 1970, by the clock of that node."""
    text: str

    def __str__(self) -> str:
        return f"[{self.task}] {self.text}"


class JobLog:
    """Reads the lines of a job's tasks from the nodes that ran them.

    Attributes:
        silent: nodes that did not answer last time; their lines are missing.
    """

    def __init__(self, access: Access, job_id: str) -> None:
        self.silent: list[str] = []
        self._access = access
        self._job_id = job_id
        self._upto: dict[Address, int] = {}
        self._asked_s: dict[Address, float] = {}
        self._unrepeated = Unrepeated()

    def new(self, asked_max: int | None = None) -> list[LogLine]:
        """Return the lines since the last call, by time.

        Args:
            asked_max: ask at most so many nodes, those with the oldest answers first.

        Raises:
            ClusterError: no node answers.
        """
        found: list[tuple[float, Address, WrittenLine]] = []
        problems: list[str] = []
        self.silent = []
        if asked_max is None:
            members = self._access.members()  # also those that joined a moment ago
        else:
            members = self._access.members_lately()
            by_age = sorted(members, key=lambda one: self._asked_s.get(one.address, 0.0))
            members = tuple(by_age[:asked_max])
        for member in members:
            self._asked_s[member.address] = time.monotonic()
            try:
                for line in self._lines_of(member.address):
                    found.append((line.at_s, member.address, line))
            except ProtocolError:
                continue  # a node of a version that keeps no lines
            except ClusterError as error:
                self.silent.append(str(member.address))
                problems.append(str(error))
        if len(problems) == len(members):
            raise ClusterError(f"no node could show what the job printed: {'; '.join(problems)}")
        found.sort(key=lambda one: one[0])
        return [
            LogLine(task_of(line), line.number + 1, str(address), at_s, line.text)
            for at_s, address, line in found
            if self._unrepeated.of(self._job_id, [line])
        ]

    def follow(self) -> Iterator[list[LogLine]]:
        """Yield new lines until the job has ended. Raises as :meth:`new`."""
        source = JobSource(self._access, self._job_id, None)
        pause = threading.Event()  # never set: a sleep that Ctrl-C ends at once
        ended = False
        while not ended:
            asked_s = time.monotonic()
            try:
                ended = source.status(hold_s=FOLLOW_S).progress.phase in ENDED
            except JobLostError:  # the job was released
                ended = True
            yield self.new()
            if not ended:
                pause.wait(FOLLOW_S - (time.monotonic() - asked_s))

    def _lines_of(self, address: Address) -> Iterator[WrittenLine]:
        more = True
        while more:
            upto = self._upto.get(address, 0)
            told = self._access.peers.request(address, GetOutput(self._job_id, upto), TaskOutput)
            if told.cut and told.lines:
                yield _cut(told.lines[0], told.cut)
            yield from told.lines
            self._upto[address], more = told.upto, told.more


def _cut(before: WrittenLine, count: int) -> WrittenLine:
    text = f"… {count:,} lines of this node were left out here …"
    return WrittenLine("cut", 0, 0, 0, PLACES_MAX, before.at_s, text, False)


def print_logs(
    address: str | None, certs: str | Path | None, beginning: str, *, follow: bool
) -> None:
    """Print the lines of a job's tasks, for ``map-reduce logs``.

    For a job that ran inside a script, print the last lines of the task that failed.

    Raises NoNodeError, ClusterError, JobLostError, and ConfigError if several ids begin so.
    """
    try:
        _print_of_cluster(address, certs, beginning, follow=follow)
    except (NoNodeError, JobLostError):
        if not is_free(address) or not _print_of_script(beginning):
            raise


def _print_of_cluster(
    address: str | None, certs: str | Path | None, beginning: str, *, follow: bool
) -> None:
    with open_cluster(address, certs) as access:
        written = JobLog(access, find_any_job(access, beginning))
        for lines in written.follow() if follow else [written.new()]:
            for line in lines:
                print(printable(str(line).expandtabs()))
            sys.stdout.flush()
        if written.silent:
            nodes = ", ".join(written.silent)
            print(f"map-reduce: the output of {nodes} is missing: no answer", file=sys.stderr)


def _print_of_script(beginning: str) -> bool:
    """Print the kept lines of a script's job; return whether there is such a job."""
    try:
        record = record_of_script(beginning)
    except JobLostError:
        return False
    for line in record.output.splitlines():
        print(printable(line.expandtabs()))
    sys.stdout.flush()
    print(
        "map-reduce: this job ran inside a script, so its tasks printed on the script's terminal. "
        "Only the last lines of a failed task are kept",
        file=sys.stderr,
    )
    return True


# ------------------------------------------------------------------ the lines of tasks


TASKS_MAX = 10_000

PLACES_MAX = 10_000
"""Lines of a task that are compared with those of its later attempts."""

_DIGITS = re.compile(r"\d+")


class Unrepeated:
    """Leaves out lines that another attempt at the same task has already written.

    Args:
        exact: whether lines that differ only in numbers count as different.
    """

    def __init__(self, exact: bool = False) -> None:
        self._exact = exact
        self._places_max = EXACT_PLACES_MAX if exact else PLACES_MAX
        self._written: OrderedDict[tuple[Any, ...], array[int]] = OrderedDict()
        self._places = 0

    def of(self, job_id: str, lines: Sequence[WrittenLine]) -> list[WrittenLine]:
        return [line for line in lines if self._is_new(job_id, line)]

    def _is_new(self, job_id: str, line: WrittenLine) -> bool:
        if line.place >= self._places_max:
            return True
        written = self._written.setdefault((job_id, line.phase, line.task, line.first), array("q"))
        text = hash((line.raw or line.text) if self._exact else _DIGITS.sub("0", line.text))
        if line.place < len(written):
            return written[line.place] != text
        self._places += line.place + 1 - len(written)
        written.extend([0] * (line.place - len(written)))  # for lines that were cut
        written.append(text)
        while len(self._written) > TASKS_MAX or self._places > EXACT_PLACES_MAX:
            self._places -= len(self._written.popitem(last=False)[1])
        return True


def task_of(line: WrittenLine) -> str:
    """Return a label for the task that has written the line."""
    if line.phase in ("load", "cut"):
        return {"load": "import"}.get(line.phase, line.phase)
    phase = "task" if line.phase == "whole" else line.phase
    part = f" from {line.first}" if line.first else ""
    return f"{phase} {line.task}{part}"


class LivePrints:
    """Shows the lines of an embedded node's tasks.

    Args:
        to: the stream for labelled lines. None: the stream that the task wrote to, with labels only
            on a terminal and in a notebook.
    """

    def __init__(self, to: TextIO | None) -> None:
        self._to = to
        self._lock = threading.Lock()
        self._labelled = Unrepeated()
        self._unchanged = Unrepeated(exact=True)
        self._broken: list[TextIO] = []

    def show(self, job_id: str, lines: Sequence[WrittenLine]) -> None:
        """Show some lines of one attempt, in order."""
        with self._lock:
            for is_output, some in groupby(lines, lambda line: line.is_output):
                stream = self._to or (sys.stdout if is_output else sys.stderr)
                if stream is None or stream in self._broken:
                    continue
                try:
                    self._write(stream, job_id, [*some])
                except (OSError, ValueError) as error:  # closed, or without a reader
                    self._broken.append(stream)
                    log.info("the output of tasks is no longer shown: %s", error)

    def _write(self, stream: TextIO, job_id: str, lines: Sequence[WrittenLine]) -> None:
        is_terminal = hasattr(stream, "isatty") and stream.isatty()
        if self._to is None and not is_terminal and display_of_kernel() is None:
            new = self._unchanged.of(job_id, lines)
            write_bytes(stream, b"".join(line.raw or f"{line.text}\n".encode() for line in new))
            return
        new = self._labelled.of(job_id, lines)
        # A progress bar is removed for the output, and redrawn below it.
        bars = getattr(sys.modules.get("tqdm"), "tqdm", None)
        with nullcontext() if bars is None else bars.external_write_mode(file=stream):
            stream.write("".join(f"[{task_of(line)}] {line.text}\n" for line in new))
            stream.flush()
