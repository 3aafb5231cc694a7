"""Defines the interface between a node and its worker pool.

Like the modules in ``messages``, this module does not use ``from __future__ import annotations``.
``messages/base.py`` explains why.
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
    from map_reduce.workers.call_channel import CallLink, ReplyLink

OutputData = Path | bytes | None
"""An attempt's output: a file path, the bytes of a small map output, or None.

The receiver takes ownership of a file. None means that the outcome already contains all data.
"""


class WorkerPool(Protocol):
    """The processes that run user code on one node. Implementations are thread-safe."""

    slots: int

    def submit(self, task: "Assignment") -> None:
        """Run an attempt as soon as a slot is free.

        If the worker dies or times out, it is replaced and the outcome is ``Failed``. The ``ended``
        callback is not called for an attempt that was cancelled with :meth:`stop`.
        """

    def stop(self, job_id: str, *further: str | int) -> None:
        """Cancel the running and queued attempts whose ids start with the given fields.

        Their outcomes are not reported. :func:`matches` defines the comparison.
        """

    def withdraw(self, attempt: AttemptId) -> bool:
        """Cancel an attempt if it has definitely not started. Return True if cancelled."""

    def forget_outputs(self, prefixes: Sequence[str]) -> None:
        """Delete any map outputs and side inputs that the pool stores under these name prefixes."""

    def running(self) -> tuple[Running, ...]:
        """Return the task attempts that currently occupy a slot."""

    def busy(self) -> int:
        """Return the number of running and queued attempts."""

    def close(self) -> None:
        """Kill all worker processes, and wait for them and the pool's threads to exit."""


class NodePool(WorkerPool, Protocol):
    """A worker pool that can start processes in advance."""

    def expect(self, tasks: int | None = None) -> None:
        """Prepare to receive ``tasks`` tasks soon. None means one task per slot."""

    def expect_pipelines(self) -> None:
        """Prepare to receive the tasks of pipelines."""


LAST_LINES = 20
"""Number of trailing output lines to include in a failed attempt's error message."""


class JobKey(NamedTuple):
    """Identifies the job and the functions to which a worker process is dedicated."""

    job_id: str
    functions: bytes  # digest of the functions, if the node computes digests
    imports: bytes = b""  # see messages.Functions
    workers_max: int = 0  # worker limit on this node; 0 means unlimited
    gpus: int = 0  # GPUs per worker
    gpu_group: str = ""  # see messages.TaskRules

    @property
    def is_limited(self) -> bool:
        """Whether the job limits its workers or needs GPUs.

        Each worker of such a job gets its own allocation of processors or GPUs.
        """
        return bool(self.workers_max or self.gpus)

    @property
    def whole(self) -> "JobKey":
        """The key of the job as a whole, ignoring its functions.

        An executor runs several functions, but has a single fair share and a single worker limit.
        """
        return JobKey(self.job_id, b"", b"", self.workers_max, self.gpus, self.gpu_group)

    def can_share_gpus_with(self, other: "JobKey") -> bool:
        """Return whether ``other`` is another loop of the same GPU group."""
        is_other = other.job_id != self.job_id
        return is_other and bool(self.gpu_group) and other.gpu_group == self.gpu_group


