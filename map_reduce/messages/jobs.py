"""Messages that submit a job and follow it to its end."""

from typing import Annotated

import msgspec

from map_reduce.messages.base import (
    ClientRequest,
    Count,
    NodeRequest,
    Response,
    Seconds,
)
from map_reduce.messages.cache import CachePlan
from map_reduce.messages.calls import CallProgress
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.splits import BlockRef, Split
from map_reduce.messages.stages import StagePlan, StageProgress
from map_reduce.messages.tally import Failures, Tally
from map_reduce.messages.work import Failure, Functions, OutputPart, TaskRules, WrittenLine

SPEC_BYTES_MAX = 80 << 20
"""Limit for an encoded specification. Nodes hold a job's splits in memory, which takes about ten
times the bytes. Without a limit, a client could fill a node's memory."""

OVER = -1

CUT_OFF = -2

ENDED = ("done", "failed", "cancelled")
"""The phases of jobs that have ended."""

MAP_SHARE = 0.75
"""The share of a job's work that counts as done when all map tasks are done."""

SOURCES_SHARE = 0.5
"""The share of a pipeline's work that counts as done when its sources are read. The size of later
stages is not known in advance, so each has an equal part of the rest."""

CALLS_SHARE = 0.95
"""The share of a pipeline's work that is in its stages with limits for calls, if it has any."""


class Spread(msgspec.Struct, frozen=True, array_like=True):
    """The distribution of ``count`` values: their sum, median and maximum."""

    count: int = 0
    total: float = 0.0
    median: float = 0.0
    largest: float = 0.0


class Figures(msgspec.Struct, frozen=True, array_like=True):
    """Metrics of the attempts whose outputs count, from the ledger, so over all masters.

    ``attempts`` are all that are known to have begun, and ``repeated`` those at tasks that had been
    begun before (``scheduling/jobs/attempt_counts.py``).
    """

    cpu_s: float = 0.0  # processor time of the worker processes
    watched_s: float = 0.0  # how long workers were sampled while attempts ran,
    in_user_code_s: float = 0.0  # and how much of that was in the user's functions
    input_bytes: int = 0  # read by map tasks
    shuffled_bytes: int = 0  # of map outputs, even if they were not sent over the network
    spilled_bytes: int = 0  # written to disk by tasks whose data did not fit into their memory
    stored_bytes: int = 0  # of input, functions and results, in blocks of the ring: one copy
    nodes: int = 0  # at the end
    slots: int = 0
    attempts: int = 0
    repeated: int = 0
    partitions: int = 0
    split_bytes: Spread = Spread()
    map_s: Spread = Spread()  # wall time of the attempts
    partition_bytes: Spread = Spread()
    reduce_bytes: Spread = Spread()  # read by each reduce task
    reduce_s: Spread = Spread()
    reading_s: float = 0.0  # of watched_s, in reading the input
    grouping_s: float = 0.0  # of watched_s, in all other work of the library
    cache: str = ""  # what the job reuses from the cache, for people; "" if it has no cache
    records_reused: int = 0
    entries_unusable: int = 0
    calls_needed: int = 0  # by the stages with managed calls, if the job has a cache,
    calls_reused: int = 0  # and how many of their results were in it
    calls_started: int = 0  # of functions with a concurrency, a rate or retries
    calls_retried: int = 0
    intermediate_bytes: int = 0  # of stored_bytes, data between stages, which has fewer copies
    calls_charged: int = 0  # against a calls_max, with all that lost attempts were allowed
    writing_s: float = 0.0  # of grouping_s, in encoding and writing results
    uploaded_bytes: int = 0  # of input and functions, that the script has sent: one copy
    copied_bytes: int = 0  # the further copies of these, and of the outputs of all stages
    shuffle_moved_bytes: int = 0  # shuffled_bytes after compression
    items_reused: int = 0  # as calls_reused, but each item of a batch counts


