"""The master's journal writes a job's state to replicated records, despite replica failures."""

from __future__ import annotations

from unittest import mock

import msgspec
import pytest
from record_ring import GONE_AFTER_S, Clock, RecordRing

from map_reduce.dht.records.lease import Lease
from map_reduce.dht.records.record import Birth
from map_reduce.dht.records.repair_plan import TURN_S
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import Unreachable
from map_reduce.messages import (
    AttemptsBegun,
    BlockRef,
    Counts,
    Functions,
    InlineItems,
    JobSpec,
    OutputPart,
    Progress,
    Tally,
)
from map_reduce.scheduling.effects import StoreBlock
from map_reduce.scheduling.jobs.effects import Commit
from map_reduce.scheduling.jobs.events import LedgerContents
from map_reduce.scheduling.jobs.stored_state import (
    FailureHistory,
    FinalWin,
    JobEnd,
    JobState,
    MapWin,
    Shard,
    decode_parts,
    part_bytes,
    shard_labels,
)
from map_reduce.scheduling.master import journal as journal_module
from map_reduce.scheduling.master.journal import (
    CREATE_SHARDS_AFTER_S,
    CREATE_SHARDS_RETRY_S,
    SHARDS_PER_ROUND_MAX,
    FencedError,
    Journal,
)
from map_reduce.scheduling.master.leases import JobLease, LeasePolicy
from map_reduce.server.driver import ThreadDriver

PARTITIONS = 130


@pytest.fixture
def ring():
    with RecordRing(5, members_max=5) as made:
        yield made


def spec_of(ring, splits=600, partitions=PARTITIONS):
    birth = Birth(b"about", b"nonce", tuple(node.own.me for node in ring.nodes[:5]))
    return birth, JobSpec(
        job_id=birth.name,
        birth=birth.encode(),
        name="a job",
        functions=Functions(b"", None, b""),
        combines=False,
        splits=tuple(InlineItems(b"", 1, number, False) for number in range(splits)),
        partitions=partitions,
        readers=(),
        input_bytes=0,
        python="",
        submitted_at_s=0.0,
    )


class Writer:
    """Wraps a journal, and runs its operations synchronously on a node's record service."""

    def __init__(self, records, birth, me):
        self.clock = Clock()
        self.journal = Journal(self.clock, birth, me, JobLease(LeasePolicy(1.5)))
        self.blocks = mock.Mock()
        self._driver = ThreadDriver(None, records, self.blocks, None)

    def __getattr__(self, name):
        steps = getattr(self.journal, name)
        return lambda *args: self._driver.finish(steps(*args))


def master_of(ring, birth, spec, node, seen_epoch=0):
    writer = Writer(node.records, birth, node.me)
    writer.claim(seen_epoch)
    writer.journal.start_stage(0, len(spec.splits), spec.partitions)
    return writer, writer.clock


def written(ring, birth, spec):
    """The labels of shards that have a value."""
    count = len(spec.splits) if len(spec.splits) > 1 else 0
    every = shard_labels(count, spec.partitions, spec.partitions)
    return [label for label in every if ring.client.read(birth.record(label)).value is not None]


def of_shards(number, *names):
    return Commit(number, tuple((name, Shard()) for name in names), None, None, ())


def test_short_job_writes_only_non_empty_shards(ring):
    birth, spec = spec_of(ring)
    journal, clock = master_of(ring, birth, spec, ring.nodes[0])
    journal.write(of_shards(1, "maps/0"))
    clock.now += CREATE_SHARDS_AFTER_S / 2
    journal.renew()
    assert written(ring, birth, spec) == ["maps/0"]
    clock.now += CREATE_SHARDS_AFTER_S
    end = JobEnd(Progress("done"))
    journal.write(Commit(2, (), None, end, ()))
    assert written(ring, birth, spec) == ["maps/0"]


def test_long_job_creates_all_shards_in_batches(ring):
    birth, spec = spec_of(ring, splits=20 * 252, partitions=PARTITIONS)
    every = [*shard_labels(len(spec.splits), PARTITIONS, PARTITIONS)]
    assert len(every) > SHARDS_PER_ROUND_MAX + 2
    journal, clock = master_of(ring, birth, spec, ring.nodes[0])
    clock.now += CREATE_SHARDS_AFTER_S
    journal.renew()
    assert written(ring, birth, spec) == every[:SHARDS_PER_ROUND_MAX]
    # Writes must create shards too, because a master that keeps writing never calls ``renew``.
    journal.write(of_shards(1, "maps/1"))
    assert written(ring, birth, spec) == every


def test_reduce_partitioning_survives_takeover(ring):
    birth, spec = spec_of(ring)
    journal, _ = master_of(ring, birth, spec, ring.nodes[0])
    journal.write(Commit(1, (), (PARTITIONS,), None, ()))
    journal.resign()
    second, _ = master_of(ring, birth, spec, ring.nodes[1], seen_epoch=1)
    assert second.read_ledger(len(spec.splits), spec.partitions).cuts == (PARTITIONS,)


