"""Buffers the lines that tasks print, until a client fetches them.

For each job, the node retains the first and the most recent lines, half a mebibyte of each, and
counts the lines that were dropped in between. If the total gets too large, the jobs with the oldest
output are evicted.
"""

from __future__ import annotations

import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from itertools import islice

import msgspec

from map_reduce.messages import GetOutput, TaskOutput, WrittenLine

HALF_BYTES_MAX = 512 << 10
"""Size limit for each of a job's two output buffers: its first lines and its latest lines."""


JOBS_BYTES_MAX = 32 << 20
"""Maximum size of the buffered output of all jobs together."""


RESPONSE_BYTES_MAX = 256 << 10


LINE_CHARACTERS_MAX = 4000


LINE_BYTES = 200
"""Approximate memory overhead of a line, excluding its text."""


class _JobOutput:
    """The buffered output lines of one job, numbered from 0."""

    def __init__(self) -> None:
        self.first: list[WrittenLine] = []
        self.latest: deque[WrittenLine] = deque()
        self.count = 0
        self.has_printed = False
        self.first_bytes = self.latest_bytes = 0

    @property
    def size_bytes(self) -> int:
        return self.first_bytes + self.latest_bytes

    def add(self, line: WrittenLine) -> None:
        size_bytes = _size_of(line)
        self.count += 1
        # Ignore lines printed during loading. The user saw them when the script ran the same
        # imports.
        self.has_printed |= line.phase != "load"
        if not self.latest and self.first_bytes + size_bytes <= HALF_BYTES_MAX:
            self.first.append(line)
            self.first_bytes += size_bytes
            return
        self.latest.append(line)
        self.latest_bytes += size_bytes
        while self.latest_bytes > HALF_BYTES_MAX:
            self.latest_bytes -= _size_of(self.latest.popleft())

    def get_lines(self, upto: int) -> TaskOutput:
        """Return as many lines as fit into one response, starting at line ``upto``.

        A response never spans the gap between the first and the most recent lines.
        """
        first_number = 0
        lines = self.first
        dropped = 0
        if upto >= len(self.first):
            first_number = self.count - len(self.latest)
            lines = [*self.latest]
            dropped = max(0, first_number - upto)
        start = max(0, upto - first_number)
        size_bytes = 0
        end = start
        while end < len(lines) and size_bytes < RESPONSE_BYTES_MAX:
            size_bytes += _size_of(lines[end])
            end += 1
        upto = first_number + end
        return TaskOutput(tuple(lines[start:end]), upto, dropped, upto < self.count)


class PrintedLines:
    """The buffered output lines of all jobs on a node. Thread-safe.

    Attributes:
        listener: called with a job's new lines, in the thread that adds them.
    """

    def __init__(self) -> None:
        self.listener: Callable[[str, Sequence[WrittenLine]], None] | None = None
        self._lock = threading.Lock()
        self._jobs: OrderedDict[str, _JobOutput] = OrderedDict()
        self._size_bytes = 0

    def add(self, job_id: str, lines: Sequence[WrittenLine]) -> None:
        """Append lines from one attempt, in order."""
        if not lines:
            return
        with self._lock:
            job = self._jobs.setdefault(job_id, _JobOutput())
            self._jobs.move_to_end(job_id)
            self._size_bytes -= job.size_bytes
            for line in lines:
                if line.is_printed:
                    job.add(_truncate(line))
            self._size_bytes += job.size_bytes
            while self._size_bytes > JOBS_BYTES_MAX:
                self._size_bytes -= self._jobs.popitem(last=False)[1].size_bytes
        if self.listener is not None:
            self.listener(job_id, lines)

    def has_unseen_lines(self, job_id: str) -> bool:
        """Return whether a job has printed lines that are not shown to the user automatically."""
        job = self._jobs.get(job_id)
        return self.listener is None and job is not None and job.has_printed

    def latest(self, jobs_max: int, lines_max: int) -> list[tuple[str, Sequence[WrittenLine], int]]:
        """Return (job id, last lines, total line count) for the jobs that printed most recently."""
        with self._lock:
            jobs: list[tuple[str, Sequence[WrittenLine], int]] = []
            for job_id in islice(reversed(self._jobs), jobs_max):
                job = self._jobs[job_id]
                jobs.append((job_id, [*job.first, *job.latest][-lines_max:], job.count))
            return jobs

    def get_lines(self, message: GetOutput) -> TaskOutput:
        """Return the lines that a ``GetOutput`` message requests."""
        with self._lock:
            job = self._jobs.get(message.job_id)
            return TaskOutput(()) if job is None else job.get_lines(message.upto)


def _size_of(line: WrittenLine) -> int:
    return LINE_BYTES + len(line.text)


def _truncate(line: WrittenLine) -> WrittenLine:
    if line.raw or line.record is not None:
        line = msgspec.structs.replace(line, raw=b"", record=None)
    more = len(line.text) - LINE_CHARACTERS_MAX
    if more <= 0:
        return line
    text = f"{line.text[:LINE_CHARACTERS_MAX]}… ({more:,} more characters)"
    return msgspec.structs.replace(line, text=text)
