"""Messages for submitting, monitoring and releasing jobs."""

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
"""Maximum size of an encoded job specification.

Nodes hold a job's splits in memory, where they take about ten times their encoded size. Without a
limit, a client could exhaust a node's memory.
"""

OVER = -1
"""Reported instead of an epoch if the job has finished."""

CUT_OFF = -2
"""Reported instead of an epoch if the master cannot write to the job's record."""

ENDED = ("done", "failed", "cancelled")
"""The phases in which a job is finished."""

MAP_WEIGHT = 0.75
"""Fraction of a job's progress that the map phase accounts for."""

SOURCES_WEIGHT = 0.5
"""Fraction of a pipeline's progress that reading its sources accounts for.

The size of later stages is not known in advance, so the rest is divided equally among the stages.
"""

CALLS_WEIGHT = 0.95
"""Fraction of a pipeline's progress that its stages with call limits account for, if any."""


class Spread(msgspec.Struct, frozen=True, array_like=True):
    """Summary statistics of ``count`` values: their sum, median and maximum."""

    count: int = 0
    total: float = 0.0
    median: float = 0.0
    largest: float = 0.0


class Figures(msgspec.Struct, frozen=True, array_like=True):
    """A job's metrics, from the attempts whose outputs count.

    They are computed from the ledger, and so cover all of the job's masters.

    Attributes:
        cpu_s: the CPU time of the worker processes.
        watched_s: the time for which workers were sampled while they ran attempts.
        in_user_code_s: the part of ``watched_s`` spent in the user's functions.
        input_bytes: the bytes that map tasks have read.
        shuffled_bytes: the size of the map outputs, even if they were not sent over the network.
        spilled_bytes: the bytes written to disk by tasks whose data did not fit in memory.
        stored_bytes: the size of one copy of the blocks with input, functions and results.
        nodes: the number of nodes when the job finished.
        attempts: the number of attempts that are known to have started.
        repeated: how many of these were at a task that had been started before
            (``scheduling/jobs/attempt_counts.py``).
        map_s, reduce_s: the wall time of the attempts.
        reduce_bytes: the bytes that each reduce task has read.
        reading_s: the part of ``watched_s`` spent reading the input.
        grouping_s: the part of ``watched_s`` spent in all other library code.
        cache: tells the user what the job reuses from the cache; "" if it has no cache.
        calls_needed: the number of calls that the stages with call limits need, if the job has a
            cache.
        calls_reused: how many of the needed calls had a cached result.
        calls_started: the number of calls of functions with a concurrency, a rate or retries.
        intermediate_bytes: the part of ``stored_bytes`` that is data between stages, which has
            fewer copies.
        calls_charged: the calls counted against ``calls_max``, including the full quotas of lost
            attempts.
        writing_s: the part of ``grouping_s`` spent encoding and writing results.
        uploaded_bytes: the size of one copy of the input and functions that the script has sent.
        copied_bytes: the size of the additional copies of the uploads and of all stages' outputs.
        shuffle_moved_bytes: ``shuffled_bytes`` after compression.
        items_reused: like ``calls_reused``, but counting each item of a batch.
        results_reused: the number of call results that were reused by item
            (``Cache(per_item=True)``).
    """

    cpu_s: float = 0.0
    watched_s: float = 0.0
    in_user_code_s: float = 0.0
    input_bytes: int = 0
    shuffled_bytes: int = 0
    spilled_bytes: int = 0
    stored_bytes: int = 0
    nodes: int = 0
    slots: int = 0
    attempts: int = 0
    repeated: int = 0
    partitions: int = 0
    split_bytes: Spread = Spread()
    map_s: Spread = Spread()
    partition_bytes: Spread = Spread()
    reduce_bytes: Spread = Spread()
    reduce_s: Spread = Spread()
    reading_s: float = 0.0
    grouping_s: float = 0.0
    cache: str = ""
    records_reused: int = 0
    entries_unusable: int = 0
    calls_needed: int = 0
    calls_reused: int = 0
    calls_started: int = 0
    calls_retried: int = 0
    intermediate_bytes: int = 0
    calls_charged: int = 0
    writing_s: float = 0.0
    uploaded_bytes: int = 0
    copied_bytes: int = 0
    shuffle_moved_bytes: int = 0
    items_reused: int = 0
    results_reused: int = 0


