"""The attempts that worker processes receive, and the outcomes that they return."""

from collections.abc import Iterable
from typing import Annotated, Literal, TypeVar

import msgspec

from map_reduce.messages.base import Count, MebiBytes, Priority, Seconds
from map_reduce.messages.cache import CacheWork
from map_reduce.messages.calls import CallStatus, CallWork, FailureStreak
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.splits import BlockRef, FileText, LineCount, PartItems, Split
from map_reduce.messages.tally import Failures, Skipping, Suspect, Tally

HEAVY_S = 0.001
"""A record that takes less than this on average is not heavy."""

SHARED_S_MIN = 0.5
"""If slots are idle, an attempt shares its records with them if this much work is left."""

SAMPLE_SPLITS_MAX = 64

SAMPLE_RANGES_MAX = 4096
"""Limits of a sample, which a node reads and maps for a client."""

COUNTED_PARTS_MAX = 16
"""How many parts of files a node counts at a time for a client."""

BOUNDS_BYTES_MAX = 32 << 10
"""Limit for the pickled keys that cut ranges. Every map task's order contains them, so there are
fewer if keys are large."""

JOINED_BYTES_MAX = 64 << 10
"""Largest size of small parts that are joined to one split."""


class Functions(msgspec.Struct, frozen=True, array_like=True):
    """The pickled ``JobFunctions``: inline if small, else a block."""

    inline: bytes
    ref: BlockRef | None
    digest: bytes  # of the pickle: the key under which a worker caches the loaded functions
    imports: bytes = b""
    """A digest of the installed packages that the script has imported, and of what their import
    depends on. A node imports them only once for jobs with the same digest. For a node in the
    script's process, the names of the preloadable packages that the job needs."""
    secrets: tuple[tuple[str, bytes], ...] = ()
    """The script's secret variables whose values are in the pickle. Nodes and workers need them to
    keep them out of the cache and the history."""
    modules: bytes = b""
    """The compressed names of the installed modules that each worker imports before its first
    call (``execution/script_imports.py``). Only for a node in the script's process."""


class Failure(msgspec.Struct, frozen=True, array_like=True):
    """Why a task or a job failed, as data.

    ``kind`` is the name of a class of ``map_reduce.errors``; ``message`` is a complete text for
    people. ``exception`` is the user's pickled exception or empty; only a client opens it.
    ``output``: the last output of the attempt. ``call``: the pickled call that failed, or b"".
    """

    kind: str
    message: str
    exception: bytes = b""
    output: str = ""
    call: bytes = b""


class PartSpan(msgspec.Struct, frozen=True, array_like=True):
    """The input of a part: the records first … end - 1 of a split, or all from the first on if
    ``end`` is 0."""

    split: int
    first: int
    end: int

    @property
    def place(self) -> tuple[int, int]:
        return self.split, self.first

    @property
    def next_place(self) -> tuple[int, int]:
        """The place of the part that follows it in the result."""
        return (self.split, self.end) if self.end else (self.split + 1, 0)


class OutputPart(msgspec.Struct, frozen=True, array_like=True):
    """A piece of the result, in order, inline or a block: a pickled ([keys], [values]) or, if a
    ``form`` is named, the text of a file."""

    records: int
    inline: bytes
    ref: BlockRef | None
    form: Literal["", "jsonl", "text", "csv", "lines", "csv-raw", "parquet"] = ""
    packing: Literal["", "gz", "zst"] = ""  # compression of that text
    columns: tuple[tuple[str, str], ...] = ()  # see ``writers/columns.py``
    ends_with_columns: bool = False  # the last line of a job's CSV is no row, but ``FileColumns``
    is_as_job: bool = False  # a pipeline has written this file as a job would
    is_staged: bool = False  # it only lists files: see ``execution/pipeline/staging.py``
    span: PartSpan | None = None  # only if its stage streams, or writes files and is divided
    batched_items: Count = 0  # the items in its records, if these are batches for calls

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
    """Return the parts as the input of another job or stage, in order: a split for each block, and
    one for neighbours that are small enough to be sent with an order. ``index`` is that of the
    first item. See :class:`PartItems`."""
    splits: list[PartItems] = []
    for part in parts:
        last = splits[-1] if splits else None
        inline = part.inline if last is None else last.inline + part.inline
        joins = last is not None and last.ref is None and part.ref is None
        if last is not None and joins and len(inline) <= JOINED_BYTES_MAX:
            count = last.count + part.records
            splits[-1] = msgspec.structs.replace(last, inline=inline, count=count)
        elif part.records:
            first_index = index if as_items else None
            splits.append(PartItems(part.inline, part.ref, part.records, first_index, has_origins))
        index += part.records
    return tuple(splits)


