"""Defines the format in which the state of a job is stored in records.

The records' leases (``dht/records/lease.py``) have these payloads. A *win* says which attempt's
output counts for a task. Wins are written in **shards** of a fixed number of tasks. Shards stay
small, because each change writes a whole shard. The number follows from the specification alone, so
every reader of the ledger knows where to look.

Until the job ends, its own record contains only what must not be decided twice: how the partitions
were cut into reduce tasks, and the ends of a pipeline's earlier stages. Each stage has its own
shards. At the end the record contains the outcome, and the shards are no longer needed.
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
"""Partition sizes in a shard: about 64 kB of them."""

SHARD_BYTES_MAX = 2 << 20
"""The limit for a shard, even if its splits were divided: half of what a message can carry."""

WIN_BYTES = 200
"""The size of a win without its sizes and counters, with some reserve."""

KEPT_INLINE_BYTES_MAX = 1 << 10
"""A map task's larger parts and samples are stored as blocks, and not in its win."""

KEPT_BYTES = 2 * (KEPT_INLINE_BYTES_MAX + 50)
"""What these add to a win at most."""

FAILURE_HISTORIES_BYTES_MAX = 32 << 10
"""The limit for the strings in a shard's failure histories."""

ENDING_BYTES = 250
"""The size of an ending, without the input record at which it happened."""

PARTS_BYTES_MAX = 96 << 10
"""Larger lists of a result's parts are stored in a block."""

T = TypeVar("T", bound=msgspec.Struct)

STATUS_BYTES_MAX = 1 << 20


class MapWin(msgspec.Struct, frozen=True, array_like=True):
    """The attempt (task, number, epoch) won, and its output ``name`` is on ``node``. ``task`` is
    the number of the split. The attempt has its input records first … last - 1, or all from the
    first on."""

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

    def attempt(self, job_id: str, stage: int = 0) -> AttemptId:
        return AttemptId(job_id, "map", self.task, self.number, self.epoch, self.first, stage)


class FinalWin(msgspec.Struct, frozen=True, array_like=True):
    """The attempt won, and wrote this part of the result."""

    task: int
    number: int
    epoch: int
    node: Member
    part: OutputPart
    counts: Counts
    tally: Tally


class Ending(msgspec.Struct, frozen=True, array_like=True):
    """One attempt that failed through its own fault: where it ran, and the kind of error."""

    attempt: AttemptId
    node: Member
    kind: str
    suspect: Suspect | None = None

    @property
    def size_bytes(self) -> int:
        """The approximate size in a record."""
        suspect = 0 if self.suspect is None else suspect_bytes(self.suspect)
        return ENDING_BYTES + len(self.kind) + suspect


class FailureHistory(msgspec.Struct, frozen=True, array_like=True):
    """The failed attempts of a task: how they ended, and the input records that
    ended attempts and are now skipped. ``first``: see MapWin."""

    phase: str
    task: int
    endings: tuple[Ending, ...]
    known_bad: tuple[Suspect, ...]
    first: int = 0

    @property
    def size_bytes(self) -> int:
        """The approximate size in a record."""
        return sum(ending.size_bytes for ending in self.endings) + sum(
            map(suspect_bytes, self.known_bad)
        )


class Shard(msgspec.Struct, frozen=True, array_like=True):
    """The wins of neighbouring tasks; tasks without a win are missing.

    ``troubles`` are the tasks' failure histories, as many as fit into
    ``FAILURE_HISTORIES_BYTES_MAX``. They save the next master from finding out again. ``begun``
    counts the attempts at the tasks that the wins do not show.
    """

    maps: tuple[MapWin, ...] = ()
    finals: tuple[FinalWin, ...] = ()
    troubles: tuple[FailureHistory, ...] = ()
    begun: tuple[AttemptsBegun, ...] = ()

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, payload: bytes) -> Shard:
        """Decode a shard; no payload is an empty shard. Raises ProtocolError if it is damaged."""
        return _decoded(payload, cls) if payload else cls()