@pytest.mark.long
def test_job_survives_loss_of_all_initial_record_members(ring):
    birth, spec = spec_of(ring)
    journal, clock = master_of(ring, birth, spec, ring.nodes[0])
    clock.now += CREATE_SHARDS_AFTER_S
    journal.renew()
    for number in range(6, 11):
        ring.add(number)
        ring.lose(ring.nodes[0])
        ring.run_repair(GONE_AFTER_S + 6 * TURN_S)
    assert not {node.own.me for node in ring.nodes} & set(birth.members)
    later, _ = master_of(ring, birth, spec, ring.nodes[0], seen_epoch=1)
    later.read_ledger(len(spec.splits), spec.partitions)
    later.write(of_shards(1, "maps/2", "finals/2"))
    assert set(written(ring, birth, spec)) >= {"maps/2", "finals/2"}


def test_shard_creation_is_idempotent_and_new_master_fences_old_master(ring):
    birth, spec = spec_of(ring)
    first, clock = master_of(ring, birth, spec, ring.nodes[0])
    batch = of_shards(1, "maps/0")
    shard = Shard(troubles=())
    first.write(msgspec.structs.replace(batch, shards=(("maps/0", shard),)))
    before = ring.client.read(birth.record("maps/0"))
    clock.now += CREATE_SHARDS_AFTER_S
    first.renew()
    assert ring.client.read(birth.record("maps/0")) == before
    later, later_clock = master_of(ring, birth, spec, ring.nodes[1], seen_epoch=1)
    later_clock.now += CREATE_SHARDS_AFTER_S
    later.renew()
    assert Lease.decode(ring.client.read(birth.record("finals/0")).value).epoch == 2
    with pytest.raises(FencedError):
        first.write(of_shards(2, "finals/0"))


class Refusing:
    """Wraps a record service, and makes one record unreachable."""

    def __init__(self, records, name):
        self.name = name
        self._records = records

    def change(self, record, change, within_s):
        if record.name == self.name:
            raise Unreachable("for a test")
        return self._records.change(record, change, within_s=within_s)


def test_failed_shard_creation_does_not_block_job_and_is_retried_later(ring):
    birth, spec = spec_of(ring)
    records = Refusing(ring.nodes[0].records, birth.record("maps/1").name)
    journal = Writer(records, birth, ring.nodes[0].me)
    clock = journal.clock
    journal.claim(0)
    journal.journal.start_stage(0, len(spec.splits), spec.partitions)
    clock.now += CREATE_SHARDS_AFTER_S
    journal.write(of_shards(1, "maps/0"))
    assert written(ring, birth, spec) == ["maps/0"]
    records.name = ""
    journal.renew()
    assert written(ring, birth, spec) == ["maps/0"], "it is not tried again at once"
    clock.now += CREATE_SHARDS_RETRY_S
    journal.renew()
    assert len(written(ring, birth, spec)) == 6


def test_lease_renewal_increments_record_version(ring):
    birth, spec = spec_of(ring)
    journal, clock = master_of(ring, birth, spec, ring.nodes[0])
    before = ring.client.read(birth.record())
    clock.now += CREATE_SHARDS_AFTER_S / 2
    journal.renew()
    after = ring.client.read(birth.record())
    assert after.version == before.version + 1
    assert Lease.decode(after.value).epoch == 1
    assert journal.journal.wrote_s == clock.now


def test_resigning_clears_master_and_lease_in_record(ring):
    birth, spec = spec_of(ring)
    journal, _ = master_of(ring, birth, spec, ring.nodes[0])
    assert Lease.decode(ring.client.read(birth.record()).value).master is not None
    journal.resign()
    lease = Lease.decode(ring.client.read(birth.record()).value)
    assert (lease.epoch, lease.master, lease.lease_s) == (1, None, 0.0)


def test_shards_survive_if_master_resigns_and_original_members_leave():
    with RecordRing(3) as ring:
        birth, spec = spec_of(ring)
        master_of(ring, birth, spec, ring.nodes[0])[0].resign()
        for _ in range(2):
            ring.nodes[0].repair.leave(60)
            ring.lose(ring.nodes[0])
            ring.accept()
            ring.run_repair(GONE_AFTER_S + 6 * TURN_S)
        last, _ = master_of(ring, birth, spec, ring.nodes[0], seen_epoch=1)
        assert last.read_ledger(len(spec.splits), spec.partitions).maps == ()
        last.write(of_shards(1, "finals/0"))


def test_journal_reports_unwritten_shards_until_all_are_written(ring):
    birth, spec = spec_of(ring, splits=20 * 252)
    journal, clock = master_of(ring, birth, spec, ring.nodes[0])
    clock.now += CREATE_SHARDS_AFTER_S
    for _ in range(2):
        assert journal.journal.unwritten_on == birth.members
        journal.renew()
    assert journal.journal.unwritten_on == ()


