"""Defines the attempts that workers receive, and the outcomes that they return."""

from collections.abc import Iterable
from enum import Enum
from typing import Annotated, Literal, TypeVar

import msgspec

from map_reduce.messages.base import Count, MebiBytes, Priority, Seconds
from map_reduce.messages.cache import CacheWork, FileTracking, ItemCachePlan
from map_reduce.messages.calls import CallStatus, CallWork, FailureStreak
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.splits import BlockRef, FileText, LineCount, PartItems, Split, SplitGroup
from map_reduce.messages.tally import Failures, Handover, Skipping, Suspect, Tally

HEAVY_S = 0.001
"""Average processing time from which a record counts as heavy."""

SHARED_S_MIN = 0.5
"""Minimum remaining work for which an attempt returns some of its records to idle slots."""

SAMPLE_SPLITS_MAX = 64
"""Maximum number of splits in a sample, which a node reads and maps for a client."""

SAMPLE_RANGES_MAX = 4096
"""Maximum number of key ranges that a client can request from a sample."""

COUNTED_PARTS_MAX = 16
"""Maximum number of file parts whose lines a node counts in one request."""

BOUNDS_BYTES_MAX = 32 << 10
"""Maximum size of the pickled keys that separate the ranges of a sort.

Every map task's order contains these keys, so fewer are used if they are large.
"""

MERGED_BYTES_MAX = 64 << 10
"""Maximum size of a split that is formed by merging small parts."""


class Functions(msgspec.Struct, frozen=True, array_like=True):
    """A job's pickled ``JobFunctions``: inline if they are small, and otherwise in a block."""

    inline: bytes
    ref: BlockRef | None
    digest: bytes
    """The digest of the pickle, under which a worker caches the loaded functions."""
    imports: bytes = b""
    """A digest of the script's imported packages, and of whatever affects their import.

    A node imports these installed packages only once for all jobs with the same digest. For an
    embedded node, this field instead names the preloadable packages that the job needs. In
    both cases, a suffix can request configurable modules (``shipping/installed_imports.py``).
    """
    secrets: tuple[tuple[str, bytes], ...] = ()
    """The script's secret variables whose values occur in the pickle.

    Nodes and workers need them to keep these values out of the cache and the history.
    """
    modules: bytes = b""
    """The compressed names of the installed modules that a worker imports before its first call.

    This is only set for an embedded node (``execution/user_code/script_imports.py``).
    """


class Failure(msgspec.Struct, frozen=True, array_like=True):
    """A serializable description of why a task or a job failed.

    Attributes:
        kind: the name of a class in ``map_reduce.errors``.
        message: the complete, human-readable error message.
        exception: the user's pickled exception, or b"". Only a client unpickles it.
        output: the last lines that the attempt printed.
        call: the pickled call that failed, or b"".
    """

    kind: str
    message: str
    exception: bytes = b""
    output: str = ""
    call: bytes = b""


class PartSpan(msgspec.Struct, frozen=True, array_like=True):
    """The input range of an output part: the records first … end - 1 of a split.

    If ``end`` is 0, the range extends to the end of the split.
    """

    split: int
    first: int
    end: int

    @property
    def place(self) -> tuple[int, int]:
        return self.split, self.first

    @property
    def next_position(self) -> tuple[int, int]:
        """The position (split, first record) of the next part in the result."""
        return (self.split, self.end) if self.end else (self.split + 1, 0)


Joining = Literal["", "split", "all"]
"""Which output parts the script merges, so that the result does not show how tasks were divided.

These are none, the parts of each split, or all parts. Files that it merges have fixed chunks.
"""


