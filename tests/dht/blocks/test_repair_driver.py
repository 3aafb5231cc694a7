"""The block repair loop: scheduling, rate limiting and failure handling."""

from __future__ import annotations

import itertools

import msgspec
import pytest

from map_reduce.dht.blocks.repair import LATE_INTERVALS, BlockRepair, RateLimit, RepairPace
from map_reduce.dht.blocks.store import MemoryBlockStore
from map_reduce.dht.blocks.transfer import fetch
from map_reduce.dht.transport.effects import Sleep
from map_reduce.dht.transport.peers import Peers, perform
from map_reduce.errors import BlockMissingError, MapReduceError, Unreachable
from map_reduce.messages import (
    BlockChunk,
    BlockRef,
    Busy,
    ChunkStored,
    CompareArc,
    DamagedBlock,
    Done,
    EndedJob,
    EndJob,
    FindMissingBlocks,
    FindSuccessor,
    GetChunk,
    MissingBlocks,
    NoBlock,
    PutChunk,
    Rejected,
    Route,
)
from map_reduce.messages.identifiers import (
    CHUNK_BYTES,
    Address,
    Member,
    digest_of,
    distance,
    identifier_of,
)

MEMBERS = sorted(
    (Member(Address("n", port), 1) for port in range(1, 4)), key=lambda m: m.identifier
)
ME, SECOND, THIRD = MEMBERS
PACE = RepairPace(settle_s=1.0, interval_s=100.0, bytes_per_s_max=1e12, handover_s_max=5.0)


def block(name, content=b"hello"):
    return BlockRef(name, len(content), digest_of(content))


def owner_of(name):
    place = identifier_of(name)
    return min(MEMBERS, key=lambda member: distance(place, member.identifier))


def name_owned_by(member):
    names = map("a/input/{}".format, itertools.count())
    return next(name for name in names if owner_of(name) == member)


class Clock:
    def __init__(self):
        self.seconds = 0.0

    def now_s(self):
        return self.seconds


class Node:
    """A minimal node with a block store and a repair service."""

    def __init__(self, net, me, pace):
        self.net, self.me = net, me
        self.store = MemoryBlockStore()
        peers = Peers(net, timeout_s=1, me=me, handler=lambda request: self.answer(request.body))
        self.ended = []
        self.repair = BlockRepair(
            peers=peers,
            view=lambda: net.views[me],
            store=self.store,
            clock=net.clock,
            replicas=5,
            pace=pace,
            end_job=self.end_job,
        )

    def end_job(self, job_id, blocks):
        self.ended.append((job_id, blocks))
        self.store.delete_prefix(f"{job_id}/" if blocks else f"{job_id}/input/")

    def perform(self, procedure):
        return perform(self.repair._translate_procedure(procedure), self.repair._execute)

    def put(self, name, content=b"hello"):
        ref = block(name, content)
        self.store.put_chunk(ref, 0, content)
        return ref

    def answer(self, body):
        repair = self.repair
        match body:
            case CompareArc() | FindMissingBlocks() | DamagedBlock():
                return repair.handle(body)
            case EndJob(job_id, blocks):
                repair.ended(EndedJob(job_id, blocks))
                return Done()
            case FindSuccessor(target):
                place = int.from_bytes(target, "big")
                line = sorted(self.net.alive, key=lambda m: distance(place, m.identifier))
                return Route(line[0] == self.me, tuple(line))
            case PutChunk(ref, offset, data):
                try:
                    return repair.refuses(ref) or ChunkStored(
                        self.store.put_chunk(ref, offset, data)
                    )
                except MapReduceError as error:
                    return Rejected(str(error))
            case GetChunk(name, offset, length_bytes):
                try:
                    return BlockChunk(*self.store.read(name, offset, length_bytes))
                except BlockMissingError:
                    return NoBlock(name)


