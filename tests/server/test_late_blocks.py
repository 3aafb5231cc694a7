"""Deleting a job also deletes a block that is still being written."""

from types import SimpleNamespace

from map_reduce.dht.blocks.deletions import DeletedJobs
from map_reduce.dht.blocks.store import MemoryBlockStore
from map_reduce.dht.blocks.writer import BlockWriter
from map_reduce.dht.transport.peers import perform
from map_reduce.messages import BlockRef, EndedJob, PutChunk
from map_reduce.messages.identifiers import digest_of
from map_reduce.server.handlers import block_handlers


def test_block_written_during_job_deletion_is_deleted_too():
    store, deletions = MemoryBlockStore(), DeletedJobs(lambda: 0.0)
    repair = SimpleNamespace(refuses=lambda ref: None, handle=None, deletions=deletions)

    def write_late(effect):
        deletions.record(EndedJob("deleted", blocks=True))
        return effect.call()

    writer = BlockWriter(store, repair.refuses, repair.deletions, None)
    handlers = block_handlers(
        writer, repair, lambda steps: perform(steps, write_late), submit=print
    )
    for job_id in ("deleted", "running"):
        handlers[PutChunk](PutChunk(BlockRef(f"{job_id}/result/0", 1, digest_of(b"x")), 0, b"x"))
    assert [ref.name for ref in store.refs()] == ["running/result/0"]
