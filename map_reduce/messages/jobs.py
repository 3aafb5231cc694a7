"""Messages about jobs: their start, status, output and cost, and the history."""

from typing import Annotated

import msgspec

from map_reduce.messages.base import (
    ClientRequest,
    Count,
    MebiBytes,
    NodeRequest,
    Priority,
    Response,
    Seconds,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.work import (
    BlockRef,
    Failure,
    Functions,
    OutputPart,
    Split,
    Tally,
    WrittenLine,
)

# ------------------------------------------------------------------ figures


class Spread(msgspec.Struct, frozen=True, array_like=True):
    """The distribution of ``count`` values: their sum, median and maximum."""

    count: int = 0
    total: float = 0.0
    median: float = 0.0
    largest: float = 0.0


class Figures(msgspec.Struct, frozen=True, array_like=True):
    """Figures of the attempts whose outputs count, from the ledger, so over all masters.

    Only ``attempts`` and ``repeated`` are of the last master: attempts begun, and attempts at tasks
    that had been begun before.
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


# ------------------------------------------------------------------ jobs


SPEC_BYTES_MAX = 64 << 20
"""Limit for an encoded specification. Nodes hold a job's splits in memory, which takes about ten
times the bytes. Without a limit, a client could fill a node's memory."""


class TaskRules(msgspec.Struct, frozen=True, array_like=True):
    """A job's settings for its tasks (``map_reduce.Options``, as data).

    If ``skips`` is true, bad records can be left out: up to ``skips_max`` records and keys together
    or, if that is negative, up to ``skips_share_max`` of the records and of the keys. ``timeout_s``
    0.0, ``result_ttl_s`` 0.0 and ``backups`` None: the cluster's settings. ``memory_mb_max`` 0:
    only the node's limit.
    """

    skips: bool = False
    skips_max: int = -1
    skips_share_max: float = 0.0
    timeout_s: Seconds = 0.0
    memory_mb_max: MebiBytes = 0
    backups: bool | None = None
    priority: Priority = 1.0
    result_ttl_s: Seconds = 0.0
    profile: bool = False


class JobSpec(msgspec.Struct, frozen=True, array_like=True):
    """The complete description of a job. It is stored as a block at the place of the job's id."""

    job_id: str
    birth: bytes  # the certificate whose hash is the id (``records/paxos.py``)
    name: str
    functions: Functions
    combines: bool
    splits: tuple[Split, ...]
    partitions: int
    readers: tuple[Address, ...]  # nodes that can open the files of splits; () = any
    input_bytes: Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]  # 0 if unknown
    python: str
    submitted_at_s: float  # the client's wall clock, for people
    rules: TaskRules = TaskRules()
    bounds: bytes = b""  # pickled keys that cut the ranges of a job that sorts; for workers alone


class SubmitJob(ClientRequest, frozen=True):
    """Become this job's master, unless it has one. -> Done, No

    The job's specification ``spec`` is in the ring, and its watchers would start the job in any
    case: this only saves time. It can be repeated.
    """

    job_id: str
    spec: BlockRef


class GetJob(ClientRequest, frozen=True):
    """Ask any node for a job's status. -> JobStatus, NoJob, Busy (ask again)

    ``tally``: return the counters and the records left out so far. For an ended job they are always
    returned.

    ``hold_s``: the job's master can hold the answer back for this long, until there is news: the
    job has ended or, if the client does not know yet that it has ``begun``, has a master.
    """

    job_id: str
    first_part: int = 0  # of the result: an answer has as many parts as fit into a message
    tally: bool = False
    hold_s: Seconds = 0.0
    begun: bool = False


class CancelJob(ClientRequest, frozen=True):
    """End this job. Any node that knows the job accepts this, and forwards it. -> Done, NoJob"""

    job_id: str


class ReleaseJob(ClientRequest, frozen=True):
    """No client needs the job any more: end it, forget it, delete everything stored for it. -> Done

    Any node accepts this, even for a job that was only partly submitted.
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


OVER = -1
CUT_OFF = -2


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


ENDED = ("done", "failed", "cancelled")
"""The phases of jobs that have ended."""


class JobStatus(Response, frozen=True):
    """A job's status, from its master or from another node that watches it."""

    job_id: str
    name: str
    progress: Progress
    parts: tuple[OutputPart, ...]  # once the phase is done: as many from first_part on as fit
    parts_total: int
    failure: Failure | None  # once the phase is failed
    master: Member | None  # the node to ask; None if there is none
    tally: Tally = Tally()  # of committed tasks
    epoch: int = 0
    waiting_for: tuple[Address, ...] = ()
    """Silent members of the job's record, if too few others are left for the job to continue."""
    figures: Figures = Figures()
    """Sent with the tally, by the job's master and once the job has ended."""


# ----------------------------------------------------------------------
# The standard output and error of tasks.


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


# ----------------------------------------------------------------------
# The tasks of a running job, for people; the size of these messages is limited.


SPANS_MAX = 4_000
"""Bars of a timeline: more could not be distinguished."""