class Net:
    """A fake transport that connects three nodes, and records all requests."""

    def __init__(self, pace=PACE):
        self.clock = Clock()
        self.alive = list(MEMBERS)
        self.views = {}
        self.show()
        self.nodes = {member.address: Node(self, member, pace) for member in MEMBERS}
        self.asked = []
        self.replies = {}
        self.delay_s = 0.0

    def show(self):
        """Update each member's view of its neighbours to match ``alive``."""
        for at, member in enumerate(self.alive):
            others = (*self.alive[at + 1 :], *self.alive[:at])
            self.views[member] = (self.alive[at - 1], others or (member,))

    def __getitem__(self, member):
        return self.nodes[member.address]

    def call(self, peer, request, timeout_s):
        self.asked.append((peer, request.body))
        self.clock.seconds += self.delay_s
        if all(member.address != peer for member in self.alive):
            raise Unreachable(f"{peer} does not answer")
        if type(request.body) in self.replies:
            return self.replies[type(request.body)]
        return self.nodes[peer].answer(request.body)

    def count(self, kind):
        return sum(isinstance(body, kind) for _, body in self.asked)

    def look(self, member=ME):
        """Advance the clock past the repair interval, and run a repair step on one node."""
        self.clock.seconds += PACE.interval_s + 1
        self[member].repair.step()


@pytest.fixture
def net():
    return Net()


def test_repair_restores_all_copies(net):
    mine = net[ME].put("a/input/0")
    theirs = [net[THIRD].put(f"b/input/{number}", bytes(number)) for number in range(20)]
    for _ in range(2):
        for member in MEMBERS:
            net.look(member)
    for member in MEMBERS:
        assert set(net[member].store.refs()) == {mine, *theirs}
        for ref in theirs:
            assert net[member].store.read(ref.name, 0, 100)[0] == bytes(ref.size_bytes)
    moved = sum(net[member].repair.bytes_moved for member in MEMBERS)
    assert moved == 2 * sum(ref.size_bytes for ref in (mine, *theirs))


def test_owner_counts_under_replicated_blocks(net):
    for _ in range(2):
        net[THIRD].put(name_owned_by(ME))
        net[ME].put(name_owned_by(THIRD))
    counted = []
    for _ in range(2):
        net.look()
        counted.append(net[ME].repair.short)
    assert counted == [1, 0]