class JobSpec(msgspec.Struct, frozen=True, array_like=True):
    """The complete description of a job, stored as a block at the ring position of the job's id.

    Attributes:
        birth: the birth certificate whose hash is the job's id (``dht/records/paxos.py``).
        readers: the nodes that are known to see the splits' files. Other nodes check first. An
            empty tuple means all nodes.
        input_bytes: the size of the input, or 0 if it is unknown.
        submitted_at_s: the client's wall-clock time, for display.
        bounds: for a job that sorts, the pickled keys that separate the ranges. Only workers
            unpickle them.
        plan: a pipeline's stages. ``splits`` then contains the splits of all its sources.
        owner: the name in the client's certificate, or else its user name. It is only displayed,
            and not used for access control.
        title: the job's name together with its input and script (``client/reporting/titles.py``).
        warnings: the warnings from the submission, in the same form as in ``Tally``.
        dataset: the splits of the dataset that the job owns, for use by clients.
        input_ends: for a job with a seed, the index after the last split of each input.
        uploaded_bytes: as in ``Figures``.
        work_key: equal for cached jobs that do the same work (``client/jobs/duplicate_jobs.py``).
        protocol: the submitting client's protocol number, or 0 if it has recorded none. Only nodes
            with the same number run the job.
    """

    job_id: str
    birth: bytes
    name: str
    functions: Functions
    combines: bool
    splits: tuple[Split, ...]
    partitions: int
    readers: tuple[Address, ...]
    input_bytes: Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
    python: str
    submitted_at_s: float
    rules: TaskRules = TaskRules()
    bounds: bytes = b""
    plan: StagePlan | None = None
    cache: CachePlan | None = None
    owner: str = ""
    title: str = ""
    warnings: tuple[tuple[str, str], ...] = ()
    dataset: tuple[Split, ...] | None = None
    input_ends: tuple[Count, ...] = ()
    uploaded_bytes: int = 0
    work_key: str = ""
    protocol: int = 0


class SubmitJob(ClientRequest, frozen=True):
    """Ask a node to become a job's master, unless the job has one. Response: Done or Rejected.

    The specification ``spec`` is already in the ring, and its watchers would start the job anyway,
    so this request only saves time. It is idempotent.
    """

    job_id: str
    spec: BlockRef


class StreamPosition(msgspec.Struct, frozen=True, array_like=True):
    """A client's position in a result stream: it has ``parts`` parts from this ``epoch``."""

    epoch: Count = 0
    parts: Count = 0


class GetJob(ClientRequest, frozen=True):
    """Request a job's status from any node. Response: JobStatus, NoJob or Busy (retry).

    Attributes:
        first_part: the index of the first result part to return. A response has as many parts as
            fit into a message.
        tally: whether to return the counters and skipped records so far. They are always returned
            for a finished job.
        hold_s: how long the job's master may hold the request while it waits for an update. An
            update is that the job has finished or, if ``begun`` is false, that it has a master.
        begun: whether the client already knows that the job has started.
        position: if set, also return the parts that are ready after this position. New parts count
            as an update, and so does a master of another epoch, whose list of parts starts over.
        idle_warning: the warning about idle slots that the script has just printed, for the
            dashboard.
    """

    job_id: str
    first_part: int = 0
    tally: bool = False
    hold_s: Seconds = 0.0
    begun: bool = False
    position: StreamPosition | None = None
    idle_warning: Annotated[str, msgspec.Meta(max_length=2000)] = ""


class CancelJob(ClientRequest, frozen=True):
    """Cancel a job. Any node that knows the job accepts and forwards this request.

    The receiving node sets ``by`` to the name in the caller's certificate, if there is one.
    Response: Done or NoJob.
    """

    job_id: str
    by: str = ""


class ReleaseJob(ClientRequest, frozen=True):
    """Stop a job that no client needs any more, and delete all its data. Response: Done.

    Any node accepts this request, even for a job that was only partly submitted.
    """

    job_id: str


class MarkFetched(ClientRequest, frozen=True):
    """Report that a client has fetched or saved all results, so that they can expire sooner.

    Response: Done or NoJob.
    """

    job_id: str


class NoJob(Response, frozen=True):
    """Response: this node does not know the job, although other nodes may."""

    job_id: str


class JobFinished(Response, frozen=True, tag="JobOver"):
    """Response: the job has finished, according to its record."""

    job_id: str


class WatchJobs(NodeRequest, frozen=True):
    """Ask a node which of these jobs it is the master of. Response: JobsWatched."""

    job_ids: tuple[str, ...]


class JobsWatched(Response, frozen=True):
    """The epoch in which the node is the master of each requested job.

    The value is 0 if the node is not the master, ``OVER`` if the job has finished, and ``CUT_OFF``
    if the node is the master but has been unable to write the job's record for a whole lease.
    """

    epochs: tuple[int, ...]


class TimeLeft(msgspec.Struct, frozen=True, array_like=True):
    """An estimate of the remaining time: lower bound, most likely value and upper bound."""

    low_s: float
    likely_s: float
    high_s: float