def test_shards_for_next_stage_are_created_on_current_replicas(ring):
    birth, spec = spec_of(ring)
    journal, clock = master_of(ring, birth, spec, ring.nodes[0])
    journal.journal.start_stage(1, len(spec.splits), spec.partitions)
    journal.blocks.put.return_value = BlockRef("the end", 0, b"")
    staying = birth.members[:3]
    ring.nodes[1].records.reconfigure(birth.record(), staying)
    journal.write(Commit(1, (), None, None, (), stage_end=mock.Mock()))
    assert journal.journal.unwritten_on == staying
    journal.journal.start_stage(2, len(spec.splits), spec.partitions)
    clock.now += CREATE_SHARDS_AFTER_S
    journal.renew()
    assert ring.client.read(birth.record("stage/2/maps/0")).born == staying


def test_journal_operations_are_mutually_exclusive(ring):
    birth, spec = spec_of(ring)
    journal, _ = master_of(ring, birth, spec, ring.nodes[0])
    first, second = journal.journal.write(of_shards(1, "maps/0")), journal.journal.resign()
    assert first.send(next(first).lock.acquire()).record.name.endswith("maps/0")
    turn = next(second).lock
    assert not turn.acquire(blocking=False)
    # Closing the operation releases the lock, as success or failure would.
    first.close()
    assert turn.acquire(blocking=False)


def test_fenced_master_cannot_read_ledger(ring):
    birth, spec = spec_of(ring)
    first, _ = master_of(ring, birth, spec, ring.nodes[0])
    second, _ = master_of(ring, birth, spec, ring.nodes[1], seen_epoch=1)
    assert second.read_ledger(len(spec.splits), spec.partitions).maps == ()
    with pytest.raises(FencedError, match="epoch 2"):
        first.read_ledger(len(spec.splits), spec.partitions)


def test_long_lists_of_final_state_move_to_blocks_only_above_their_limits(ring, monkeypatch):
    birth, spec = spec_of(ring, splits=1, partitions=1)
    writer, _ = master_of(ring, birth, spec, ring.nodes[0])
    part, block = OutputPart(1, b"data", None), BlockRef("bad", 1, b"")
    monkeypatch.setattr(journal_module, "PARTS_BYTES_MAX", part_bytes(part))
    monkeypatch.setattr(journal_module, "BAD_BLOCKS_MAX", 1)
    stored = {}

    def execute(effect):
        if isinstance(effect, StoreBlock):
            stored[effect.name] = effect.data
            return BlockRef(effect.name, len(effect.data), b"")
        return writer._driver.finish(wait_for(effect))

    def wait_for(effect):
        return (yield effect)

    for count in (1, 2):
        end = JobEnd(Progress("done"), (part,) * count, tally=Tally(bad_blocks=(block,) * count))
        perform(writer.journal.write(Commit(count, (), None, end, ())), execute)
        ending = writer.journal.state.ending
        assert (ending.parts, ending.tally.bad_blocks) == (
            ((part,), (block,)) if count == 1 else ((), ())
        )
    assert decode_parts(stored[ending.parts_ref.name]) == end.parts
    assert stored[ending.tally.bad_list.name] == msgspec.msgpack.encode(end.tally.bad_blocks)


def test_new_master_reads_all_entries_of_all_shards(ring):
    birth, spec = spec_of(ring, splits=300)
    me = ring.nodes[0].me
    maps = tuple(MapWin(n, 0, 1, me, "output", (), Counts(), Tally()) for n in range(4))
    part = OutputPart(0, b"", None)
    finals = tuple(FinalWin(n, 0, 1, me, part, Counts(), Tally()) for n in range(4))
    histories = tuple(FailureHistory("map", n, (), ()) for n in range(4))
    begun = tuple(AttemptsBegun("map", n, 0, 1, 2) for n in range(4))
    shards = tuple(
        (label, Shard((maps[n],), (finals[n],), (histories[n],), (begun[n],)))
        for n, label in enumerate(["maps/0", "maps/1", "finals/0", "finals/1"])
    )
    cuts = tuple(range(2, PARTITIONS + 1, 2))
    first, _ = master_of(ring, birth, spec, ring.nodes[0])
    first.write(Commit(1, shards, cuts, None, ()))
    first.write(Commit(2, (), None, None, (), calls_reserved=9))
    second, _ = master_of(ring, birth, spec, ring.nodes[1], seen_epoch=1)
    contents = second.read_ledger(len(spec.splits), spec.partitions)
    assert contents == LedgerContents(cuts, maps, finals, histories, begun, 9)


def test_reservation_and_gpu_flag_survive_later_writes_and_takeover(ring):
    birth, spec = spec_of(ring, splits=2, partitions=2)
    first, _ = master_of(ring, birth, spec, ring.nodes[0])
    first.journal.had_gpus = True
    first.write(Commit(1, (), None, None, (), calls_reserved=9))
    first.write(Commit(2, (), (2,), None, ()))
    second, _ = master_of(ring, birth, spec, ring.nodes[1], seen_epoch=1)
    assert second.renew() == JobState((2,), calls_reserved=9, had_gpus=True)
    with pytest.raises(FencedError):
        master_of(ring, birth, spec, ring.nodes[2], seen_epoch=1)