def test_large_blocks_are_transferred_in_chunks(net):
    content = bytes(range(256)) * (2 * CHUNK_BYTES // 256) + b"end"
    ref = net[SECOND].put("a/input/0", content)
    for member in MEMBERS:
        net.look(member)
    net.look(SECOND)
    assert all(net[member].store.refs() == (ref,) for member in MEMBERS)
    assert net[ME].store.read(ref.name, 0, len(content))[0] == content


def test_repair_waits_until_neighbours_are_stable(net):
    net.look()
    net.asked.clear()
    net.views[ME] = (SECOND, (SECOND, THIRD))
    net[ME].repair.step()
    net.clock.seconds += 0.9
    net[ME].repair.step()
    assert net.asked == []
    net.clock.seconds += 0.2
    net[ME].repair.step()
    assert net.count(CompareArc) == 2


def test_repair_eventually_runs_even_if_neighbours_keep_changing(net):
    net.look()
    net.asked.clear()
    for number in range(100):
        net.views[ME] = (MEMBERS[1 + number % 2], net.views[ME][1])
        net.clock.seconds += 0.5
        net[ME].repair.step()
        if net.asked:
            break
    assert 18 <= number <= 22


def test_idle_ring_is_repaired_periodically(net):
    net.look()
    net.asked.clear()
    for _ in range(99):
        net.clock.seconds += 1
        net[ME].repair.step()
    assert net.asked == []
    net.clock.seconds += 2
    net[ME].repair.step()
    assert net.count(CompareArc) == 2


def test_missing_blocks_query_triggers_early_repair(net):
    net.look()
    net.asked.clear()
    net[ME].answer(FindMissingBlocks((block("a/input/0"),)))
    net.clock.seconds += 1.5
    net[ME].repair.step()
    assert net.count(CompareArc) == 2


def test_unresponsive_node_is_retried_with_backoff(net):
    net.alive.remove(SECOND)
    looks = []
    for _ in range(300):
        net.clock.seconds += 1
        net[ME].repair.step()
        if net.asked:
            looks.append(net.clock.seconds)
        net.asked.clear()
    gaps = [later - earlier for earlier, later in itertools.pairwise(looks)]
    assert gaps[:3] == sorted(gaps[:3])
    assert gaps[0] <= 3
    assert gaps[-1] >= 64


def test_failed_repair_pass_is_retried(net, monkeypatch):
    def fail(*given):
        raise OSError("a defect")

    monkeypatch.setattr(net, "call", fail)
    with pytest.raises(OSError, match="defect"):
        net.look()
    monkeypatch.undo()
    net.asked.clear()
    net.look()
    assert net.count(CompareArc) == 2


@pytest.mark.parametrize("place", [(None, ()), (None, (SECOND, THIRD)), (THIRD, ())])
def test_node_without_ring_position_sends_no_requests(net, place):
    net.views[ME] = place
    net[ME].repair.step()
    net.look()
    assert net.asked == []


def test_unresponsive_source_is_tried_once_per_pass(net):
    for number in range(50):
        net[SECOND].put(f"a/input/{number}")
    net.replies[GetChunk] = None
    original = net.call

    def call(peer, request, timeout_s):
        if isinstance(request.body, GetChunk):
            net.asked.append((peer, request.body))
            raise Unreachable("silent")
        return original(peer, request, timeout_s)

    net.call = call
    net.look()
    assert net.count(GetChunk) == 1


def test_peer_that_rejects_blocks_is_skipped_for_rest_of_pass(net):
    for number in range(500):
        net[ME].put(f"a/input/{number}")
    net.replies[PutChunk] = Rejected("the disk is full")
    net.look()
    assert net.count(PutChunk) <= 2


def test_persistent_repair_failure_is_reported_until_resolved(net):
    # Store enough blocks that this node owns some of them.
    for number in range(50):
        net[ME].put(f"a/input/{number}")
    net.replies[PutChunk] = Rejected("the disk is full")
    for looks in range(LATE_INTERVALS + 2):
        assert bool(net[ME].repair.describe_delay()) == (looks > LATE_INTERVALS)
        net.look()
    assert "the disk is full" in net[ME].repair.describe_delay()
    del net.replies[PutChunk]
    net.look()
    assert net[ME].repair.describe_delay() == ""


def test_source_with_damaged_copy_is_notified_and_skipped(net):
    ref = net[SECOND].put("a/input/0")
    net[THIRD].put("a/input/0")
    net[SECOND].store._whole[ref.name] = b"hallo"
    net[ME].perform(fetch(ref, [SECOND, THIRD], set()))
    assert net[ME].store.read(ref.name, 0, 9)[0] == b"hello"
    net.look(SECOND)
    assert net[SECOND].store.read(ref.name, 0, 9)[0] == b"hello"


@pytest.mark.parametrize("other", [b"hell", b"hello, and more"])
def test_source_with_wrong_block_length_is_skipped(net, other):
    ref = net[THIRD].put("a/input/0")
    net[SECOND].put("a/input/0", other)
    net[ME].perform(fetch(ref, [SECOND, THIRD], set()))
    assert net[ME].store.read(ref.name, 0, 99)[0] == b"hello"
    with pytest.raises(BlockMissingError, match=str(SECOND)):
        net[ME].perform(fetch(block("a/input/1"), [SECOND], set()))


def test_damaged_local_copy_is_detected_on_send_and_replaced(net):
    ref = net[ME].put(name_owned_by(ME))
    net[THIRD].put(ref.name)
    net[ME].store._whole[ref.name] = b"hallo"
    for _ in range(2):
        for member in MEMBERS:
            net.look(member)
    for member in MEMBERS:
        assert net[member].store.read(ref.name, 0, 9)[0] == b"hello"


def test_existing_blocks_are_verified_at_startup():
    net = Net()
    ref = net[ME].put("a/input/0")
    net[SECOND].put("a/input/0")
    net[ME].store._whole[ref.name] = b"hallo"
    old = net[ME]
    again = Node.__new__(Node)
    again.__dict__.update(old.__dict__)
    again.repair = BlockRepair(
        peers=Peers(net, timeout_s=1, me=ME, handler=lambda request: again.answer(request.body)),
        view=lambda: net.views[ME],
        store=old.store,
        clock=net.clock,
        replicas=5,
        pace=PACE,
        end_job=old.end_job,
    )
    again.repair.step()
    assert old.store.read(ref.name, 0, 9)[0] == b"hello"


def test_false_damage_report_does_not_delete_block(net):
    ref = net[ME].put("a/input/0")
    assert net[ME].answer(DamagedBlock(ref)) == Done()
    assert net[ME].answer(DamagedBlock(block("a/input/1"))) == Done()
    net[ME].repair.step()
    assert net[ME].store.refs() == (ref,)


def test_node_learns_of_missed_job_deletion_during_repair(net):
    net[SECOND].put("a/input/0")
    net[SECOND].put("a/spec")
    net[ME].answer(EndJob("a", True))
    for member in MEMBERS:
        net.look(member)
    assert ("a", True) in net[SECOND].ended
    assert not any(net[member].store.refs() for member in MEMBERS)
    assert net[ME].answer(PutChunk(block("a/spec"), 0, b"hello")) == net[ME].repair.refuses(
        block("a/spec")
    )


def test_repair_does_not_send_input_blocks_of_finished_job(net):
    net[ME].put(name_owned_by(ME))
    net[SECOND].answer(EndJob("a", False))
    net.look()
    assert net[ME].ended == [("a", False)]
    assert net.count(PutChunk) == 0


def test_leaving_node_hands_off_blocks_and_rejects_repair_requests(net):
    refs = {net[ME].put(f"a/input/{number}") for number in range(10)}
    net[ME].repair.hand_over()
    assert set(net[SECOND].store.refs()) == set(net[THIRD].store.refs()) == refs
    assert isinstance(net[ME].answer(FindMissingBlocks(tuple(refs))), Rejected)
    assert isinstance(net[ME].answer(CompareArc(bytes(20), bytes(20), b"")), Rejected)


def test_leaving_node_does_not_hand_off_input_blocks_of_finished_job(net):
    net[ME].put(name_owned_by(ME))
    net[SECOND].answer(EndJob("a", False))
    net[ME].repair.hand_over()
    assert net[ME].ended == [("a", False)]
    assert net.count(PutChunk) == 0


def test_only_node_of_ring_leaves_without_handoff(net):
    net[ME].put("a/input/0")
    net.views[ME] = (ME, (ME,))
    net[ME].repair.hand_over()
    assert net.asked == []


def test_nodes_leaving_together_do_not_wait_for_each_other(net):
    for member in MEMBERS:
        net[member].put("a/input/0")
        net[member].repair._planner.leaving = True
    net[ME].repair.hand_over()
    assert net.count(FindMissingBlocks) <= 4
    assert net.count(PutChunk) == 0


def test_handoff_stops_at_time_limit(net):
    for number in range(100):
        net[ME].put(f"a/input/{number}")
    net.delay_s = 0.5
    net[ME].repair.hand_over()
    assert net.clock.seconds <= PACE.handover_s_max + 2 * net.delay_s


def test_invalid_peer_responses_cause_no_block_loss(net):
    ref = net[ME].put("a/input/0")
    net.replies[CompareArc] = Busy()
    net.replies[FindMissingBlocks] = MissingBlocks((-1, 7), (), (), ())
    net.look()
    net[ME].repair.hand_over()
    assert net[ME].store.refs() == (ref,)


def test_rate_limit_bounds_bytes_per_second():
    clock = Clock()
    pace = RateLimit(1000, clock)
    for _ in range(11):
        clock.seconds += pace.take(500)
    assert clock.seconds == pytest.approx(5.0)
    # Idle time does not allow a later burst.
    clock.seconds += 100
    for _ in range(3):
        clock.seconds += pace.take(1000)
    assert clock.seconds == pytest.approx(107.0)


def test_repair_stopped_while_throttled_fetches_no_more_blocks():
    net = Net(msgspec.structs.replace(PACE, bytes_per_s_max=0.1))
    repair = net[ME].repair
    for number in range(3):
        net[SECOND].put(f"a/input/{number}")

    def carry_out(effect):
        if isinstance(effect, Sleep):
            repair.stop()
            return True
        return repair._execute(effect)

    net.clock.seconds += PACE.interval_s + 1
    perform(repair.steps(), carry_out)
    assert net.count(GetChunk) == 1


def test_repair_transfers_count_against_rate_limit(net, monkeypatch):
    waited = []
    monkeypatch.setattr(RateLimit, "take", lambda self, size: waited.append(size))
    net[ME].put("a/input/0", b"12345")
    net[SECOND].put("b/input/0", b"123")
    for member in MEMBERS:
        net.look(member)
    assert sorted(waited) == [3, 3, 5, 5]


def test_stopped_repair_sends_and_logs_nothing(net, caplog):
    for number in range(5):
        net[ME].put(f"a/input/{number}")
    net[ME].answer(DamagedBlock(block("a/input/0")))
    net[ME].repair.stop()
    net.look()
    assert net.count(PutChunk) == 0
    assert not caplog.records


class Remembered:
    """A fake deletion log that has entries from before a restart, and whose writes fail."""

    def __init__(self):
        self.added = []

    def known(self):
        return (EndedJob("old", True), 60.0), (EndedJob("ancient", True), 25 * 3600.0)

    def add(self, job):
        self.added.append(job)
        raise OSError("no space left on device")


def test_job_deletions_are_remembered_and_persisted_once(net, caplog):
    remembered = Remembered()
    repair = BlockRepair(
        peers=Peers(net, timeout_s=1, me=ME, handler=lambda request: None),
        view=lambda: net.views[ME],
        store=net[ME].store,
        clock=net.clock,
        replicas=5,
        pace=PACE,
        end_job=net[ME].end_job,
        ended_jobs=remembered,
    )
    assert repair.refuses(block("old/spec")) is not None
    assert repair.refuses(block("ancient/spec")) is None
    for blocks in (False, False, True, True):
        repair.ended(EndedJob("new", blocks))
    assert remembered.added == [EndedJob("new", False), EndedJob("new", True)]
    assert len(net[ME].ended) == 4, "that it cannot be written down stops nothing"
    assert len(caplog.records) == 1, "a full disk does not fill the log, too"


@pytest.mark.parametrize("puts", [1, 3, 1000])
def test_blocks_received_during_handoff_are_handed_off_or_rejected(net, puts):
    for member in MEMBERS:
        net[member].put("a/input/first")
    original, kept, numbers = net.call, [], iter(range(puts))

    def call(peer, request, timeout_s):
        number = next(numbers, None)
        if number is not None:
            ref = block(f"a/input/{number}")
            if isinstance(net[ME].answer(PutChunk(ref, 0, b"hello")), ChunkStored):
                kept.append(ref)
        return original(peer, request, timeout_s)

    net.call = call
    net[ME].repair.hand_over()
    assert isinstance(net[ME].answer(PutChunk(block("a/input/last"), 0, b"hello")), Rejected)
    assert kept
    # If blocks keep arriving, the handoff eventually stops before it is complete.
    if puts < 1000:
        assert set(kept) <= set(net[SECOND].store.refs()) & set(net[THIRD].store.refs())
