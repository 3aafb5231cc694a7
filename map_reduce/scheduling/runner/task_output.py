"""Keeps the lines that tasks print, until a client fetches them.

For each job the node keeps the first and the latest lines, half a mebibyte of each, and the number
of lines cut between them. If memory runs short, the jobs with the oldest output are dropped.
"""

from __future__ import annotations

import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from itertools import islice

import msgspec

from map_reduce.messages import GetOutput, TaskOutput, WrittenLine

HALF_BYTES_MAX = 512 << 10
"""Limit for a job's first lines, and again for its latest ones."""


JOBS_BYTES_MAX = 32 << 20
"""Limit for all jobs together."""


ANSWER_BYTES_MAX = 256 << 10


LINE_CHARACTERS_MAX = 4000


LINE_BYTES = 200
"""The approximate size of a line besides its text."""


class _JobOutput:
    """The kept lines of one job. Lines are numbered from 0."""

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
        self.has_printed |= line.phase != "load"  # the script's own imports have printed those
        if not self.latest and self.first_bytes + size_bytes <= HALF_BYTES_MAX:
            self.first.append(line)
            self.first_bytes += size_bytes
            return
        self.latest.append(line)
        self.latest_bytes += size_bytes
        while self.latest_bytes > HALF_BYTES_MAX:
            self.latest_bytes -= _size_of(self.latest.popleft())

    def get_lines(self, upto: int) -> TaskOutput:
        """As many lines from number ``upto`` on as fit into an answer. No answer spans the gap."""
        begin = 0
        kept = self.first
        cut = 0
        if upto >= len(self.first):
            begin = self.count - len(self.latest)
            kept = [*self.latest]
            cut = max(0, begin - upto)
        at = max(0, upto - begin)
        size_bytes = 0
        end = at
        while end < len(kept) and size_bytes < ANSWER_BYTES_MAX:
            size_bytes += _size_of(kept[end])
            end += 1
        upto = begin + end
        return TaskOutput(tuple(kept[at:end]), upto, cut, upto < self.count)


class PrintedLines:
    """The lines of all jobs. Safe to use from many threads.

    Attributes:
        listener: called with a job's new lines, in the thread that adds them.
    """

    def __init__(self) -> None:
        self.listener: Callable[[str, Sequence[WrittenLine]], None] | None = None
        self._lock = threading.Lock()
        self._jobs: OrderedDict[str, _JobOutput] = OrderedDict()
        self._size_bytes = 0

    def add(self, job_id: str, lines: Sequence[WrittenLine]) -> None:
        """Add lines of one attempt, in order."""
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

    def has_unseen(self, job_id: str) -> bool:
        """Whether a job's functions have printed lines that nobody sees without asking."""
        job = self._jobs.get(job_id)
        return self.listener is None and job is not None and job.has_printed

    def latest(self, jobs_max: int, lines_max: int) -> list[tuple[str, Sequence[WrittenLine], int]]:
        """For the jobs with the latest output: the job's last lines, and how many it has printed in
        all."""
        with self._lock:
            jobs: list[tuple[str, Sequence[WrittenLine], int]] = []
            for job_id in islice(reversed(self._jobs), jobs_max):
                job = self._jobs[job_id]
                jobs.append((job_id, [*job.first, *job.latest][-lines_max:], job.count))
            return jobs

    def get_lines(self, message: GetOutput) -> TaskOutput:
        """The lines that the message asks for."""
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