class KeptOutput(msgspec.Struct, frozen=True, array_like=True):
    """The output of a map task in a stage without a shuffle: a part of the stage's output, and a
    sample of its keys if a later stage needs one."""

    part: OutputPart
    sample: OutputPart | None = None


class SideInput(msgspec.Struct, frozen=True, array_like=True):
    """Data that every task of a stage needs: all output of an earlier stage, or its samples. The
    block ``end`` lists them (``StageEnd``). In a loop, the stage is 0 and ``end`` names the data
    itself."""

    stage: Count
    end: BlockRef
    is_sample: bool = False


class CarriedRecord(msgspec.Struct, frozen=True, array_like=True):
    """A log record for the handlers of the script (``pickling/log_records.py``)."""

    data: bytes
    run: int  # differs between attempts, and whenever an attempt starts over
    is_from_lane: bool


class WrittenLine(msgspec.Struct, frozen=True, array_like=True):
    """A line that user code has written.

    ``phase`` is that of the attempt: "whole" if it maps and reduces, "load" while the functions are
    loaded. ``place``: how many lines the attempt had written since it last began. With it, lines
    that an earlier attempt has already written can be left out.
    """

    phase: str
    task: int
    first: int
    number: int
    place: int
    at_s: float  # since 1970, when the node read it
    text: str
    is_output: bool  # on standard output
    raw: bytes = b""  # the exact bytes, if they are not ``text`` and a line feed; not in logs
    stage: int = 0
    stage_label: Count = 0  # as in ``StartAttempt``
    record: CarriedRecord | None = None  # then ``text`` is "" unless it counts as printed

    @property
    def is_printed(self) -> bool:
        """Whether it belongs to the printed output of its job."""
        return self.record is None or bool(self.text)


class Source(msgspec.Struct, frozen=True, array_like=True):
    """The place of one map task's output for a reduce task's partitions."""

    node: Address
    name: str
    offset: int
    length_bytes: int