class JobSpec(msgspec.Struct, frozen=True, array_like=True):
    """The complete description of a job. It is stored as a block at the place of the job's id."""

    job_id: str
    birth: bytes  # the certificate whose hash is the id (``dht/records/paxos.py``)
    name: str
    functions: Functions
    combines: bool
    splits: tuple[Split, ...]
    partitions: int
    readers: tuple[Address, ...]  # known to see the files of splits; others check first; () = all
    input_bytes: Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]  # 0 if unknown
    python: str
    submitted_at_s: float  # the client's wall clock, for people
    rules: TaskRules = TaskRules()
    bounds: bytes = b""  # pickled keys that cut the ranges of a job that sorts; for workers alone
    plan: StagePlan | None = None  # of a pipeline; ``splits`` are then those of all its sources
    cache: CachePlan | None = None
    owner: str = ""  # the name in the client's certificate, or its user; for people, not for access
    title: str = ""  # the name with the input and the script (``client/reporting/titles.py``)
    warnings: tuple[tuple[str, str], ...] = ()  # from the submission, as in ``Tally``
    dataset: tuple[Split, ...] | None = None  # of the dataset that the job owns; for clients
    input_ends: tuple[Count, ...] = ()  # of a job with a seed: the index after each input's splits
    uploaded_bytes: int = 0  # as in ``Figures``
    work_key: str = (
        ""  # equal for cached jobs that do the same work (``client/jobs/duplicate_jobs.py``)
    )


class SubmitJob(ClientRequest, frozen=True):
    """Become this job's master, unless it has one. -> Done, No

    The job's specification ``spec`` is in the ring, and its watchers would start the job in any
    case: this only saves time. It can be repeated.
    """

    job_id: str
    spec: BlockRef


class StreamPosition(msgspec.Struct, frozen=True, array_like=True):
    """How many of the ready ``parts`` a client has, as listed by the master of this ``epoch``."""

    epoch: Count = 0
    parts: Count = 0


class GetJob(ClientRequest, frozen=True):
    """Ask any node for a job's status. -> JobStatus, NoJob, Busy (ask again)

    ``tally``: return the counters and the records skipped so far. For an ended job they are always
    returned.

    ``hold_s``: the job's master can hold the answer back for this long, until there is news: the
    job has ended or, if the client does not know yet that it has ``begun``, has a master.

    ``position``: also return the parts that are ready after it. These are news, and so is a master
    of another epoch, whose list begins anew.
    """

    job_id: str
    first_part: int = 0  # of the result: an answer has as many parts as fit into a message
    tally: bool = False
    hold_s: Seconds = 0.0
    begun: bool = False
    position: StreamPosition | None = None


class CancelJob(ClientRequest, frozen=True):
    """End this job. Any node that knows the job accepts this, and forwards it. -> Done, NoJob

    The receiving node sets ``by`` to the name in the caller's certificate, if there is one.
    """

    job_id: str
    by: str = ""


class ReleaseJob(ClientRequest, frozen=True):
    """No client needs the job any more: end it, forget it, delete everything stored for it. -> Done

    Any node accepts this, even for a job that was only partly submitted.
    """

    job_id: str


class MarkFetched(ClientRequest, frozen=True):
    """A client has fetched or saved all results, so they can expire sooner. -> Done, NoJob

    Nodes of version 0.7 reject this request. They keep no results for longer than fetched ones.
    """

    job_id: str


class NoJob(Response, frozen=True):
    """This node does not know the job; other nodes may."""

    job_id: str


class JobOver(Response, frozen=True):
    """According to its record, the job has ended."""

    job_id: str


class WatchJobs(NodeRequest, frozen=True):
    """Ask of which of these jobs the node is the master. -> JobsWatched"""

    job_ids: tuple[str, ...]


class JobsWatched(Response, frozen=True):
    """For each job asked for, the epoch in which the node is its master; 0 if it is not; ``OVER``
    if the job has ended; and ``CUT_OFF`` if the node is the master, but could not write to the
    job's record for as long as its lease."""

    epochs: tuple[int, ...]


class TimeLeft(msgspec.Struct, frozen=True, array_like=True):
    """The seconds that work still needs: at least, probably and at most."""

    low_s: float
    likely_s: float
    high_s: float


