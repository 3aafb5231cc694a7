"""Builds a node's request handlers for blocks and records. Simulated nodes use them too."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from map_reduce.dht.blocks.deletions import DeletedJobs
from map_reduce.dht.blocks.effects import UseDisk
from map_reduce.dht.blocks.writer import BlockWriter
from map_reduce.errors import BlockMissingError, Refused
from map_reduce.messages import (
    BlockChunk,
    BlockRef,
    ChunkStored,
    CompareArc,
    DamagedBlock,
    Done,
    EndedJob,
    EndJob,
    FindMissingBlocks,
    GetArcs,
    GetChunk,
    Message,
    NoBlock,
    PutChunk,
    Rejected,
    names,
)
from map_reduce.messages.records import (
    AcceptRecord,
    GetRecord,
    GetReplica,
    ListRecords,
    PrepareRecord,
    RecordTombstoned,
)
from map_reduce.server.job_handlers import RequestTable

# At run time, a node imports only one of these two modules.
if TYPE_CHECKING:
    from map_reduce.dht.blocks.repair import BlockRepair
    from map_reduce.server.standalone import StandaloneRepair


DiskSteps = Generator[UseDisk, Any, Message]


def block_handlers(
    writer: BlockWriter,
    repair: BlockRepair | StandaloneRepair,
    carry_out: Callable[[DiskSteps], Any],
    *,
    submit: Callable[[str, BlockRef], object],
    add_to_history: Callable[[Sequence[bytes]], object] = lambda lines: None,
) -> RequestTable:
    """Return the handlers for block requests and for EndJob, which deletes a job's blocks.

    Args:
        carry_out: converts a procedure that uses the disk into the handler's return value.
        submit: starts a job once its specification has been received.
        add_to_history: adds entries for finished jobs to the history.
    """

    def put_chunk(message: PutChunk) -> DiskSteps:
        try:
            is_complete = yield from writer.put_chunk(message.ref, message.offset, message.data)
        except Refused as error:
            return Rejected(str(error))
        if is_complete and message.starts_job and repair.deletions.of(message.ref.name) is None:
            submit(names.get_job_id(message.ref.name), message.ref)
        return ChunkStored(is_complete)

    def get_piece(message: GetChunk) -> DiskSteps:
        read = partial(
            writer.store_for_block(message.name).read,
            message.name,
            message.offset,
            message.length_bytes,
        )
        try:
            return BlockChunk(*(yield UseDisk(read)))
        except BlockMissingError:
            return NoBlock(message.name)

    def end_job(message: EndJob) -> Message:
        if message.past:
            add_to_history([message.past])
        repair.ended(EndedJob(message.job_id, message.blocks))
        return Done()

    return {
        PutChunk: lambda m: carry_out(put_chunk(m)),
        GetChunk: lambda m: carry_out(get_piece(m)),
        EndJob: end_job,
        **dict.fromkeys((CompareArc, GetArcs, FindMissingBlocks, DamagedBlock), repair.handle),
    }


def record_handlers(keep: Callable[[Any], Any], deletions: DeletedJobs) -> RequestTable:
    """Return the handlers for record requests. ``keep`` is the local replica's request handler."""

    def handle_job_record(message: GetRecord | PrepareRecord | AcceptRecord) -> Any:
        if deletions.is_forgotten(names.get_job_id(message.name)):
            # Unlike a rejection, this response is final, so a late writer does not retry.
            return RecordTombstoned()
        return keep(message)

    return {
        **dict.fromkeys((GetReplica, ListRecords), keep),
        **dict.fromkeys((GetRecord, PrepareRecord, AcceptRecord), handle_job_record),
    }