class CheckWork(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Unpickle the functions and nothing more."""


class SampleWork(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Map records of some splits, and return keys that cut their pairs into at most ``ranges``
    ranges of about equal size. The job's result does not depend on them."""

    splits: Annotated[tuple[Split, ...], msgspec.Meta(max_length=SAMPLE_SPLITS_MAX)]
    ranges: Annotated[int, msgspec.Meta(ge=1, le=SAMPLE_RANGES_MAX)]


class CountWork(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Count the lines in parts of files, so that a client can cut them into splits."""

    parts: Annotated[tuple[FileText, ...], msgspec.Meta(max_length=COUNTED_PARTS_MAX)]


class MapWork(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Map a split into ``partitions`` partitions.

    They are cut by the keys' hashes or, in a job that sorts, by ``bounds`` (only workers read it).

    Only the records ``first`` … ``last`` - 1 of the split are mapped, counted from 0; without
    ``last``, all that follow. ``patience_s``: see WholeWork. ``again``: they were mapped before,
    and that output was lost or of no use. ``input``: the split's input among those of its stage,
    or of its job if that has a seed.
    ``cache``: set if its output is taken from the cache, or stored there. ``calls``: set if its
    function has a concurrency, a rate or retries. ``stores_soon``: its records are slow, and a loop
    that can end at any time takes their results, so the cache gets each one without delay.
    ``sends_early_results``: the records are an executor's calls, and the script accepts
    ``BatchProgressed``. ``has_fallback_node``: if the attempt fails because of its node, the loop
    has another node to try.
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
    has_idle_slots: bool = False  # as in WholeWork
    checks_files: bool = False  # as in WholeWork
    sends_early_results: bool = False
    has_fallback_node: bool = False


class LaneWork(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Make the calls for the items that a loop sends while this runs (``call_streams.py``).

    Attributes:
        has_answers: whether the cache had answers of its function when the loop began.
    """

    calls: CallWork
    has_answers: bool = False


class ReduceWork(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Reduce partitions first … last - 1 of all map outputs, given in the order of splits.

    There can be as many sources as map tasks, so their common parts are stored once. For each
    source, ``rows`` has the index of its node in ``nodes``, its name without the ``prefix``, its
    offset and its length. This takes about 20 bytes; a Source takes 100.

    If it ``is_divisible``, a long attempt gives back the partitions that it has not begun.
    """

    first_partition: int
    last_partition: int
    partitions: int
    prefix: str
    nodes: tuple[Address, ...]
    rows: tuple[tuple[int, str, int, int], ...]
    is_divisible: bool = False

    def __post_init__(self) -> None:
        if not {row[0] for row in self.rows} <= set(range(len(self.nodes))):
            raise ValueError("the node of a map output is missing from the list of nodes")

    @classmethod
    def of(cls, first: int, last: int, partitions: int, sources: Iterable[Source]) -> "ReduceWork":
        """The work for partitions first … last - 1, read from these sources."""
        places: dict[Address, int] = {}
        known: dict[int, tuple[Address, int]] = {}  # by identity: hashing an address is slower
        rows = []
        for source in sources:
            node = source.node
            if (entry := known.get(id(node))) is None:
                entry = known[id(node)] = node, places.setdefault(node, len(places))
            rows.append((entry[1], source.name, source.offset, source.length_bytes))
        prefix = rows[0][1][: rows[0][1].rfind("/") + 1] if rows else ""
        if not all(name.startswith(prefix) for _, name, _, _ in rows):
            prefix = ""
        cut = len(prefix)
        short = tuple((place, name[cut:], offset, size) for place, name, offset, size in rows)
        return cls(first, last, partitions, prefix, tuple(places), short)

    @property
    def sources(self) -> tuple[Source, ...]:
        """In the order of splits; created again for each call."""
        return tuple(
            Source(self.nodes[place], self.prefix + name, offset, length)
            for place, name, offset, length in self.rows
        )


class WholeWork(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Map a split and reduce it at once: the only task of a small job.

    If records take longer than ``patience_s`` on average, the attempt gives back those that it has
    not begun (``scheduling/jobs/scheduler.py``). It then makes a map output with the given number
    of ``partitions``.
    """

    split: Split
    patience_s: float = HEAVY_S
    partitions: int = 1
    input: Count = 0  # as in MapWork
    has_idle_slots: bool = False  # if so, it also gives back quick records that take long together
    checks_files: bool = False  # the client does not know whether this node has the split's files


Work = CheckWork | SampleWork | CountWork | MapWork | LaneWork | ReduceWork | WholeWork


class AttemptId(msgspec.Struct, frozen=True, array_like=True, order=True, cache_hash=True):
    """One try at one task of a job. ``phase`` is "check", "map", "reduce" or "whole".

    ``epoch`` is that of the master that started it: a later master counts from 0 again, and need
    not know all earlier attempts. A map task is identified by its split, ``task``, and by the
    ``first`` record of the split that it maps. The tasks of a pipeline are numbered within their
    ``stage``, which is 0 in other jobs.
    """

    job_id: str
    phase: str
    task: int
    number: int  # from 0
    epoch: int = 1
    first: int = 0
    stage: int = 0

    def __str__(self) -> str:
        part = f" starting at record {self.first}" if self.first else ""
        stage = f"stage {self.stage}, " if self.stage else ""
        return f"{stage}{self.phase} task {self.task}{part}, attempt {self.number + 1}"


class TaskRules(msgspec.Struct, frozen=True, array_like=True):
    """A job's settings for its tasks (``map_reduce.Options``, as data).

    If ``skips`` is true, bad records can be skipped: up to ``skips_max`` records and keys together
    or, if that is negative, up to ``skips_share_max`` of the records and of the keys. ``timeout_s``
    0.0, ``result_ttl_s`` 0.0 and ``backups`` None: the cluster's settings. ``memory_mb_max`` 0:
    only the node's limit. ``priority``: the job's share of a node's slots, relative to other jobs.
    ``profile``: measure which of the user's functions take the time.

    They are stored in the job's specification, so the order of these fields is a format.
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
    workers_per_node: Count = 0  # 0: no limit
    gpus_per_worker: Count = 0
    avoided_nodes: tuple[Member, ...] = ()  # they get no tasks, because of their packages
    divide_by_time: bool = False
    sends_lines: bool = False  # printed lines go to the script of the loop, and are not kept


class Rest(msgspec.Struct, frozen=True, array_like=True):
    """The records of the split from ``first`` on, which a map attempt gives back for other workers.

    Records before ``known`` are known to exist, and more can follow. ``kept_bytes`` is the part of
    the input that the attempt keeps. So far, a record took ``record_s`` on average; reading the
    split up to ``first`` took ``read_s``, and will take it again. The attempt's records are
    ``expected`` to end before that number. ``is_for_idle_slots``: they are given back only because
    slots are idle.

    If ``first`` is 0, the attempt reduces, and keeps all its keys: they are slow, so it would be
    worthwhile to start over with several tasks. Otherwise, a reduce attempt counts in partitions.
    """

    first: Count
    known: Count
    kept_bytes: Count
    record_s: Seconds
    read_s: Seconds
    expected: Count = 0
    is_for_idle_slots: bool = False


class BatchProgressed(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """A loop's results before a slow item, starting at position ``first`` of the batch.
    The attempt's outcome repeats them. If they are not inline, their block names data."""

    attempt: AttemptId
    first: Count
    part: OutputPart


class BatchSearch(msgspec.Struct, frozen=True, array_like=True):
    """Tells an attempt that a batch has ended its previous process (``workers/crashes.py``).

    The records of the split from ``first`` on are mapped one at a time. ``rest``: those that the
    previous process has given back.
    """

    first: Count
    rest: Rest | None = None


class StartAttempt(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Run this attempt. -> Done (accepted now or earlier), Queued, Busy (no room), No

    ``careful``: note each record before it is mapped, so that a record that kills the process can
    be named. ``epoch`` is the master's; a node refuses lower ones than it has seen. ``skipping``:
    set if bad records can be skipped. ``rules``: the job's, always with a ``timeout_s``.
    ``stage_label``: the number under which people see the attempt's stage; 0 if there is none.
    ``is_intermediate``: only later stages read the output of its stage. ``search``: set by the node
    that runs the attempt, never by a master.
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

    @property
    def shown_attempt(self) -> AttemptId:
        """The attempt as messages name it."""
        return msgspec.structs.replace(self.attempt, stage=self.stage_label)


class Counts(msgspec.Struct, frozen=True, array_like=True):
    """The work that an attempt did."""

    records_in: Count = 0
    bytes_in: Count = 0
    records_out: Count = 0
    bytes_out: Count = 0
    user_s: float = 0.0  # processor time of the worker process, all of it
    wall_s: float = 0.0
    watched_s: float = 0.0  # how long the process was sampled for what it does,
    in_user_code_s: float = 0.0  # and how much of that was in the user's functions
    spilled_bytes: Count = 0
    memory_bytes_max: Count = 0  # what its process could have used before it had to spill
    reading_s: float = 0.0  # of watched_s, in reading the input
    grouping_s: float = 0.0  # of watched_s, in all other work of the library
    records_reused: Count = 0  # of records_in, those whose output came from the cache
    entries_unusable: Count = 0  # of the cache, so that their records were mapped
    calls_started: Count = 0  # of a function with a concurrency, a rate or retries
    calls_retried: Count = 0
    writing_s: float = 0.0  # of grouping_s, in encoding and writing results
    extra_items: Count = 0  # how many more items than records_in, if each is a batch for a call
    items_reused: Count = 0  # the items of calls whose results came from the cache
    seek_s: float = 0.0  # of wall_s, in reading the split up to the attempt's first record


class Failed(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """``lost_sources``: the map outputs that could not be fetched or used, if that was the reason.
    ``retry``: whether another attempt can succeed. ``suspect``: the record or key that failed.
    ``is_local``: the cause can be the node. ``doubtful``: all records whose errors other attempts
    must confirm (``scheduling/jobs/bad_record_evidence.py``). ``rest``: the records that were given
    back, and so not checked for such errors. ``record``: the number in its split of the record at
    which a map task has failed, if known. ``calls_started``: the managed calls that it has begun,
    if known."""

    failure: Failure
    retry: bool
    lost_sources: tuple[Source, ...] = ()
    suspect: Suspect | None = None
    is_local: bool = False
    doubtful: tuple[int, ...] = ()
    rest: Rest | None = None
    record: int = 0
    calls_started: Count | None = None
    lacks_files: bool = False  # the result of ``checks_files``; no record was read


class Unconfirmed(msgspec.Struct, frozen=True, array_like=True):
    """An output has skipped doubtful records. ``numbers``: those of the records in their split.
    ``failed``: the outcome of the attempt if its output is not used."""

    numbers: tuple[int, ...]
    failed: Failed


class MapOutput(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The node that made the output serves it as ``name``. Its partitions follow one another, with
    the lengths ``sizes``. ``rest``: the records that were given back and are not in it. In a stage
    without a shuffle it is empty, and the task's items are ``kept`` in the ring. An output that
    is ``unconfirmed`` must not count until probes have confirmed its doubtful records. If it is
    compressed, ``sizes`` are the original lengths, and ``stored_sizes`` those in its block."""

    name: str
    sizes: tuple[Count, ...]
    counts: Counts
    tally: Tally = Tally()
    rest: Rest | None = None
    kept: KeptOutput | None = None
    streak: FailureStreak | None = None  # in a stage with limits for calls
    unconfirmed: Unconfirmed | None = None
    stored_sizes: tuple[Count, ...] = ()


def get_piece_span(output: MapOutput) -> PartSpan:
    """Return the records of a piece, or of the last output of an attempt that can make pieces."""
    assert output.kept is not None
    assert output.kept.part.span is not None
    return output.kept.part.span


def add_counts(counts: Iterable[Counts]) -> Counts:
    """Return the counts of an attempt, from those of its pieces and of its last output."""
    return Counts(*map(sum, zip(*map(msgspec.structs.astuple, counts), strict=True)))


class ReduceOutput(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The part of the result that a reduce attempt has made."""

    part: OutputPart
    counts: Counts
    tally: Tally = Tally()
    unconfirmed: Unconfirmed | None = None  # as in MapOutput, if the attempt has also mapped
    last_partition: Count = 0  # before which it has ended; 0 if it has also mapped


class Checked(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """This node can unpickle the functions."""


class Sampled(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The pickled list of ``bounds`` keys, in order. ``cut_short``: the time ran out while a record
    was mapped, so user code may have left unfinished work in that process."""

    pickled: Annotated[bytes, msgspec.Meta(max_length=BOUNDS_BYTES_MAX)]
    bounds: int
    cut_short: bool = False


class Counted(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The count of each part of a CountWork."""

    parts: tuple[LineCount, ...]


class Probed(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The records of a probe that have failed again. The fields are as in Failed."""

    doubtful: tuple[int, ...] = ()
    is_local: bool = False


Outcome = MapOutput | ReduceOutput | Checked | Sampled | Counted | Failed | Probed

OutputT = TypeVar("OutputT", MapOutput, ReduceOutput)


class Running(msgspec.Struct, frozen=True, array_like=True):
    """The progress of a running attempt."""

    attempt: AttemptId
    records: int
    bytes_in: int
    memory_bytes: Count = 0  # of its worker process; 0 if unknown
    calls: CallStatus | None = None
    failures: Failures = Failures()
