"""Defines the interface between a node and its pool of workers.

Like the modules of ``messages``, this has no ``from __future__ import annotations``: see
``messages/base.py``.
"""

import math
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Protocol

import msgspec

from map_reduce.messages import names
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.tally import Failures
from map_reduce.messages.work import (
    AttemptId,
    BatchProgressed,
    CheckWork,
    CountWork,
    LaneWork,
    MapWork,
    Outcome,
    Rest,
    Running,
    SampleWork,
    StartAttempt,
    WholeWork,
    WrittenLine,
)

if TYPE_CHECKING:
    from map_reduce.workers.call_channel import CallLink

OutputData = Path | bytes | None
"""An attempt's output: a file, which then belongs to the receiver; the bytes of a small map output;
or None, if the outcome contains everything."""


class WorkerPool(Protocol):
    """The processes that run user code on one node. Safe to use from many threads."""

    slots: int

    def submit(self, task: "Assignment") -> None:
        """Run an attempt when a slot is free.

        A worker that dies or exceeds its time is replaced, and the outcome is a Failed. After
        :meth:`stop` of the attempt, ``ended`` is not called.
        """

    def stop(self, job_id: str, *further: str | int) -> None:
        """End the attempts, running or queued, whose id begins with these values (:func:`matches`),
        without reporting them."""

    def withdraw(self, attempt: AttemptId) -> bool:
        """Stop an attempt if it surely has not begun. Returns whether it was stopped."""

    def forget_outputs(self, prefixes: Sequence[str]) -> None:
        """Delete the map outputs and side inputs whose names begin like this, if the pool keeps
        any."""

    def running(self) -> tuple[Running, ...]:
        """The tasks' attempts that are in slots now."""

    def busy(self) -> int:
        """How many attempts run or wait."""

    def close(self) -> None:
        """Kill all worker processes and return when they and the pool's threads have ended."""


class NodePool(WorkerPool, Protocol):
    """A pool that can prepare for work."""

    def expect(self, tasks: int | None = None) -> None:
        """Prepare for ``tasks`` tasks that will arrive soon. None means one per slot."""


LAST_LINES = 20
"""How many lines of an attempt's output are added to the message of its failure."""


class JobKey(NamedTuple):
    """What a worker process belongs to: a job with its functions."""

    job_id: str
    functions: bytes  # their digest, if the node computes digests
    imports: bytes = b""  # see messages.Functions
    workers_max: int = 0  # on this node; 0: no limit
    gpus: int = 0  # for each worker

    @property
    def is_limited(self) -> bool:
        """Whether its workers are counted, and have their own share of processors or GPUs."""
        return bool(self.workers_max or self.gpus)

    @property
    def whole(self) -> "JobKey":
        """The job with any functions. An executor has several, but one share and one limit."""
        return JobKey(self.job_id, b"", b"", self.workers_max, self.gpus)


class Assignment(msgspec.Struct, eq=False):
    """An attempt from submission to report. The pool's lock guards the fields that change.

    A thread of the pool calls the functions, which must not block it: ``ended`` once, with the
    outcome and the output of a map or a large reduce; before that ``gave_back`` if the attempt
    leaves records to others, ``wrote`` with what user code prints, and ``made_entry`` with the name
    and the file of each entry for the cache. ``calls`` is set if its stage has limits for calls.
    ``supervised`` is entered for as long as entries can come, also if the attempt is stopped.
    ``progressed`` gets the results that a batch of calls sends before it ends.
    ``look_up`` gets each of its requests for stored answers, and replies through ``calls``.
    """

    order: StartAttempt
    local: LocalInput
    ended: Callable[[Outcome, OutputData], None]
    gave_back: Callable[[Rest], None] = lambda rest: None
    wrote: Callable[[Sequence[WrittenLine]], None] = lambda lines: None
    made_entry: Callable[[str, Path], None] = lambda name, path: path.unlink()
    calls: "CallLink | None" = None
    look_up: Callable[[bytes], None] = lambda request: None
    supervised: Callable[[], AbstractContextManager[None]] = nullcontext
    progressed: Callable[[BatchProgressed], None] = lambda event: None
    has_idle_slots: Callable[[], bool] = lambda: False  # by its master's word since the order
    number: int = -1  # unique in the pool, which sets it
    stopped: bool = False
    is_preempted: bool = False  # another job needs its slot
    records: int = 0
    bytes_in: int = 0
    failures: Failures = Failures()
    current: str = ""
    last_lines: deque[str] = msgspec.field(default_factory=lambda: deque(maxlen=LAST_LINES))
    rest: Rest | None = None  # the records that it has given back
    entries: set[str] = msgspec.field(default_factory=set)  # those of a traced attempt so far
    next_order: StartAttempt | None = None  # set if a new process is to search one of its batches
    is_check: bool = False  # it belongs to a job's submission, and is no task of the job
    job: JobKey = JobKey("", b"")

    def __post_init__(self) -> None:
        job_id = self.order.attempt.job_id
        if isinstance(self.order.work, CheckWork | SampleWork | CountWork):
            self.is_check, job_id = True, names.checked_job(job_id)
        functions = self.order.functions
        limits = self.order.rules.workers_per_node, self.order.rules.gpus_per_worker
        self.job = JobKey(job_id, functions.digest, functions.imports, *limits)

    @property
    def is_last(self) -> bool:
        """Whether its process must run nothing afterwards. A sample is mapped by the job's
        functions, which may have kept data about it."""
        return isinstance(self.order.work, SampleWork)

    @property
    def is_divisible(self) -> bool:
        """Whether its master takes back the records that it has not begun."""
        work = self.order.work
        if isinstance(work, LaneWork):
            return True
        return isinstance(work, MapWork | WholeWork) and math.isfinite(work.patience_s)

    def folder(self, scratch: Path) -> Path:
        """The folder of a process whose first attempt this is. Deleted after the process."""
        search = "" if self.order.search is None else f"-{self.order.search.first}"
        return scratch / f"attempt-{self.number}{search}"

    def delivery(self, scratch: Path) -> Path:
        """The file for its output once that is complete."""
        return scratch / f"output-{self.number}"


def downloads_folder(scratch: Path, job_id: str) -> Path:
    """The folder that a job's workers create to share downloads. Deleted after the job."""
    return scratch / f"downloads-{job_id.encode().hex()}"


def output_path(folder: Path, number: int) -> Path:
    """The file for an attempt's output, in the folder of its process."""
    return folder / f"output-{number}"


def entry_path(folder: Path, number: int, name: str) -> Path:
    """The file with an entry that an attempt has made for the cache."""
    return folder / f"entry-{number}-{name}"


def trace_file_path(folder: Path, number: int) -> Path:
    """The file where a traced attempt notes each record (``trace_file.py``)."""
    return folder / f"note-{number}"


def matches(attempt: AttemptId, job_id: str, *further: str | int) -> bool:
    """Whether the fields of the attempt's id begin with these values."""
    wanted = job_id, *further
    return msgspec.structs.astuple(attempt)[: len(wanted)] == wanted
