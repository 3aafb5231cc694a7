"""Stores the history of finished jobs in two files.

    jobs.jsonl           one line of JSON per job, newest last
    jobs-before.jsonl    the previous file: jobs.jsonl is rotated when it is full or too old

**Several processes**, such as one user's scripts, can write to the same folder concurrently. Each
line is added with a single write in append mode, so lines never interleave. It has a newline both
before and after it, so a line that is truncated by a crash corrupts no other line. To rotate a
file, a process locks it, and first checks that it has not been renamed already.

**A job's first line wins,** unless it is *provisional*, which means that it belongs to a loop whose
script had disconnected. Any later outcome replaces a provisional line.

**Only an index is kept in memory:** the position of each job's line, at about 300 bytes per job.
Lines from other processes are read when a client queries the history.

Files are not fsynced. If one node loses entries in a power failure, the others still have them.
"""

from __future__ import annotations

import logging
import os
import random
import threading
import time
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TypeVar

import msgspec

from map_reduce.dht.transport.threads import try_start_thread
from map_reduce.messages import (
    PAST_JOBS_MAX,
    Failure,
    GetNewPastJobIds,
    GetPastJobs,
    ListPastJobs,
    PastJob,
    PastJobIds,
    PastJobs,
    PastJobSummaries,
    PastJobSummary,
    names,
)
from map_reduce.messages.base import NOT_DECODABLE, json_decoder
from map_reduce.scheduling.history.entries import (
    PAST_BYTES_MAX,
    SkimmedPastJob,
    decode_entry,
    encode_entry,
    without_secrets,
)
from map_reduce.scheduling.jobs.job_failures import SCRIPT_ABSENT
from map_reduce.system.files import DELETABLE, lock_file, open_descriptor, read_at, replace_file

log = logging.getLogger(__name__)

CURRENT_FILE = "jobs.jsonl"
PREVIOUS_FILE = "jobs-before.jsonl"


FILE_BYTES_MAX = 32 << 20
"""Size at which the history file is rotated, even if it contains few jobs."""


LINE_BYTES_MIN = 200
"""Lower bound on the size of a history line.

It avoids counting the lines of a file that is too small to contain ``jobs_max`` jobs.
"""


COUNTS = 100
"""Determines how often the lines of a growing history file are counted.

They are recounted whenever the file grows by ``1 / COUNTS`` of the minimum size of a full file.

Most scripts write a single line, and should not have to read the whole file to do so.
"""


HEAD_BYTES = len('\n["') + 64
"""Length of the prefix that identifies a file across renames. It contains the first job id."""


CHUNK_BYTES = 1 << 20


GATHER_S = 0.05
"""How long the background writer waits to batch history lines into one write."""


WRITE_S_MAX = 1.0
"""Maximum time to wait for an unresponsive disk when closing the history."""


DAY_S = 86400.0

LISTED_STAGES_MAX = 2000
"""Soft limit on the total number of stages in a page of jobs, so that it fits in a message."""

UNREAD_MAX = 1000
"""Number of appended lines after which the index is refreshed from the files."""

T = TypeVar("T", bound=msgspec.Struct)


class _LineLocation(msgspec.Struct, gc=False):
    """The location of a job's line in the history files."""

    head: bytes
    offset: int
    length_bytes: int
    ended_at_s: float
    # Sequence number, in the order in which this process indexed the lines.
    number: int
    is_provisional: bool


class _LineKey(msgspec.Struct, array_like=True, gc=False):
    """The leading fields of a history line, which are enough to index it."""

    job_id: str
    name: str
    submitted_at_s: float
    ended_at_s: float
    epoch: msgspec.Raw = msgspec.Raw()
    progress: msgspec.Raw = msgspec.Raw()
    skipped: msgspec.Raw = msgspec.Raw()
    failure: Failure | None = None

    @property
    def is_provisional(self) -> bool:
        return self.failure == SCRIPT_ABSENT

    def replaces(self, known: _LineLocation) -> bool:
        is_later = not self.is_provisional or self.ended_at_s > known.ended_at_s
        return known.is_provisional and is_later


class _FileStats(msgspec.Struct):
    """The age and line count of the current history file, which determine when to rotate it."""

    first_s: float  # when the file's first job finished
    upto: int = 0
    line_ends: int = 0


