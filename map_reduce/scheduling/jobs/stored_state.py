"""Defines the format in which a job's state is stored in records.

These structs are the payloads of the records' leases (``dht/records/lease.py``). A *win* identifies
the attempt whose output was committed for a task. Wins are written in **shards**, each covering a
fixed number of tasks. Shards are kept small, because every change rewrites a whole shard. The
number of tasks per shard depends only on the specification, so every reader can locate a task.

While a job runs, its own record contains only decisions that must not be made twice: the reduce
task boundaries, and the results of a pipeline's earlier stages. Each stage has its own shards. Once
the job has finished, its record contains the outcome, and the shards are no longer needed.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import accumulate
from typing import TypeVar

import msgspec

from map_reduce.errors import ProtocolError
from map_reduce.messages import (
    AttemptId,
    AttemptsBegun,
    BlockRef,
    Counts,
    Failure,
    Figures,
    KeptOutput,
    OutputPart,
    PartItems,
    Progress,
    StageProgress,
    Suspect,
    Tally,
    Timeline,
)
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.identifiers import Member
from map_reduce.messages.records import Config

MAPS_PER_SHARD_MAX = 256
FINALS_PER_SHARD = 64

CELLS_PER_SHARD = 1 << 15
"""Maximum number of partition sizes per shard. They take about 64 kB."""

SHARD_BYTES_MAX = 2 << 20
"""Maximum size of a shard, even if its splits were divided: half the maximum message size."""

WIN_BYTES = 200
"""Generous estimate of a ``MapWin``'s encoded size, excluding partition sizes and counters."""

KEPT_INLINE_BYTES_MAX = 1 << 10
"""Maximum size of an output part or sample inside a ``MapWin``. Larger ones become blocks."""

KEPT_BYTES = 2 * (KEPT_INLINE_BYTES_MAX + 50)
"""Maximum number of bytes that an inline output part and sample add to a ``MapWin``."""

FAILURE_HISTORIES_BYTES_MAX = 32 << 10
"""Maximum total size of the failure histories in one shard."""

FAILED_ATTEMPT_BYTES = 250
"""Approximate encoded size of a failed attempt (``Ending``), excluding its suspected record."""

PARTS_BYTES_MAX = 96 << 10
"""Maximum size of an inline list of result parts. A longer list is stored in a block."""

T = TypeVar("T", bound=msgspec.Struct)

STATUS_BYTES_MAX = 1 << 20


class MapWin(msgspec.Struct, frozen=True, array_like=True):
    """The stored entry for a committed map task.

    ``task``, ``number`` and ``epoch`` identify the winning attempt, where ``task`` is the split's
    index. The attempt covers the input records in ``range(first, last)``, or up to the end of the
    split if ``last`` is None. Its output is stored on ``node`` under ``name``. ``spool`` has the
    records of the split's other tasks, if it is a part of a ``Source`` (``spools.py``).
    ``parts`` is the number of splits that the entry covers (``part_runs.py``).
    """

    task: int
    number: int
    epoch: int
    node: Member
    name: str
    sizes: tuple[int, ...]
    counts: Counts
    tally: Tally
    unused: bool = False  # version 0.1 wrote a field here
    first: int = 0
    last: int | None = None
    kept: KeptOutput | None = None
    stored_sizes: tuple[int, ...] = ()
    spool: PartItems | None = None
    parts: int = 1

    def attempt(self, job_id: str, stage: int = 0) -> AttemptId:
        return AttemptId(job_id, "map", self.task, self.number, self.epoch, self.first, stage)


class FinalWin(msgspec.Struct, frozen=True, array_like=True):
    """The stored entry for a committed final task: its winning attempt and its output part."""

    task: int
    number: int
    epoch: int
    node: Member
    part: OutputPart
    counts: Counts
    tally: Tally


class Ending(msgspec.Struct, frozen=True, array_like=True):
    """A failed (not lost) attempt, with the node that ran it and the type of its error."""

    attempt: AttemptId
    node: Member
    kind: str
    suspect: Suspect | None = None

    @property
    def size_bytes(self) -> int:
        """The approximate encoded size of this entry."""
        suspect = 0 if self.suspect is None else suspect_bytes(self.suspect)
        return FAILED_ATTEMPT_BYTES + len(self.kind) + suspect


class FailureHistory(msgspec.Struct, frozen=True, array_like=True):
    """A task's failed attempts, and the records that caused failures and are now skipped.

    ``first`` is the task's first input record, as in :class:`MapWin`.
    """

    phase: str
    task: int
    endings: tuple[Ending, ...]
    known_bad: tuple[Suspect, ...]
    first: int = 0

    @property
    def size_bytes(self) -> int:
        """The approximate encoded size of this history."""
        return sum(ending.size_bytes for ending in self.endings) + sum(
            map(suspect_bytes, self.known_bad)
        )


class Shard(msgspec.Struct, frozen=True, array_like=True):
    """The stored entries for a range of adjacent tasks. Uncommitted tasks have no win.

    ``troubles`` holds the tasks' failure histories, up to ``FAILURE_HISTORIES_BYTES_MAX``, so that
    the next master does not have to rediscover the failures. ``begun`` counts the attempts that
    cannot be inferred from the wins. ``runs`` holds the wins of runs and of their spools' tasks.
    """

    maps: tuple[MapWin, ...] = ()
    finals: tuple[FinalWin, ...] = ()
    troubles: tuple[FailureHistory, ...] = ()
    begun: tuple[AttemptsBegun, ...] = ()
    runs: tuple[MapWin, ...] = ()

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, payload: bytes) -> Shard:
        """Decode a shard. An empty payload gives an empty shard. Raises ProtocolError if
        corrupt."""
        return _decode_payload(payload, cls) if payload else cls()