class ItemProgress(msgspec.Struct, frozen=True, array_like=True):
    """Item counts for the running stage, and the failures of all stages so far.

    ``done`` includes the failed items, and ``total`` is 0 if it is unknown.
    """

    done: int = 0
    total: int = 0
    failures: Failures = Failures()


class Progress(msgspec.Struct, frozen=True, array_like=True):
    """The progress of a job.

    The ``*_total`` fields are 0 while they are unknown. Counts never decrease, except for those in
    ``calls`` and ``items``.

    Attributes:
        phase: "waiting", "map", "reduce", "done", "failed" or "cancelled".
        records: the number of input records that have been mapped.
        stages: the progress of each stage, if the job is a pipeline.
        calls: set while a stage with call limits is running.
        left: the estimated remaining time, or None if it is unknown. For a pipeline, it only covers
            the current stage.
        items: set while the job is running.
    """

    phase: str = "waiting"
    map_tasks_done: int = 0
    map_tasks_total: int = 0
    reduce_tasks_done: int = 0
    reduce_tasks_total: int = 0
    records: int = 0
    input_bytes_done: int = 0
    input_bytes_total: int = 0
    attempts_failed: int = 0
    elapsed_s: float = 0.0
    stages: tuple[StageProgress, ...] = ()
    calls: CallProgress | None = None
    left: TimeLeft | None = None
    items: ItemProgress | None = None

    @property
    def fraction(self) -> float:
        """The completed fraction of the work, measured in bytes if known and otherwise in tasks."""
        if self.phase == "done":
            return 1.0
        if self.stages:
            return self._pipeline_fraction
        reduced = self.reduce_tasks_done / max(1, self.reduce_tasks_total)
        return self.mapped_fraction * MAP_WEIGHT + reduced * (1 - MAP_WEIGHT)

    @property
    def mapped_fraction(self) -> float:
        """The fraction of the input that has been mapped."""
        # Prefer bytes, because the number of tasks can grow while the job runs.
        if self.input_bytes_total:
            return min(1.0, self.input_bytes_done / self.input_bytes_total)
        return min(1.0, self.map_tasks_done / max(1, self.map_tasks_total))

    @property
    def _pipeline_fraction(self) -> float:
        call_fractions = [stage.fraction for stage in self.stages if stage.has_calls]
        if not call_fractions:
            return self._stages_fraction
        weighted_calls = CALLS_WEIGHT * sum(call_fractions) / len(call_fractions)
        return weighted_calls + (1 - CALLS_WEIGHT) * self._stages_fraction

    @property
    def _stages_fraction(self) -> float:
        fractions = [stage.fraction for stage in self.stages if stage.phase != "skipped"]
        by_stages = sum(fractions) / max(1, len(fractions))
        if len(self.stages) == 1 or not self.input_bytes_total:
            return by_stages
        return self.mapped_fraction * SOURCES_WEIGHT + by_stages * (1 - SOURCES_WEIGHT)


class JobStatus(Response, frozen=True):
    """A job's status, as reported by its master or by one of its watchers."""

    job_id: str
    name: str
    progress: Progress
    parts: tuple[OutputPart, ...]
    """For a finished job, as many result parts as fit, starting at ``GetJob.first_part``."""
    parts_total: int
    failure: Failure | None  # set if the phase is "failed"
    master: Member | None  # the job's current master, or None if it has none
    tally: Tally = Tally()  # covers the committed tasks
    epoch: int = 0
    waiting_for: tuple[Address, ...] = ()
    """The unresponsive replicas of the job's record. Set only if they block the job."""
    figures: Figures = Figures()
    """The job's metrics. They are sent with the tally: by the master, or for a finished job."""
    owner: str = ""
    title: str = ""
    spec: BlockRef | None = None
    """The block with the job's specification."""
    ready: tuple[OutputPart, ...] = ()
    """For a job that streams its results, as many parts after ``GetJob.position`` as fit."""
    is_loop: bool = False
    """Whether the job is a loop, whose results go only to its script."""
    awaits_gpus: bool = False
    """Whether the job is waiting because it has lost its last GPU node."""


class GetOutput(ClientRequest, frozen=True):
    """Request a job's printed lines on this node, from line ``upto``. Response: TaskOutput."""

    job_id: str
    upto: Count = 0


class TaskOutput(Response, frozen=True):
    """A page of the lines that a job's tasks have printed on one node.

    Attributes:
        upto: the line number for the next request.
        dropped: the number of lines before ``lines`` that are no longer stored.
        more: whether more lines are already available.
    """

    lines: tuple[WrittenLine, ...]
    upto: int = 0
    dropped: int = 0
    more: bool = False