class ItemProgress(msgspec.Struct, frozen=True, array_like=True):
    """The items of the stage that runs, and the failures of all stages so far. ``done`` includes
    those that have failed, and ``total`` is 0 if it is unknown."""

    done: int = 0
    total: int = 0
    failures: Failures = Failures()


class Progress(msgspec.Struct, frozen=True, array_like=True):
    """The progress of a job. ``*_total`` is 0 while unknown; no number ever decreases."""

    phase: str = "waiting"  # waiting, map, reduce, done, failed, cancelled
    map_tasks_done: int = 0
    map_tasks_total: int = 0
    reduce_tasks_done: int = 0
    reduce_tasks_total: int = 0
    records: int = 0  # input records mapped
    input_bytes_done: int = 0
    input_bytes_total: int = 0
    attempts_failed: int = 0
    elapsed_s: float = 0.0
    stages: tuple[StageProgress, ...] = ()  # of a pipeline
    calls: CallProgress | None = None  # while a stage with limits for calls runs; these can fall
    left: TimeLeft | None = None  # of a pipeline: in its current stage; None if it is unknown
    items: ItemProgress | None = None  # while it runs; these can fall

    @property
    def fraction(self) -> float:
        """The share of the work that is done, by bytes if they are known, otherwise by tasks."""
        if self.phase == "done":
            return 1.0
        if self.stages:
            return self._pipeline_fraction
        reduced = self.reduce_tasks_done / max(1, self.reduce_tasks_total)
        return self.mapped_fraction * MAP_SHARE + reduced * (1 - MAP_SHARE)

    @property
    def mapped_fraction(self) -> float:
        """The share of the input that is mapped."""
        if self.input_bytes_total:  # tasks can be added, but not bytes
            return min(1.0, self.input_bytes_done / self.input_bytes_total)
        return min(1.0, self.map_tasks_done / max(1, self.map_tasks_total))

    @property
    def _pipeline_fraction(self) -> float:
        of_calls = [stage.fraction for stage in self.stages if stage.has_calls]
        if not of_calls:
            return self._stages_fraction
        return (
            CALLS_SHARE * sum(of_calls) / len(of_calls) + (1 - CALLS_SHARE) * self._stages_fraction
        )

    @property
    def _stages_fraction(self) -> float:
        fractions = [stage.fraction for stage in self.stages if stage.phase != "skipped"]
        by_stages = sum(fractions) / max(1, len(fractions))
        if len(self.stages) == 1 or not self.input_bytes_total:
            return by_stages
        return self.mapped_fraction * SOURCES_SHARE + by_stages * (1 - SOURCES_SHARE)


class JobStatus(Response, frozen=True):
    """A job's status, from its master or from another node that watches it."""

    job_id: str
    name: str
    progress: Progress
    parts: tuple[OutputPart, ...]  # once it has ended: as many from first_part on as fit
    parts_total: int
    failure: Failure | None  # once the phase is failed
    master: Member | None  # the node to ask; None if there is none
    tally: Tally = Tally()  # of committed tasks
    epoch: int = 0
    waiting_for: tuple[Address, ...] = ()
    """Silent members of the job's record, if too few others are left for the job to continue."""
    figures: Figures = Figures()
    """Sent with the tally, by the job's master and once the job has ended."""
    owner: str = ""
    title: str = ""
    spec: BlockRef | None = None
    """The block with the job's specification."""
    ready: tuple[OutputPart, ...] = ()
    """From the master of a job that streams: as many parts after ``GetJob.position`` as fit."""
    is_loop: bool = False
    """Whether it is a loop, whose results go only to its script."""
    awaits_gpus: bool = False
    """Whether it is waiting because it has lost its last GPU node."""


class GetOutput(ClientRequest, frozen=True):
    """Ask what a job's tasks have written on this node, from line ``upto`` on. -> TaskOutput"""

    job_id: str
    upto: Count = 0


class TaskOutput(Response, frozen=True):
    """``cut`` earlier lines are no longer stored. ``upto``: where to continue; ``more``: whether
    there are more lines already."""

    lines: tuple[WrittenLine, ...]
    upto: int = 0
    cut: int = 0
    more: bool = False
