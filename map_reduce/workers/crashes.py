"""Describes the failure of an attempt whose worker process has ended."""

from __future__ import annotations

import mmap
import os
import traceback
from pathlib import Path
from typing import NamedTuple

from map_reduce.errors import (
    JobError,
    MapReduceError,
    TaskTimeoutError,
    UserCodeError,
    WorkerDiedError,
)
from map_reduce.execution.error_text import memory_advice, on, said, sendable
from map_reduce.execution.failures import failed_with, let_go
from map_reduce.execution.faults import Fault, classify
from map_reduce.messages.work import AttemptId, BadRecord, Failed, Failure, StartAttempt, Suspect

# ------------------------------------------------------------------ attempts that did not end


class AttemptPosition(NamedTuple):
    """Where an attempt was when it ended."""

    noted: Noted | None  # the exact record, if the attempt was careful
    current: str = ""  # as it last reported
    records: int = 0

    def in_words(self) -> str:
        if self.noted is not None:
            return f"at {self.noted.where}"
        if self.current:
            return f"near {self.current}"
        return f"after about {self.records} records" if self.records else ""

    def suspect(self, error: str, cause: str, sure: bool) -> Suspect | None:
        """The record that the attempt was at, if known."""
        noted = self.noted
        if noted is None:
            return None
        bad = BadRecord(sendable(noted.where), sendable(noted.record), error)
        return Suspect(noted.phase, noted.position, bad, cause, sure)


def timed_out(order: StartAttempt, node: str, place: AttemptPosition, now_s: float) -> Failed:
    """The attempt exceeded its time limit and was killed.

    A record that took half of the time is surely the cause. Otherwise the last record may just have
    been the last.
    """
    what = f"still running after {order.timeout_s:g} s, so it was stopped"
    noted = place.noted
    slow_record = noted is not None and now_s - noted.begun_s >= order.timeout_s / 2
    suspect = place.suspect(what, TaskTimeoutError.__name__, sure=True) if slow_record else None
    return _failed(
        TaskTimeoutError,
        what,
        place.in_words(),
        on(node, order.attempt),
        "if this work needs more time, raise the limit for the job, as in Options(timeout_s=600), "
        "or for all jobs with MAX_TASK_TIMEOUT (environment variable MR_MAX_TASK_TIMEOUT, in "
        "seconds)",
        retry=True,
        suspect=suspect,
    )


def died(order: StartAttempt, node: str, how: str, killed: bool, place: AttemptPosition) -> Failed:
    """The attempt's process has ended; ``how`` describes what is known about it.

    ``killed``: whether by SIGKILL, for which the current record need not be the cause.
    """
    what = f"the worker process ended: {how}"
    where = (place.in_words(), on(node, order.attempt))
    if "SIGILL" in how:  # the node's processor lacks an instruction
        return _failed(WorkerDiedError, what, *where, retry=True, is_local=True)
    suspect = place.suspect(what, WorkerDiedError.__name__, sure=not killed)
    is_local = suspect is not None and order.skipping is not None  # before it is left out
    return _failed(WorkerDiedError, what, *where, retry=True, suspect=suspect, is_local=is_local)


def not_started(order: StartAttempt, node: str, tries: int, why: str) -> Failed:
    """No process can be started for the attempt."""
    what = f"no worker process could be started in {tries} tries: {why}"
    return _failed(JobError, what, on(node, order.attempt), retry=True, is_local=True)


def escaped(error: BaseException, attempt: AttemptId, node: str, memory_mb_max: int = 0) -> Failed:
    """Turn an exception that escaped from an attempt into its outcome."""
    where = on(node, attempt)
    if isinstance(error, MapReduceError):
        return failed_with(error, attempt, node)
    if not isinstance(error, Exception):
        what = (
            f"user code raised {type(error).__name__}({error}), which is meant to end a program, "
            "not a task"
        )
        return _failed(UserCodeError, what, where)
    if isinstance(error, MemoryError):
        let_go(error)
        what = "MemoryError: the task does not fit in memory"
        return _failed(UserCodeError, what, where, memory_advice(memory_mb_max), retry=True)
    if isinstance(error, RecursionError):
        what = f"RecursionError: {error}: a key, a value or a result is nested too deep"
        return _failed(UserCodeError, what, where)
    told = "".join(traceback.format_exception(type(error), error, error.__traceback__))
    if classify(error) is Fault.NODE:
        return _failed(JobError, said(error), where, retry=True, is_local=True)
    return _failed(JobError, "an error in map-reduce itself", where, told, retry=True)