class OutputPart(msgspec.Struct, frozen=True, array_like=True):
    """One part of an ordered result, stored either inline or in a block.

    Its data is a pickled ([keys], [values]) or, if ``form`` is set, file content in that format.

    Attributes:
        packing: the compression of the file content.
        columns: see ``writers/columns.py``.
        ends_with_columns: whether the last line of a job's CSV is a ``FileColumns`` rather than a
            row.
        is_as_job: whether a pipeline wrote this file in the way that a job would.
        is_staged: whether the part only lists files (``execution/pipeline/staging.py``).
        span: only set if the stage streams, or if its tasks are divided and their parts are merged.
        batched_items: the number of items in the part's records, if those are batches for calls.
        joining: see :data:`Joining`.
        is_shared: whether ``joining`` is set, and idle slots have shared the part's split. It is
            also set if the span's split stands for several parts of a ``Source``.
        has_deferred: whether the part has items whose last steps must run in the next stage.
    """

    records: int
    inline: bytes
    ref: BlockRef | None
    form: Literal[
        "", "jsonl", "text", "csv", "lines", "csv-raw", "parquet", "json", "tsv", "tsv-raw"
    ] = ""
    packing: Literal["", "gz", "zst"] = ""
    columns: tuple[tuple[str, str], ...] = ()
    ends_with_columns: bool = False
    is_as_job: bool = False
    is_staged: bool = False
    span: PartSpan | None = None
    batched_items: Count = 0
    joining: Joining = ""
    is_shared: bool = False
    has_deferred: bool = False

    @property
    def format(self) -> str:
        """The name of the file's format, such as ``csv.gz``, or "" if the part is not a file."""
        return f"{self.form}.{self.packing}" if self.packing else self.form

    @property
    def size_bytes(self) -> int:
        return len(self.inline) if self.ref is None else self.ref.content_bytes


def parts_to_splits(
    parts: Iterable[OutputPart],
    *,
    as_items: bool = False,
    has_origins: bool = False,
    index: int = 0,
) -> tuple[PartItems, ...]:
    """Convert result parts into the input splits of another job or stage, in order.

    Each block becomes one split. Adjacent inline parts are merged as long as they stay small enough
    to be sent with an order. ``index`` is the number of the first item. See :class:`PartItems`.
    """
    splits: list[PartItems] = []
    for part in parts:
        last = splits[-1] if splits else None
        inline = part.inline if last is None else last.inline + part.inline
        merges = last is not None and last.ref is None and part.ref is None
        if last is not None and merges and len(inline) <= MERGED_BYTES_MAX:
            count = last.count + part.records
            splits[-1] = msgspec.structs.replace(last, inline=inline, count=count)
        elif part.records:
            first_index = index if as_items else None
            splits.append(PartItems(part.inline, part.ref, part.records, first_index, has_origins))
        index += part.records
    return tuple(splits)


SMALL_PART_BYTES_MAX = 32 << 10
"""Maximum size of a part's saved rows up to which the next part of a ``Source`` can share its file.

Merging that much in the script takes about as long as scheduling a task.
"""


class KeptOutput(msgspec.Struct, frozen=True, array_like=True):
    """The output of a map task in a stage without a shuffle.

    It consists of a part of the stage's output and, if a later stage needs one, a sample of its
    keys. If parts of a ``Source`` can share files, ``last_part_bytes`` is the estimated size of
    the task's rows from its last part (``execution/outputs/part_size.py``).
    """

    part: OutputPart
    sample: OutputPart | None = None
    last_part_bytes: Count = 0


class SideInput(msgspec.Struct, frozen=True, array_like=True):
    """Data that every task of a stage needs: an earlier stage's whole output, or its samples.

    The block ``end`` holds the ``StageEnd`` that lists this data. In a loop, ``stage`` is 0 and
    ``end`` refers to the data itself.
    """

    stage: Count
    end: BlockRef
    is_sample: bool = False


class CarriedRecord(msgspec.Struct, frozen=True, array_like=True):
    """A log record that is forwarded to the script's handlers (``pickling/log_records.py``)."""

    data: bytes
    run: int
    """An id that differs between attempts, and changes whenever an attempt starts over."""
    is_from_lane: bool