class JobEnd(msgspec.Struct, frozen=True, array_like=True):
    """How a job has ended: ``progress.phase`` is done, failed or cancelled.

    For a large result, ``parts`` is empty and ``parts_ref`` is the block with their list. A failed
    job has parts only if it streams. The fields after the metrics are for the job's history
    (``scheduling/history/``).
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
    timeline: Timeline = Timeline()  # a brief one
    owner: str = ""
    title: str = ""

    @property
    def has_results_inline(self) -> bool:
        """Whether the job has succeeded, and all its results are in here."""
        in_blocks = self.parts_ref is not None or any(part.ref for part in self.parts)
        has_skipped = self.tally.records_skipped or self.tally.keys_skipped
        return self.failure is None and not (in_blocks or has_skipped)


class StageEnd(msgspec.Struct, frozen=True, array_like=True):
    """The output of a stage that is not its job's last, as it is stored in a block.

    ``progress``, ``tally`` and ``figures`` include all earlier stages. ``batched_items`` is the sum
    of those of its parts; 0 if they were not counted.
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
        """Decode the end of a stage. Raises ProtocolError if it is damaged."""
        return _decoded(data, cls)


class JobState(msgspec.Struct, frozen=True, array_like=True):
    """The job's own record.

    ``cuts`` are the ends of the reduce tasks' ranges of partitions, or None until they are cut.
    ``cancel`` is the reason why a client wants the job to end, or "". ``stages`` are the blocks
    with the ends of the stages that are done; ``cuts`` belong to the next one. Its shards
    begin with ``shard_members``, since the job's first members may be gone by then.
    ``calls_reserved``: the most calls that masters have granted in it (``call_budget.py``).
    ``had_gpus``: whether the job has had a node with the GPUs that it needs (``stall_timeout.py``).
    ``fetched_at_s``: when a client first fetched or saved all results, in seconds since 1970, or 0.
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
        """Decode a job's state; no payload is a new job. Raises ProtocolError if it is damaged."""
        return _decoded(payload, cls) if payload else cls()


def suspect_bytes(suspect: Suspect) -> int:
    """The approximate size in a record; more if there are characters of several bytes."""
    bad = suspect.bad
    return sum(map(len, (suspect.cause, bad.where, bad.record, bad.error))) + 50


def _decoded(payload: bytes, kind: type[T]) -> T:
    try:
        return msgpack_decoder(kind).decode(payload)
    except msgspec.MsgspecError as error:
        raise ProtocolError(f"a job's record holds no {kind.__name__}: {error}") from error


def part_bytes(part: OutputPart) -> int:
    """The size of an output part in a message, with some reserve."""
    columns = sum(len(side) + len(field.encode()) + 8 for side, field in part.columns)
    return 200 + len(part.inline) + columns


def parts_from(first: int, parts: tuple[OutputPart, ...]) -> tuple[OutputPart, ...]:
    """As many parts from number ``first`` on as fit into one message together, at least one."""
    sizes = accumulate(map(part_bytes, parts[first:]))
    count = sum(1 for size in sizes if size <= STATUS_BYTES_MAX)
    return parts[first : first + max(1, count)]


def encode_parts(parts: tuple[OutputPart, ...]) -> bytes:
    """Encode the block that lists a large result's parts."""
    return msgspec.msgpack.encode(parts)


def decode_parts(data: bytes) -> tuple[OutputPart, ...]:
    """Decode the list of a result's parts. Raises ProtocolError if it is damaged."""
    try:
        return msgpack_decoder(tuple[OutputPart, ...]).decode(data)
    except msgspec.MsgspecError as error:
        raise ProtocolError(f"a list of a result's parts cannot be read: {error}") from error


def maps_per_shard(partitions: int) -> int:
    return max(1, min(MAPS_PER_SHARD_MAX, CELLS_PER_SHARD // max(1, partitions)))


def map_shard(number: int) -> str:
    """The label of a shard of map tasks."""
    return f"maps/{number}"


def final_shard(number: int) -> str:
    """The label of a shard of the tasks that make the result."""
    return f"finals/{number}"


def shard_labels(map_tasks: int, final_tasks: int, partitions: int) -> Iterator[str]:
    """The labels of all shards of a job with the given numbers of tasks."""
    for number in range(-(-map_tasks // maps_per_shard(partitions))):
        yield map_shard(number)
    for number in range(-(-final_tasks // FINALS_PER_SHARD)):
        yield final_shard(number)