def _failed(
    kind: type[Exception],
    what: str,
    *where: str,
    retry: bool = False,
    suspect: Suspect | None = None,
    is_local: bool = False,
) -> Failed:
    lines = [what, *(f"  {line}" for line in where if line)]
    failure = Failure(kind.__name__, sendable("\n".join(lines)))
    return Failed(failure, retry=retry, suspect=suspect, is_local=is_local)


# ----------------------------------------------------------------------
# Notes of the record that a careful attempt is at, so that its death can be explained.
#
# The note is a small file in shared memory pages. It outlives the process, however that ends, and
# needs no system call for each record. Its two halves are written in turn, and one byte says which
# of them is complete. So if the process dies while it writes, the previous text is still there.
#
#     byte 0: 0 nothing yet, 1 first half, 2 second half
#     halves: length (2 bytes, big-endian), UTF-8 text


_HALF_BYTES = 2048
_TEXT_BYTES_MAX = _HALF_BYTES - 2
_FILE_BYTES = 1 + 2 * _HALF_BYTES
_WHERE_CHARACTERS_MAX = 1000
_SEPARATOR = "\0"


class Noted(NamedTuple):
    """A record or key that a worker has started to process."""

    phase: str  # "map", or "reduce" for a key
    position: int
    begun_s: float  # by the machine's monotonic clock
    where: str  # for example "line 17 of /data/a.txt"
    record: str  # its shortened repr; "" if there is none (yet)

    def text(self) -> str:
        where = self.where[:_WHERE_CHARACTERS_MAX].replace(_SEPARATOR, " ")
        numbers = (str(self.position), repr(self.begun_s))
        return _SEPARATOR.join((self.phase, *numbers, where, self.record))

    @classmethod
    def parse(cls, text: str) -> Noted | None:
        """Parse the result of :meth:`text`. Returns None for any other text."""
        parts = text.split(_SEPARATOR, 4)
        try:
            phase, position, begun_s, where, record = parts
            return cls(phase, int(position), float(begun_s), where, record)
        except ValueError:
            return None


class Note:
    """The writing end, in the worker process."""

    def __init__(self, path: Path) -> None:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            os.ftruncate(descriptor, _FILE_BYTES)
            self._pages = mmap.mmap(descriptor, _FILE_BYTES)
        finally:
            os.close(descriptor)
        self._half = 1

    def write(self, text: str) -> None:
        """Write ``text``, cut if it is too long."""
        data = text.encode("utf-8", "replace")[:_TEXT_BYTES_MAX]
        start = 1 + self._half * _HALF_BYTES
        self._pages[start : start + 2] = len(data).to_bytes(2, "big")
        self._pages[start + 2 : start + 2 + len(data)] = data
        self._pages[0] = self._half + 1
        self._half = 1 - self._half

    def close(self) -> None:
        self._pages.close()


def read_note(path: Path) -> str:
    """The last complete text in the file; "" if there is no text or no file."""
    try:
        # User code may have replaced the file, for example by a link or a pipe.
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return ""  # the attempt died before it created the file, or was not careful
    try:
        pages = os.read(descriptor, _FILE_BYTES + 1)
    except OSError:
        return ""
    finally:
        os.close(descriptor)
    if len(pages) != _FILE_BYTES or pages[0] not in (1, 2):
        return ""
    start = 1 + (pages[0] - 1) * _HALF_BYTES
    length = int.from_bytes(pages[start : start + 2], "big")
    return pages[start + 2 : start + 2 + length].decode("utf-8", "replace")