class Assignment(msgspec.Struct, eq=False, weakref=True):
    """The state and callbacks of an attempt, from its submission until its outcome is reported.

    The pool's lock guards the mutable fields. The callbacks run in a pool thread and must not
    block.

    Attributes:
        ended: called once, with the outcome and the output of a map or a large reduce.
        gave_back: called before ``ended`` if the attempt returns records for other tasks to
            process.
        wrote: called with the lines that user code prints.
        made_entry: called with the name and file of each new cache entry.
        calls: the channel to the attempt, if its stage has call limits.
        look_up: called with each request for cached call results. It replies through ``calls``.
        replies: the channel for these replies, if the attempt has no call limits.
        supervised: a context that is active for as long as the attempt can produce cache entries,
            even if the attempt is stopped.
        progressed: called with the results that a batch of calls sends before it finishes.
        has_idle_slots: returns whether the master has reported idle slots since it sent ``order``.
        number: a unique number, which the pool assigns.
        is_preempted: whether another job needs the attempt's slot.
        makes_room: whether a second try of the same job is waiting for the attempt to finish.
        rest: the records that the attempt has returned to its master.
        entries: the names of the cache entries produced so far. Only tracked for traced attempts.
        next_order: set if a new process has to search one of the attempt's batches for a bad
            record.
        memory_samples: the worker's memory usage in bytes at each report of further records. Only
            tracked for traced attempts.
        is_check: whether the attempt is part of a job's submission rather than one of its tasks.
    """

    order: StartAttempt
    local: LocalInput
    ended: Callable[[Outcome, OutputData], None]
    gave_back: Callable[[Rest], None] = lambda rest: None
    wrote: Callable[[Sequence[WrittenLine]], None] = lambda lines: None
    made_entry: Callable[[str, Path], None] = lambda name, path: path.unlink()
    calls: "CallLink | None" = None
    look_up: Callable[[bytes], None] = lambda request: None
    replies: "ReplyLink | None" = None
    supervised: Callable[[], AbstractContextManager[None]] = nullcontext
    progressed: Callable[[BatchProgressed], None] = lambda event: None
    has_idle_slots: Callable[[], bool] = lambda: False
    number: int = -1
    stopped: bool = False
    is_preempted: bool = False
    makes_room: bool = False
    records: int = 0
    bytes_in: int = 0
    failures: Failures = Failures()
    current: str = ""
    last_lines: deque[str] = msgspec.field(default_factory=lambda: deque(maxlen=LAST_LINES))
    rest: Rest | None = None
    entries: set[str] = msgspec.field(default_factory=set)
    next_order: StartAttempt | None = None
    memory_samples: list[int] = msgspec.field(default_factory=list)
    is_check: bool = False
    job: JobKey = JobKey("", b"")

    def __post_init__(self) -> None:
        job_id = self.order.attempt.job_id
        if isinstance(self.order.work, CheckWork | SampleWork | CountWork):
            self.is_check, job_id = True, names.get_checked_job_id(job_id)
        functions = self.order.functions
        self.job = JobKey(
            job_id,
            functions.digest,
            functions.imports,
            self.order.rules.workers_per_node,
            self.order.rules.gpus_per_worker,
            self.order.rules.gpu_group,
        )

    @property
    def is_last(self) -> bool:
        """Whether the worker must be replaced after this attempt.

        This applies to sampling: it runs the job's functions, which may retain state from the
        sample.
        """
        return isinstance(self.order.work, SampleWork)

    @property
    def is_divisible(self) -> bool:
        """Whether the attempt can return its unprocessed records to its master."""
        work = self.order.work
        if isinstance(work, LaneWork):
            return True
        return isinstance(work, MapWork | WholeWork) and math.isfinite(work.patience_s)

    def folder(self, scratch: Path) -> Path:
        """Return the path of a worker's private folder, which is named after its first attempt.

        The folder is deleted when the worker exits.
        """
        search = "" if self.order.search is None else f"-{self.order.search.first}"
        return scratch / f"attempt-{self.number}{search}"

    def delivery_path(self, scratch: Path) -> Path:
        """Return the path to which the attempt's completed output is moved."""
        return scratch / f"output-{self.number}"


def downloads_folder(scratch: Path, job_id: str) -> Path:
    """Return the folder in which a job's workers share downloads. It is deleted after the job."""
    return scratch / f"downloads-{job_id.encode().hex()}"


def output_path(folder: Path, number: int) -> Path:
    """Return the path of an attempt's output file in its worker's folder."""
    return folder / f"output-{number}"


def entry_path(folder: Path, number: int, name: str) -> Path:
    """Return the path of a cache entry that an attempt has written."""
    return folder / f"entry-{number}-{name}"


def trace_file_path(folder: Path, number: int) -> Path:
    """Return the path at which a traced attempt logs its current record (``trace_file.py``)."""
    return folder / f"note-{number}"


def matches(attempt: AttemptId, job_id: str, *further: str | int) -> bool:
    """Return whether the leading fields of an attempt's id equal the given values."""
    wanted = job_id, *further
    return msgspec.structs.astuple(attempt)[: len(wanted)] == wanted