class JobEnd(msgspec.Struct, frozen=True, array_like=True):
    """The outcome of a job. ``progress.phase`` is done, failed or cancelled.

    For a large result, ``parts`` is empty, and ``parts_ref`` refers to a block that lists the
    parts. A failed job has parts only if it streams. The fields after ``figures`` (the metrics) are
    for the job history (``scheduling/history/``).
    """

    progress: Progress
    parts: tuple[OutputPart, ...] = ()
    failure: Failure | None = None
    parts_ref: BlockRef | None = None
    tally: Tally = Tally()
    figures: Figures = Figures()
    name: str = ""
    submitted_at_s: float = 0.0
    ended_at_s: float = 0.0
    timeline: Timeline = Timeline()  # condensed by TimelineRecorder.condensed_snapshot()
    owner: str = ""
    title: str = ""

    @property
    def has_results_inline(self) -> bool:
        """Whether the job succeeded without skips, and all of its results are stored inline."""
        in_blocks = self.parts_ref is not None or any(part.ref for part in self.parts)
        has_skipped = self.tally.records_skipped or self.tally.keys_skipped
        return self.failure is None and not (in_blocks or has_skipped)


class StageEnd(msgspec.Struct, frozen=True, array_like=True):
    """The result of a stage other than the job's last. It is stored in a block.

    ``progress``, ``tally`` and ``figures`` include all earlier stages. ``batched_items`` is summed
    over the parts, and is 0 if the items were not counted.
    """

    parts: tuple[OutputPart, ...]
    samples: tuple[OutputPart, ...]
    summary: StageProgress
    progress: Progress
    tally: Tally
    figures: Figures
    batched_items: int = 0

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> StageEnd:
        """Decode a stage's result. Raises ProtocolError if it is corrupt."""
        return _decode_payload(data, cls)


class JobState(msgspec.Struct, frozen=True, array_like=True):
    """The payload of a job's own record.

    Attributes:
        cuts: the end of each reduce task's partition range in the current stage, or None until the
            reduce tasks are planned.
        cancel: a client's reason for cancelling the job, or "".
        stages: the blocks that hold the results of the finished stages.
        shard_members: the initial members of the current stage's shards, since the job's original
            members may be gone by then.
        calls_reserved: upper bound on the calls granted in the current stage (``call_budget.py``).
        had_gpus: whether the job has had a node with the GPUs that it needs (``stall_timeout.py``).
        fetched_at_s: the Unix time at which a client first fetched or saved all results, or 0.
    """

    cuts: tuple[int, ...] | None = None
    ending: JobEnd | None = None
    cancel: str = ""
    unused: bool = False  # version 0.1 wrote a field here
    stages: tuple[BlockRef, ...] = ()
    shard_members: Config = ()
    calls_reserved: int = 0
    had_gpus: bool = False
    fetched_at_s: float = 0.0

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, payload: bytes) -> JobState:
        """Decode a job's state; an empty payload is a new job. Raises ProtocolError if corrupt."""
        return _decode_payload(payload, cls) if payload else cls()


def suspect_bytes(suspect: Suspect) -> int:
    """Estimate a suspected record's encoded size. Multi-byte characters are undercounted."""
    bad = suspect.bad
    return sum(map(len, (suspect.cause, bad.where, bad.record, bad.error))) + 50


def _decode_payload(payload: bytes, kind: type[T]) -> T:
    try:
        return msgpack_decoder(kind).decode(payload)
    except msgspec.MsgspecError as error:
        raise ProtocolError(f"a job's record holds no {kind.__name__}: {error}") from error


def part_bytes(part: OutputPart) -> int:
    """Return a generous estimate of an output part's size in a message."""
    columns = sum(len(side) + len(field.encode()) + 8 for side, field in part.columns)
    return 200 + len(part.inline) + columns


def get_parts_page(first: int, parts: tuple[OutputPart, ...]) -> tuple[OutputPart, ...]:
    """Return as many parts from index ``first`` as fit in one message, but at least one."""
    sizes = accumulate(map(part_bytes, parts[first:]))
    count = sum(1 for size in sizes if size <= STATUS_BYTES_MAX)
    return parts[first : first + max(1, count)]


def encode_parts(parts: tuple[OutputPart, ...]) -> bytes:
    """Encode the block that lists a large result's parts."""
    return msgspec.msgpack.encode(parts)


def decode_parts(data: bytes) -> tuple[OutputPart, ...]:
    """Decode the list of a result's parts. Raises ProtocolError if it is corrupt."""
    try:
        return msgpack_decoder(tuple[OutputPart, ...]).decode(data)
    except msgspec.MsgspecError as error:
        raise ProtocolError(f"a list of a result's parts cannot be read: {error}") from error


def maps_per_shard(partitions: int) -> int:
    return max(1, min(MAPS_PER_SHARD_MAX, CELLS_PER_SHARD // max(1, partitions)))


def map_shard(number: int) -> str:
    """Return the label of a shard of map tasks."""
    return f"maps/{number}"


def final_shard(number: int) -> str:
    """Return the label of a shard of final tasks, which produce the job's result."""
    return f"finals/{number}"


def shard_labels(map_tasks: int, final_tasks: int, partitions: int) -> Iterator[str]:
    """Yield the labels of all shards of a job with the given numbers of tasks."""
    for number in range(-(-map_tasks // maps_per_shard(partitions))):
        yield map_shard(number)
    for number in range(-(-final_tasks // FINALS_PER_SHARD)):
        yield final_shard(number)