class History:
    """The history of finished jobs in one folder. Thread-safe.

    I/O errors are logged once, and never raised.

    Args:
        folder: created on the first write if it does not exist.
        jobs_max: how many of the most recent jobs to keep. 0 disables the history.
        days_max: how many days to keep jobs. The files can hold up to twice both limits.
        later: whether to write in a background thread, so that a job never waits for the disk.
        wall_s: returns the Unix time, or 0 if it is unknown. No job expires in that case.
    """

    def __init__(
        self,
        folder: Path,
        *,
        jobs_max: int,
        days_max: float,
        later: bool = False,
        wall_s: Callable[[], float] = time.time,
    ) -> None:
        self.jobs_max = jobs_max
        self._new = folder / CURRENT_FILE
        self._before = folder / PREVIOUS_FILE
        self._days_max = days_max
        self._later = later
        self._wall_s = wall_s
        self._incarnation = random.Random().getrandbits(40)
        self._lock = threading.Lock()  # guards the files and the following attributes
        self._locations: dict[str, _LineLocation] = {}
        self._order: list[tuple[float, str]] = []  # sorted (end time, job id) pairs
        self._read: dict[bytes, int] = {}  # how far each file has been read
        # Jobs whose final line was written after the index was last refreshed.
        self._unread: set[str] = set()
        self._number = 0
        self._counted: dict[bytes, _FileStats] = {}
        self._failed = self._closed = False
        # This lock guards the writer thread's startup. It is not held by that thread while it
        # writes.
        self._starting = threading.Lock()
        self._waiting: deque[PastJob] = deque()
        self._wake = threading.Event()
        self._closing = threading.Event()
        self._writer: threading.Thread | None = None

    def record(self, job: PastJob) -> bytes:
        """Add a job to the history. Return the line to send to other nodes, or b"" if none."""
        if not self.jobs_max:
            return b""
        job = without_secrets(job)
        if not self._later:
            line = encode_entry(job)
            self.add([line])
            return line
        self._waiting.append(job)
        with self._starting:
            if self._writer is None and not self._closing.is_set():
                name = "map-reduce-history"
                writer = threading.Thread(target=self._run_flush_loop, name=name, daemon=True)
                if not try_start_thread(writer):
                    self._flush_queued_lines()
                    return b""
                self._writer = writer
        self._wake.set()
        return b""

    def add(self, lines: Sequence[bytes]) -> None:
        """Add history lines from other nodes, skipping jobs that are already known."""
        if not self.jobs_max:
            return
        with self._lock:
            if len(self._unread) >= UNREAD_MAX:
                with self._files():
                    pass
            new = []
            for line in lines:
                key = _key(line)
                if key is not None and self._should_index_line(key):
                    new.append(line)
                    if not key.is_provisional:
                        self._unread.add(key.job_id)
            if new:
                self._append(new)

    def has_final_outcome(self, job_id: str) -> bool:
        """Return whether a job's final outcome is stored. Always True if history is disabled."""
        if not self.jobs_max:
            return True
        with self._lock:
            if job_id in self._unread or self._has_final_entry(job_id):
                return True
            with self._files():
                return self._has_final_entry(job_id)

    def _has_final_entry(self, job_id: str) -> bool:
        return job_id in self._locations and not self._locations[job_id].is_provisional

    def has(self, job: PastJob) -> bool:
        """Return whether the history has an entry for this job with the same epoch and end time."""
        stored = map(decode_entry, self.get_lines(GetPastJobs((job.job_id,))).lines)
        return any(
            (other.epoch, other.ended_at_s) == (job.epoch, job.ended_at_s) for other in stored
        )

    def close(self) -> None:
        """Flush the queued lines, with a timeout in case the disk is unresponsive.

        Lines that are added later are dropped, because the folder may be temporary and about to be
        deleted.
        """
        self._closing.set()
        self._wake.set()
        with self._starting:
            if self._writer is not None:
                self._writer.join(WRITE_S_MAX)
        self._closed = True
        if self._lock.acquire(timeout=WRITE_S_MAX):
            self._lock.release()

    def list_jobs(self, message: ListPastJobs) -> PastJobSummaries:
        """Return a page of finished jobs, newest first."""
        self._flush_queued_lines()
        with self._lock, self._files() as files:
            at = bisect_left(self._order, (message.before_s, message.before_id))
            oldest_s = self._retention_cutoff_s
            entries: list[PastJobSummary] = []
            stages = 0
            for at_s, job_id in reversed(self._order[:at]):
                if at_s < oldest_s:
                    break
                if not job_id.startswith(message.id_prefix):
                    continue
                if len(entries) == PAST_JOBS_MAX or stages >= LISTED_STAGES_MAX:
                    return PastJobSummaries(tuple(entries), more=True, known=len(self._order))
                line = self._read_line(job_id, files)
                if line is not None and (entry := _decode(line, SkimmedPastJob)) is not None:
                    entries.append(entry.line())
                    stages += len(entry.progress.stages)
            return PastJobSummaries(tuple(entries), more=False, known=len(self._order))

    def get_lines(self, message: GetPastJobs) -> PastJobs:
        """Return the complete history lines of the requested jobs."""
        self._flush_queued_lines()
        with self._lock, self._files() as files:
            lines = (self._read_line(job_id, files) for job_id in message.job_ids)
            return PastJobs(tuple(line for line in lines if line is not None))

    def news(self, message: GetNewPastJobIds) -> PastJobIds:
        """Return the ids of the jobs that were added since another node's last poll."""
        with self._lock, self._files():
            after = message.upto if message.incarnation == self._incarnation else 0
            later = []
            for job_id in reversed(self._locations):
                if self._locations[job_id].number <= after:
                    break
                later.append(job_id)
            job_ids = later[: -PAST_JOBS_MAX - 1 : -1]
            upto = self._locations[job_ids[-1]].number if job_ids else after
            return PastJobIds(self._incarnation, upto, tuple(job_ids))

    @property
    def _retention_cutoff_s(self) -> float:
        return self._wall_s() - self._days_max * DAY_S

    def _should_index_line(self, key: _LineKey) -> bool:
        if key.job_id in self._unread:
            return False
        if (known := self._locations.get(key.job_id)) is not None:
            return key.replaces(known)
        if key.ended_at_s < self._retention_cutoff_s:
            return False
        return len(self._order) < self.jobs_max or key.ended_at_s > self._order[0][0]

    @contextmanager
    def _files(self) -> Iterator[dict[bytes, int]]:
        """Open both history files, refresh the index, and yield their descriptors."""
        with ExitStack() as opened:
            files: dict[bytes, int] = {}
            try:
                # In this order, a file that is rotated concurrently is seen twice rather than
                # missed.
                for path in (self._new, self._before):
                    try:
                        file = opened.enter_context(open(path, "rb", buffering=0, opener=DELETABLE))
                    except (FileNotFoundError, NotADirectoryError):
                        continue
                    head = read_at(file.fileno(), HEAD_BYTES, 0)
                    if len(head) == HEAD_BYTES:
                        files.setdefault(head, file.fileno())
                self._unread.clear()
                self._prune_deleted_files(files)
                for head, descriptor in reversed(files.items()):
                    self._index_new_lines(head, descriptor)
            except OSError as error:
                self._log_failure(error)
            yield files

    def _prune_deleted_files(self, files: dict[bytes, int]) -> None:
        gone = self._read.keys() - files.keys()
        if gone:
            self._read = {head: upto for head, upto in self._read.items() if head in files}
            self._locations = {
                job_id: place for job_id, place in self._locations.items() if place.head in files
            }
            self._order = [key for key in self._order if key[1] in self._locations]

    def _index_new_lines(self, head: bytes, descriptor: int) -> None:
        """Index the lines that were added since the file was last read."""
        offset = self._read.get(head, 0)
        while data := read_at(descriptor, CHUNK_BYTES, offset):
            complete_bytes = data.rfind(b"\n") + 1
            if not complete_bytes:
                if len(data) < CHUNK_BYTES:
                    # Another process is about to write the rest of this line.
                    break
                # No valid line is this long, so skip the corrupt data.
                complete_bytes = len(data)
            for line in data[: complete_bytes - 1].split(b"\n"):
                if line and (key := _key(line)) is not None:
                    self._put(key, head, offset, len(line))
                offset += len(line) + 1
        self._read[head] = offset

    def _put(self, key: _LineKey, head: bytes, offset: int, length_bytes: int) -> None:
        if (known := self._locations.get(key.job_id)) is not None:
            if not key.replaces(known):
                return
            # Reinsert the job at the end, so that polling nodes see it as new.
            del self._locations[key.job_id]
            self._order.remove((known.ended_at_s, key.job_id))
        self._number += 1
        place = _LineLocation(
            head, offset, length_bytes, key.ended_at_s, self._number, key.is_provisional
        )
        self._locations[key.job_id] = place
        insort(self._order, (key.ended_at_s, key.job_id))
        if len(self._order) > self.jobs_max:
            del self._locations[self._order.pop(0)[1]]

    def _read_line(self, job_id: str, files: dict[bytes, int]) -> bytes | None:
        place = self._locations.get(job_id)
        if place is None or place.head not in files:
            return None
        try:
            line = read_at(files[place.head], place.length_bytes, place.offset)
        except OSError as error:
            self._log_failure(error)
            return None
        return line if _key(line) is not None else None

    def _run_flush_loop(self) -> None:
        while not self._closing.is_set():
            self._wake.wait()
            self._closing.wait(GATHER_S)
            self._wake.clear()
            self._flush_queued_lines()
        self._flush_queued_lines()

    def _flush_queued_lines(self) -> None:
        lines = []
        while self._waiting:
            try:
                job = self._waiting.popleft()
            except IndexError:
                # Another thread emptied the queue first.
                break
            lines.append(encode_entry(job))
        if lines:
            with self._lock:
                self._append(lines)

    def _append(self, lines: Sequence[bytes]) -> None:
        """Write lines to the file. Call with the lock held."""
        if self._closed:
            return
        data = b"".join(b"\n%b\n" % line for line in lines)
        try:
            self._new.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            descriptor = open_descriptor(self._new, os.O_RDWR | os.O_APPEND | os.O_CREAT)
            try:
                os.write(descriptor, data)
                if self._is_full(descriptor, len(data)):
                    self._rotate(descriptor)
            finally:
                os.close(descriptor)
        except OSError as error:
            self._log_failure(error)

    def _is_full(self, descriptor: int, added_bytes: int) -> bool:
        size_bytes = os.fstat(descriptor).st_size
        head = read_at(descriptor, HEAD_BYTES, 0)
        counted = self._counted.get(head)
        if counted is None:
            first = read_at(descriptor, PAST_BYTES_MAX + 2, 0).split(b"\n", 2)
            key = _key(first[1]) if len(first) > 1 else None
            now_s = self._wall_s() or time.time()
            counted = _FileStats(now_s if key is None else key.ended_at_s)
            self._counted = {head: counted}
        if counted.first_s < self._retention_cutoff_s or size_bytes > FILE_BYTES_MAX:
            return True
        full_bytes_min = LINE_BYTES_MIN * self.jobs_max
        # After an append, the file offset is the end of the data that this process wrote.
        end = os.lseek(descriptor, 0, os.SEEK_CUR)
        step_bytes = full_bytes_min // COUNTS or 1
        if end < full_bytes_min or end // step_bytes == (end - added_bytes) // step_bytes:
            return False
        while data := read_at(descriptor, CHUNK_BYTES, counted.upto):
            counted.upto += len(data)
            counted.line_ends += data.count(b"\n")
        return counted.line_ends >= 2 * self.jobs_max

    def _rotate(self, descriptor: int) -> None:
        """Rotate the current file, unless another process is rotating it or already has."""
        try:
            lock_file(descriptor)
        except BlockingIOError:
            return
        if os.path.samestat(os.stat(self._new), os.fstat(descriptor)):
            replace_file(self._new, self._before)

    def _log_failure(self, error: OSError) -> None:
        if not self._failed:
            self._failed = True
            log_error = log.info if self._later else log.warning
            log_error("past jobs cannot be stored in %s: %s", self._new.parent, error)


def _decode(line: bytes, kind: type[T]) -> T | None:
    """Decode a line, or return None if it is corrupt or incomplete."""
    try:
        return json_decoder(kind).decode(line)
    except NOT_DECODABLE:
        return None


def _key(line: bytes) -> _LineKey | None:
    key = _decode(line, _LineKey)
    return key if key is not None and names.is_job_id(key.job_id) else None