class WrittenLine(msgspec.Struct, frozen=True, array_like=True):
    """A line of output that user code has written.

    Attributes:
        phase: the attempt's phase. It is "whole" if the attempt both maps and reduces, and "load"
            while the functions are being loaded.
        place: the number of lines that the attempt had written since it last started. It is used to
            omit lines that an earlier attempt has already written.
        at_s: the Unix time at which the node read the line.
        is_output: whether the line was written to standard output.
        raw: the exact bytes, if they differ from ``text`` plus a newline. Logs do not store them.
        stage_label: as in ``StartAttempt``.
        record: set if this is a log record. ``text`` is then "", unless the record counts as
            printed.
    """

    phase: str
    task: int
    first: int
    number: int
    place: int
    at_s: float
    text: str
    is_output: bool
    raw: bytes = b""
    stage: int = 0
    stage_label: Count = 0
    record: CarriedRecord | None = None

    @property
    def is_printed(self) -> bool:
        """Whether this line is part of the job's printed output."""
        return self.record is None or bool(self.text)


class Source(msgspec.Struct, frozen=True, array_like=True):
    """The location of the part of one map output that a reduce task reads."""

    node: Address
    name: str
    offset: int
    length_bytes: int


class CheckWork(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Work that only unpickles the job's functions, to check that they can be loaded."""


class SampleWork(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Work that maps a sample of the input to choose the key ranges for a sort.

    It returns keys that divide the pairs into at most ``ranges`` ranges of about equal size. The
    job's result does not depend on these keys.
    """

    splits: Annotated[tuple[Split, ...], msgspec.Meta(max_length=SAMPLE_SPLITS_MAX)]
    ranges: Annotated[int, msgspec.Meta(ge=1, le=SAMPLE_RANGES_MAX)]


class CountWork(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Work that counts the lines in parts of files, so that a client can split the files."""

    parts: Annotated[tuple[FileText, ...], msgspec.Meta(max_length=COUNTED_PARTS_MAX)]


class MapWork(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Work that maps a split into ``partitions`` partitions.

    Keys are partitioned by their hashes or, in a job that sorts, by ``bounds``, which only workers
    unpickle.

    Attributes:
        first, last: only the records first … last - 1 of the split are mapped, counting from 0. If
            ``last`` is None, the range extends to the end of the split.
        patience_s: as in :class:`WholeWork`.
        again: whether these records were mapped before, and that output was lost or unusable.
        input: the index of the split's input among the stage's inputs, or among the job's inputs if
            the job has a seed.
        cache: set if the output is read from the cache or stored in it.
        calls: set if the function has a concurrency, a rate or retries.
        stores_soon: whether each result is cached without delay. This is set if the records are
            slow and their results go to a loop, which can stop at any time.
        has_idle_slots, checks_files: as in :class:`WholeWork`.
        sends_early_results: whether the records are an executor's calls, and the script accepts
            ``BatchProgressed``.
        has_fallback_node: whether the loop has another node to try if this node makes the attempt
            fail.
        splits: the number of splits in the stage, or 0 if it is unknown.
        is_shared: whether idle slots have taken over some of the split's records.
    """

    split: Split
    partitions: int
    bounds: bytes = b""
    first: Count = 0
    last: Count | None = None
    patience_s: float = HEAVY_S
    again: bool = False
    input: Count = 0
    cache: CacheWork | None = None
    calls: CallWork | None = None
    stores_soon: bool = False
    has_idle_slots: bool = False
    checks_files: bool = False
    sends_early_results: bool = False
    has_fallback_node: bool = False
    splits: Count = 0
    is_shared: bool = False


class LaneWork(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The work of a call stream: make the calls for the items that a loop sends while it runs.

    See ``call_streams.py``.

    Attributes:
        has_answers: whether the cache had results of the function when the loop started.
    """

    calls: CallWork
    has_answers: bool = False


class ReduceWork(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Work that reduces the partitions first … last - 1 of all map outputs, in split order.

    There can be one source per map task, so the sources are stored compactly, at about 20 bytes
    each instead of 100 for a :class:`Source`.

    Attributes:
        rows: for each source, the index of its node in ``nodes``, its name without ``prefix``, its
            offset and its length.
        is_divisible: whether a long-running attempt returns the partitions that it has not started.
        can_share: whether the attempt can also return them once it is notified of idle slots. It
            does so only if no result depends on the boundaries between the reduce tasks.
    """

    first_partition: int
    last_partition: int
    partitions: int
    prefix: str
    nodes: tuple[Address, ...]
    rows: tuple[tuple[int, str, int, int], ...]
    is_divisible: bool = False
    can_share: bool = False

    def __post_init__(self) -> None:
        if not {row[0] for row in self.rows} <= set(range(len(self.nodes))):
            raise ValueError("the node of a map output is missing from the list of nodes")

    @classmethod
    def of(cls, first: int, last: int, partitions: int, sources: Iterable[Source]) -> "ReduceWork":
        """Create the work that reduces the partitions first … last - 1 from these sources."""
        indices: dict[Address, int] = {}
        # Look nodes up by id(), which is faster than hashing their addresses.
        known: dict[int, tuple[Address, int]] = {}
        rows = []
        for source in sources:
            node = source.node
            if (entry := known.get(id(node))) is None:
                entry = known[id(node)] = node, indices.setdefault(node, len(indices))
            rows.append((entry[1], source.name, source.offset, source.length_bytes))
        prefix = rows[0][1][: rows[0][1].rfind("/") + 1] if rows else ""
        if not all(name.startswith(prefix) for _, name, _, _ in rows):
            prefix = ""
        start = len(prefix)
        short = tuple((index, name[start:], offset, size) for index, name, offset, size in rows)
        return cls(first, last, partitions, prefix, tuple(indices), short)

    @property
    def sources(self) -> tuple[Source, ...]:
        """The sources in split order. The tuple is rebuilt on every access."""
        return tuple(
            Source(self.nodes[index], self.prefix + name, offset, length)
            for index, name, offset, length in self.rows
        )


class WholeWork(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Work that maps and reduces a split in a single attempt, as the only task of a small job.

    Attributes:
        patience_s: if records take longer than this on average, the attempt returns those that it
            has not started (``scheduling/jobs/scheduler.py``). It then produces a map output with
            ``partitions`` partitions.
        input: as in :class:`MapWork`.
        has_idle_slots: whether slots are idle. If so, the attempt also returns fast records that
            take long in total.
        checks_files: whether the node must first check that it has the split's files, because the
            client does not know.
    """

    split: Split
    patience_s: float = HEAVY_S
    partitions: int = 1
    input: Count = 0
    has_idle_slots: bool = False
    checks_files: bool = False


Work = CheckWork | SampleWork | CountWork | MapWork | LaneWork | ReduceWork | WholeWork


class AttemptId(msgspec.Struct, frozen=True, array_like=True, order=True, cache_hash=True):
    """Identifies one attempt at a task of a job.

    Attributes:
        phase: "check", "map", "reduce" or "whole".
        task, first: a map task is identified by the number of its split and by the first record of
            that split that it maps.
        number: the 0-based number of the attempt.
        epoch: the epoch of the master that started the attempt. A later master numbers attempts
            from 0 again, so it need not know all earlier ones.
        stage: the pipeline stage within which the task is numbered, or 0 in other jobs.
    """

    job_id: str
    phase: str
    task: int
    number: int
    epoch: int = 1
    first: int = 0
    stage: int = 0

    def __str__(self) -> str:
        part = f" starting at record {self.first}" if self.first else ""
        stage = f"stage {self.stage}, " if self.stage else ""
        return f"{stage}{self.phase} task {self.task}{part}, attempt {self.number + 1}"


class TaskRules(msgspec.Struct, frozen=True, array_like=True):
    """A job's settings for its tasks: the serializable form of ``map_reduce.Options``.

    They are stored in the job's specification, so the order of the fields must not change.

    Attributes:
        skips: whether bad records can be skipped.
        skips_max: the maximum number of skipped records and keys together. If it is negative,
            ``skips_share_max`` applies instead.
        skips_share_max: the maximum fraction of the records, and of the keys, that can be skipped.
        timeout_s, result_ttl_s: 0.0 selects the cluster's setting.
        memory_mb_max: 0 means that only the node's limit applies.
        backups: None selects the cluster's setting.
        priority: the job's share of a node's slots, relative to other jobs.
        profile: whether to measure where the user's functions spend their time.
        workers_per_node: 0 means no limit.
        avoided_nodes: the nodes that get no tasks because their packages do not match.
        sends_lines: whether printed lines are sent to the loop's script instead of being stored.
        item_cache: set if the results of slow calls are cached by item.
        tracks_files: unused. It holds the position of the later fields in stored jobs.
        shares_small_shuffle: whether a ``startup`` job's map tasks are shared if its shuffle stays
            small, and its map function keeps no state.
        has_order_partition: whether the job's last partition is reserved for the order of its keys
            (``execution/shuffle/repartitioning.py``).
        files: set in every run with the cache, whose attempts observe the files that they access.
        gpu_group: the same for loops that can share a GPU (``client/jobs/gpu_groups.py``).
        skips_need_default: whether ``skips`` applies only to the failures that get a default.
        needs_gpu_node: whether the tasks can call an ``on_gpu`` function, and the cluster had a
            node with a GPU when the job was submitted.
        gpu_stages: the stages to which ``needs_gpu_node`` applies, or () for the whole job.
        starts_gpu_processes: whether a node starts the job's GPU processes before their first call.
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
    workers_per_node: Count = 0
    gpus_per_worker: Count = 0
    avoided_nodes: tuple[Member, ...] = ()
    divide_by_time: bool = False
    sends_lines: bool = False
    item_cache: ItemCachePlan | None = None
    tracks_files: bool = False
    shares_small_shuffle: bool = False
    has_order_partition: bool = False
    files: FileTracking | None = None
    gpu_group: str = ""
    skips_need_default: bool = False
    needs_gpu_node: bool = False
    gpu_stages: tuple[Count, ...] = ()
    starts_gpu_processes: bool = False

    @property
    def node_gpus_min(self) -> int:
        """The number of GPUs that a node needs in order to run the tasks."""
        return max(self.gpus_per_worker, int(self.needs_gpu_node))

    def count_usable_slots(self, slots: int, gpus: int) -> int:
        """Return how many tasks a node with these slots and GPUs can run concurrently."""
        slots = min(slots, self.workers_per_node or slots)
        if self.gpus_per_worker:
            return min(slots, gpus // self.gpus_per_worker)
        return slots if gpus >= self.node_gpus_min else 0


class Rest(msgspec.Struct, frozen=True, array_like=True):
    """The remaining records of a split, which a map attempt returns for other workers to map.

    A reduce attempt uses this type too, and counts in partitions. If ``first`` is 0, the attempt is
    reducing and keeps all its keys, but they are so slow that starting over with several tasks
    would pay off. An attempt at a run of a ``Source``'s parts reports early, and counts in parts.

    Attributes:
        first: the first returned record.
        known: the records before this number are known to exist. More may follow.
        kept_bytes: the size of the input that the attempt keeps.
        record_s: the average time per record so far.
        read_s: the time that it took to read the split up to ``first``, which the next attempt has
            to spend again.
        expected: the estimated exclusive end of the attempt's records.
        is_for_idle_slots: whether the records are returned only because slots are idle.
        handover: set if the first record has raised ``WorkerBrokenError``.
        expects_small_shuffle: whether a single task would reduce the undivided stage's output.
    """

    first: Count
    known: Count
    kept_bytes: Count
    record_s: Seconds
    read_s: Seconds
    expected: Count = 0
    is_for_idle_slots: bool = False
    handover: Handover | None = None
    expects_small_shuffle: bool = False


class BatchProgressed(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Event: the early results of a loop's batch that precede a slow item.

    They start at position ``first`` of the batch, and the attempt's outcome repeats them. Results
    that are not inline are stored as loop data.
    """

    attempt: AttemptId
    first: Count
    part: OutputPart


class BatchSearch(msgspec.Struct, frozen=True, array_like=True):
    """Tells an attempt to find the record in a batch that crashed its previous worker.

    The split's records from ``first`` on are mapped one at a time (``workers/crashes.py``).
    ``rest`` has the records that the previous worker had already returned.
    """

    first: Count
    rest: Rest | None = None


class WorkerChoice(Enum):
    """The worker process in which an attempt runs."""

    ANY = "any"

    NEW = "new"
    """A process that has run no attempt yet, because the task has handed-over records."""

    FINAL = "final"
    """Any process, and its errors count against their records. The task has used up its workers."""


class StartAttempt(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Order: run an attempt.

    Response: Done (accepted now or earlier), Queued, Busy (no capacity) or Rejected.

    Attributes:
        epoch: the master's epoch. A node rejects epochs below the highest that it has seen.
        rules: the job's rules, with ``timeout_s`` always set.
        careful: whether to log each record before mapping it, so that a record that kills the
            worker can be identified.
        skipping: set if bad records can be skipped.
        stage_label: the stage number that users see, or 0 if there is none.
        is_intermediate: whether only later stages read the output of this stage.
        search: set by the node that runs the attempt, never by a master.
        handover: in a loop's batch, the handover of its first item, if there is one.
    """

    attempt: AttemptId
    epoch: int
    master: Address
    functions: Functions
    work: Work
    rules: TaskRules
    careful: bool
    skipping: Skipping | None = None
    side_inputs: tuple[SideInput, ...] = ()
    stage_label: Count = 0
    is_intermediate: bool = False
    search: BatchSearch | None = None
    worker: WorkerChoice = WorkerChoice.ANY
    handover: Handover | None = None

    @property
    def display_attempt_id(self) -> AttemptId:
        """The attempt's id with the stage number that users see, for use in error messages."""
        return msgspec.structs.replace(self.attempt, stage=self.stage_label)


class Counts(msgspec.Struct, frozen=True, array_like=True):
    """Statistics about the work that an attempt has done.

    Attributes:
        user_s: the total CPU time of the worker process.
        watched_s: the time for which the worker was sampled.
        in_user_code_s: the part of ``watched_s`` spent in the user's functions.
        memory_bytes_max: the memory that the worker could have used before it had to spill.
        reading_s: the part of ``watched_s`` spent reading the input.
        grouping_s: the part of ``watched_s`` spent in all other library code.
        records_reused: how many of ``records_in`` had their output taken from the cache.
        entries_unusable: the number of cache entries that could not be used, so that their records
            were mapped.
        calls_started: the number of calls of a function with a concurrency, a rate or retries.
        writing_s: the part of ``grouping_s`` spent encoding and writing results.
        extra_items: if each record is a batch for a call, the number of items minus ``records_in``.
        items_reused: the number of items whose call results came from the cache.
        seek_s: the part of ``wall_s`` spent reading the split up to the attempt's first record.
        results_reused: the number of call results that were reused by item
            (``Cache(per_item=True)``).
    """

    records_in: Count = 0
    bytes_in: Count = 0
    records_out: Count = 0
    bytes_out: Count = 0
    user_s: float = 0.0
    wall_s: float = 0.0
    watched_s: float = 0.0
    in_user_code_s: float = 0.0
    spilled_bytes: Count = 0
    memory_bytes_max: Count = 0
    reading_s: float = 0.0
    grouping_s: float = 0.0
    records_reused: Count = 0
    entries_unusable: Count = 0
    calls_started: Count = 0
    calls_retried: Count = 0
    writing_s: float = 0.0
    extra_items: Count = 0
    items_reused: Count = 0
    seek_s: float = 0.0
    results_reused: Count = 0


class Cause(Enum):
    """The apparent cause of a failed attempt, as its worker or node sees it.

    ``scheduling/jobs/retries.py`` decides what follows from each cause.
    """

    TASK = "task"
    """Nothing excuses the failure, so it counts against the task."""

    MISSING_FILES = "missing files"
    """``checks_files`` found files missing on the node, so no record was read."""

    CROWDED = "crowded"
    """A process was killed while other workers held memory that it could have used."""

    MEMORY_PRESSURE = "memory pressure"
    """Like ``CROWDED``, and the run's own workers do not fit together, so the run warns."""

    DISCONNECTED = "disconnected"
    """A ``HoldVerdict`` has moved records whose calls cannot connect from this node."""

    BROKEN_WORKER = "broken worker"
    """Another record can have broken the worker (``execution/diagnostics/worker_health.py``)."""

    DECLARED_BROKEN = "declared broken"
    """A function without call limits has raised ``WorkerBrokenError``."""

    HANDOVER = "handover"
    """Records of a step with call limits have calls left, which need a new worker."""

    @property
    def is_crowding(self) -> bool:
        """Whether other workers can have caused the worker to be killed."""
        return self in (Cause.CROWDED, Cause.MEMORY_PRESSURE)


class Failed(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The outcome of an attempt that has failed.

    Attributes:
        retry: whether another attempt can succeed.
        lost_sources: the map outputs that could not be fetched or used, if that was the cause.
        suspect: the record or key that failed, or the one that has broken the worker.
        is_local: whether the node may be the cause.
        doubtful: all records with unconfirmed failures, which other attempts must confirm
            (``scheduling/jobs/bad_record_evidence.py``).
        rest: the records that the attempt returned, and therefore did not check for such failures.
        record: the number in its split of the record at which a map task failed, if known.
        calls_started: the number of calls with call limits that the attempt started, if known.
        cause: the circumstance that can excuse the failure.
        records_max: if many records together filled the worker's memory, the number that fit.
        leaked_bytes: if the worker was killed after a leak, the memory that its keys had retained.
            Dividing the task helps then, even if the worker was also crowded.
        disconnected: the numbers in their split of records that failed with connection errors.
        handovers: the records whose next calls need a new worker.
    """

    failure: Failure
    retry: bool
    lost_sources: tuple[Source, ...] = ()
    suspect: Suspect | None = None
    is_local: bool = False
    doubtful: tuple[int, ...] = ()
    rest: Rest | None = None
    record: int = 0
    calls_started: Count | None = None
    cause: Cause = Cause.TASK
    records_max: Count = 0
    leaked_bytes: Count = 0
    disconnected: tuple[int, ...] = ()
    handovers: tuple[Handover, ...] = ()


class ChildKilled(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """From a worker to its node: a call has failed because its child process was killed.

    Attributes:
        was_large: whether a child process of this worker has needed more memory than the worker.
        request: identifies the request for a second try, or 0 if the attempt fails instead.
    """

    was_large: bool
    request: int = 0


class SecondTryReply(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """From a node to its worker: the call can be repeated now, or must not be repeated."""

    request: int
    is_granted: bool


class SecondTryEnded(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """From a worker to its node: the repeated call has finished."""

    was_killed: bool


class Unconfirmed(msgspec.Struct, frozen=True, array_like=True):
    """Marks an output that has skipped records whose failures are not confirmed yet.

    Attributes:
        numbers: the numbers of these records in their split.
        failed: the attempt's outcome if the output is not used.
    """

    numbers: tuple[int, ...]
    failed: Failed


class MapOutput(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The outcome of a successful map attempt.

    Attributes:
        name: the name under which the producing node serves the output.
        sizes: the uncompressed sizes of the partitions, which are stored consecutively.
        rest: the records that the attempt returned, which the output does not cover.
        kept: in a stage without a shuffle, the task's items, which are stored in the ring. The map
            output itself is then empty.
        streak: only set in a stage with call limits.
        unconfirmed: if set, the output must not count until probes have confirmed the failures of
            its skipped records.
        stored_sizes: if the output is compressed, the sizes of the partitions in its block.
        has_succeeded: whether any call of an attempt with call limits has succeeded.
        has_reconnected: whether a call has succeeded for a record that moved from another node.
        error_round: as in ``CallStatus``.
        spool: the records of ``rest``, if they come from a ``Source``.
        parts: the number of a run's parts that the output covers, including its spool.
        next_failed: the outcome of the run's next part, if that has failed.
    """

    name: str
    sizes: tuple[Count, ...]
    counts: Counts
    tally: Tally = Tally()
    rest: Rest | None = None
    kept: KeptOutput | None = None
    streak: FailureStreak | None = None
    unconfirmed: Unconfirmed | None = None
    stored_sizes: tuple[Count, ...] = ()
    has_succeeded: bool = False
    has_reconnected: bool = False
    error_round: Count = 0
    spool: PartItems | None = None
    parts: Count = 1
    next_failed: Failed | None = None


def is_part_run(work: object) -> bool:
    """Return whether the work maps a run of a ``Source``'s parts."""
    return isinstance(work, MapWork) and isinstance(work.split, SplitGroup) and work.cache is None


def get_partial_output_span(output: MapOutput) -> PartSpan:
    """Return the range of input records that an output covers.

    The output must be a partial output, or the final output of an attempt with partial outputs.
    """
    assert output.kept is not None
    assert output.kept.part.span is not None
    return output.kept.part.span


def add_counts(counts: Iterable[Counts]) -> Counts:
    """Sum the counts of an attempt's partial outputs and final output."""
    return Counts(*map(sum, zip(*map(msgspec.structs.astuple, counts), strict=True)))


class ReduceOutput(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The outcome of a successful reduce attempt, with its part of the result.

    Attributes:
        unconfirmed: as in :class:`MapOutput`, if the attempt has also mapped.
        last_partition: the exclusive end of the reduced partitions, or 0 if the attempt has also
            mapped.
    """

    part: OutputPart
    counts: Counts
    tally: Tally = Tally()
    unconfirmed: Unconfirmed | None = None
    last_partition: Count = 0


class Checked(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The outcome of a successful check: this node can unpickle the functions."""


class Sampled(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The outcome of a :class:`SampleWork`: a pickled, sorted list of ``bounds`` keys.

    ``cut_short`` is true if time ran out while a record was being mapped, so that user code may
    have left unfinished work in the worker.
    """

    pickled: Annotated[bytes, msgspec.Meta(max_length=BOUNDS_BYTES_MAX)]
    bounds: int
    cut_short: bool = False


class Counted(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The outcome of a :class:`CountWork`: the line count of each part."""

    parts: tuple[LineCount, ...]


class Probed(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The outcome of a probe: the records that failed again. The fields are as in Failed."""

    doubtful: tuple[int, ...] = ()
    is_local: bool = False


Outcome = MapOutput | ReduceOutput | Checked | Sampled | Counted | Failed | Probed

OutputT = TypeVar("OutputT", MapOutput, ReduceOutput)


class Running(msgspec.Struct, frozen=True, array_like=True):
    """The progress of a running attempt. The counts include the record that it is processing."""

    attempt: AttemptId
    records: int
    bytes_in: int
    memory_bytes: Count = 0  # memory of the attempt's worker, or 0 if unknown
    calls: CallStatus | None = None
    failures: Failures = Failures()
