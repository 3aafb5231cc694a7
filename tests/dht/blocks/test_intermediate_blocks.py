"""Data between stages is stored on few members, and repair keeps it that way."""

import pytest

from map_reduce.dht.blocks.anti_entropy import (
    ArcPlan,
    PlannedFetch,
    PlannedSend,
    _cap_intermediate_copies,
)
from map_reduce.dht.blocks.effects import AdoptBlock, LoadPiece
from map_reduce.dht.blocks.transfer import store
from map_reduce.dht.transport import Ask
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import Refused, Unreachable
from map_reduce.messages import AttemptId, BlockRef, ChunkStored, Rejected, names
from map_reduce.messages.identifiers import Address, Member

LINE = [Member(Address(f"n{number}", 1), 1) for number in range(7)]
ATTEMPT = AttemptId("0" * 64, "map", 3, 0, stage=1)
REF = BlockRef(names.result(ATTEMPT, 2, intermediate=True), 1, b"")


def holders_of(ref, members=7, me=None, full=(), silent=()):
    def execute(effect):
        if isinstance(effect, Ask):
            return Rejected("full") if effect.peer in full else ChunkStored(True)
        if isinstance(effect, AdoptBlock) and me in full:
            raise Refused("full")
        return b"x" if isinstance(effect, LoadPiece) else None

    stored = perform(store(ref, LINE[:members], replicas=5, me=me, silent=silent), execute)
    return [LINE.index(member) for member in stored.holders]


def test_copy_count_depends_on_cluster_size():
    assert [len(holders_of(REF, members)) for members in range(1, 8)] == [1, 2, 2, 2, 3, 3, 3]


def test_blocks_named_by_earlier_releases_are_fully_replicated():
    assert holders_of(BlockRef(f"{ATTEMPT.job_id}/result/1-3.1.0~2", 1, b"")) == [0, 1, 2, 3, 4]
    assert names.is_block(REF.name)
    assert REF.name.startswith(tuple(names.stage_prefixes(ATTEMPT.job_id, (), [1])))


def test_writer_keeps_copy_only_if_in_replica_group():
    assert holders_of(REF, me=LINE[4]) == [0, 1, 4]
    assert holders_of(REF, me=LINE[5]) == [0, 1, 2]


def test_full_or_unresponsive_members_are_replaced_by_other_members():
    assert holders_of(REF, full=LINE[:1], silent=LINE[1:2]) == [2, 3, 4]
    assert holders_of(REF, me=LINE[0], full=LINE[:2]) == [2, 3, 4]
    with pytest.raises(Unreachable, match="only 2 of 5"):
        holders_of(REF, full=LINE[:3])


def test_repair_creates_only_missing_copies():
    def plan(*sources):
        sends = tuple(PlannedSend(REF, peer) for peer in LINE[1:5] if peer not in sources)
        return _cap_intermediate_copies(ArcPlan((), (PlannedFetch(REF, sources),), sends, ()), 4, 3)

    assert plan(*LINE[2:5]) == ArcPlan((), (), (), (), ((LINE[1], (REF,)),))
    assert plan(*LINE[3:5]).sends == ()
    assert plan(LINE[4]).sends == (PlannedSend(REF, LINE[1], (LINE[2], LINE[3])),)