LANES_MAX = 200
"""Slots with their own line."""

MARKS_MAX = 200
"""Points in time at which a job's progress is noted."""

BRIEF_SPANS_MAX, BRIEF_LANES_MAX, BRIEF_MARKS_MAX = 100, 20, 24
"""The same for an ended job, which every node remembers: about 3 kB."""

SLOW_TASKS_MAX = 20
BARS_MAX = 256
"""Bars for the sizes of partitions; if there are more partitions, neighbours are added up."""


class GetTasks(ClientRequest, frozen=True):
    """Ask a job's master for its tasks. -> JobTasks, NoJob"""

    job_id: str


class Lane(msgspec.Struct, frozen=True, array_like=True):
    """A slot of a node."""

    node: Address
    slot: int


class Span(msgspec.Struct, frozen=True, array_like=True):
    """Attempts that ran one after another in a lane; only one if it is not short.

    Times are milliseconds since the job's master began. ``kind``: ``map`` or ``reduce`` if they
    counted, ``failed``, ``stopped`` if they were no longer needed, or ``running``.
    """

    lane: int
    from_ms: int
    upto_ms: int
    busy_ms: int  # time in which attempts ran
    attempts: int
    kind: str


class SlowTask(msgspec.Struct, frozen=True, array_like=True):
    """An attempt that runs, or waits at a node, and the reason for its duration."""

    phase: str
    task: int
    first: int  # first record of its split
    node: Address
    for_s: float
    expected_s: float | None  # the time for others of its size
    done: float | None  # 0 … 1, if known
    why: str


class PaceMark(msgspec.Struct, frozen=True, array_like=True):
    """A job's progress at one time."""

    at_ms: int
    records: int
    input_bytes: int
    tasks: int  # done
    busy: int  # slots
    memory_bytes: int = 0  # of their processes


class Timeline(msgspec.Struct, frozen=True, array_like=True):
    """Where and when attempts ran, and the progress over time."""

    lanes: tuple[Lane, ...] = ()
    spans: tuple[Span, ...] = ()
    marks: tuple[PaceMark, ...] = ()
    hidden: int = 0  # attempts that ran on slots without a lane


class JobTasks(Response, frozen=True):
    """``partitions`` are their sizes, with ``per_bar`` neighbours added up; ``waiting`` tasks have
    not been given to a node, because of ``waits_for``."""

    job_id: str
    epoch: int
    now_ms: int
    timeline: Timeline
    slow: tuple[SlowTask, ...]
    waiting: int
    waits_for: str
    partitions: tuple[int, ...]
    per_bar: int
    reduced: float = 0.0  # 0 … 1, by bytes


# ----------------------------------------------------------------------
# Ended jobs (``jobs/history/store.py``).


PAST_JOBS_MAX = 500
"""Most ended jobs in one list: about 100 kB."""

PAST_LINES_MAX = 16
"""Most complete lines of the history in one answer: about 20 kB, and 512 kB at most."""


class PastJobLine(msgspec.Struct, frozen=True, array_like=True):
    """The beginning of a :class:`PastJob`, for lists of jobs.

    Times are seconds since 1970: ``submitted_at_s`` by the client's clock, ``ended_at_s`` by that
    of the job's last master. The ``epoch`` is the number of masters that the job had.
    """

    job_id: str
    name: str
    submitted_at_s: float
    ended_at_s: float
    epoch: int
    progress: Progress
    skipped: int  # records and keys that were left out


class PastJob(PastJobLine, frozen=True, array_like=True):
    """An ended job. Files keep it for weeks, so new fields, here and in its values, must come last
    and have a default."""

    failure: Failure | None = None
    tally: Tally = Tally()
    figures: Figures = Figures()
    timeline: Timeline = Timeline()
    command: str = ""  # that started the job's script


class ListPastJobs(ClientRequest, frozen=True):
    """Ask for ended jobs, the latest first: those whose ids have this ``beginning``, after the job
    that ended at ``before_s`` and has the id ``before_id``. -> PastJobLines"""

    before_s: float
    before_id: str = ""
    beginning: str = ""


class PastJobLines(Response, frozen=True):
    lines: tuple[PastJobLine, ...]
    more: bool
    known: int = 0  # total number of ended jobs that the node knows


class GetPastJobs(ClientRequest, frozen=True):
    """Ask for the lines of these jobs in the history. -> PastJobs"""

    job_ids: Annotated[tuple[str, ...], msgspec.Meta(max_length=PAST_LINES_MAX)]


class PastJobs(Response, frozen=True):
    """Each line as it is in the file; unknown jobs are left out."""

    lines: tuple[bytes, ...]


class NewPastJobs(NodeRequest, frozen=True):
    """Ask which ended jobs are new to the node since its ``upto``-th one. -> PastJobIds"""

    life: Count
    upto: Count


class PastJobIds(Response, frozen=True):
    """``life`` changes at each start of the node: then the numbers begin again."""

    life: int
    upto: int
    job_ids: tuple[str, ...]
