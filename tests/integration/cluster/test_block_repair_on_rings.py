"""Block repair on a ring after crashes, joins, departures, restarts and corruption."""

from __future__ import annotations

import logging
import random
from pathlib import Path
from unittest import mock

import pytest
from transport_in_memory import EMBEDDED, MemoryNetwork, MemoryTransport
from waiting import eventually

from map_reduce.dht.blocks.disk_store import SET_ASIDE
from map_reduce.dht.records.record import Birth
from map_reduce.messages import (
    AttemptId,
    BlockChunk,
    BlockRef,
    CheckWork,
    Done,
    EndJob,
    Functions,
    GetChunk,
    GetNode,
    NodeStatus,
    OrderBatch,
    Rejected,
    ResponseBatch,
    StartAttempt,
    TaskRules,
)
from map_reduce.messages.identifiers import distance, identifier_of
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.node import Node
from map_reduce.session.cluster import connect
from map_reduce.workers.pool.spawner import WorkerSpawner

pytestmark = pytest.mark.long

CLUSTER = ClusterConfig(stabilize_interval_s=0.05, dead_after_s=0.3, request_timeout_s=10)
"""The request timeout can be long, because dead nodes refuse connections immediately."""


class Ring:
    """An in-memory ring whose nodes can join and crash. Membership changes trigger repairs."""

    def __init__(self, size: int, folder: Path | None = None) -> None:
        self.network = MemoryNetwork()
        self.folder = folder
        self.transports: dict[Node, MemoryTransport] = {}
        for number in range(size):
            self.start(number)
        self.access = connect([self.nodes[0].address], MemoryTransport(self.network))
        eventually(self.whole, what="the ring is whole")

    @property
    def nodes(self) -> list[Node]:
        return list(self.transports)

    def start(self, number: int | None = None) -> Node:
        """Start a node and join the ring. ``number`` selects a fixed port and data folder."""
        transport = MemoryTransport(self.network)
        config = NodeConfig(
            host=EMBEDDED.host,
            port=0 if number is None else number + 1,
            slots=1,
            handover_s_max=60,
            data_folder=self.folder and self.folder / str(number),
        )
        seeds = [node.address for node in self.nodes[:1]]
        # Skip starting the fork server, because these tests run no tasks.
        with mock.patch.object(WorkerSpawner, "prepare"):
            node = Node(transport, cluster=CLUSTER, config=config, join=seeds)
        self.transports[node] = transport
        return node

    def crash(self, *nodes: Node) -> None:
        """Crash the nodes simultaneously, without letting them notify their peers."""
        for node in nodes:
            self.transports.pop(node).close()
        for node in nodes:
            node.close()
        # Refresh the client's member list, which might otherwise contain only dead nodes.
        self.access.members()

    def leave(self, node: Node) -> None:
        del self.transports[node]
        node.close()

    def whole(self) -> bool:
        """Return whether every node's view contains exactly the other live nodes."""
        everybody = {node.address for node in self.nodes}
        return all(
            {member.address for member in node._parts.ring.service.view()[1]}
            == everybody - {node.address}
            for node in self.nodes
        )

    def put(self, count: int, size_bytes: int = 700) -> list[BlockRef]:
        draw = random.Random(7)
        return [
            self.access.blocks.put(f"job/input/{number}", draw.randbytes(size_bytes + number))
            for number in range(count)
        ]

    def group(self, ref: BlockRef) -> list[Node]:
        place = identifier_of(ref.name)
        return sorted(self.nodes, key=lambda node: distance(place, node.address.identifier))[:5]

    def holders(self, ref: BlockRef) -> list[Node]:
        return [node for node in self.nodes if ref in node._parts.local.store.refs()]

    def healthy(self, refs: list[BlockRef]) -> bool:
        stored = {node: set(node._parts.local.store.refs()) for node in self.nodes}
        return all(
            {node for node, those in stored.items() if ref in those} == set(self.group(ref))
            for ref in refs
        )

    def await_health(self, refs: list[BlockRef]) -> None:
        """Wait until every block is stored on exactly its replica group."""
        eventually(lambda: self.healthy(refs), what="every block is on exactly its replica group")

    def moved_bytes(self) -> int:
        return sum(node.repair.bytes_moved for node in self.nodes)

    def close(self) -> None:
        self.access.close()
        self.crash_all()

    def crash_all(self) -> None:
        for transport in self.transports.values():
            transport.close()
        while self.transports:
            self.transports.popitem()[0].close()


@pytest.fixture
def ring_with():
    rings: list[Ring] = []

    def made(size: int, folder: Path | None = None) -> Ring:
        rings.append(Ring(size, folder))
        return rings[-1]

    yield made
    for ring in rings:
        ring.close()


def content(path: Path) -> bytes | None:
    """Return a file's contents, or None if a node has just moved the file."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


def read_all(ring, refs):
    return all(len(ring.access.blocks.get(ref)) == ref.size_bytes for ref in refs)


@pytest.mark.slow
@pytest.mark.real_time("a copy whose transfer meets its time limit is sent again")
def test_blocks_survive_four_of_five_replicas_failing_in_sequence(ring_with):
    ring = ring_with(9)
    refs = ring.put(40)
    ring.await_health(refs)
    for victim in ring.group(refs[0])[:4]:
        ring.access.members()
        before = ring.moved_bytes() - victim.repair.bytes_moved
        lost = sum(ref.size_bytes for ref in refs if ref in victim._parts.local.store.refs())
        ring.crash(victim)
        ring.await_health(refs)
        eventually(lambda: ring.moved_bytes() - before >= lost, what="all is counted")  # noqa: B023
        assert ring.moved_bytes() - before == lost, "as much moves as is missing"
    assert len(ring.nodes) == 5
    assert read_all(ring, refs)


def test_blocks_survive_two_of_five_replicas_failing_simultaneously(ring_with):
    ring = ring_with(8)
    refs = ring.put(40)
    ring.access.members()
    ring.crash(*ring.group(refs[0])[:2])
    assert read_all(ring, refs)
    ring.await_health(refs)


@pytest.mark.slow
def test_joining_nodes_receive_their_blocks_while_reads_continue(ring_with):
    ring = ring_with(6)
    refs = ring.put(40)
    ring.await_health(refs)
    joiners = [ring.start() for _ in range(6)]
    assert read_all(ring, refs)
    ring.await_health(refs)
    assert any(node._parts.local.store.refs() for node in joiners)
    assert read_all(ring, refs)


@pytest.mark.slow
def test_blocks_survive_all_original_members_leaving_one_by_one(ring_with):
    ring = ring_with(5)
    refs = ring.put(30)
    for node in ring.nodes:
        ring.start()
        ring.access.members()
        eventually(ring.whole, what="all know the joiner")
        ring.leave(node)
        assert all(len(ring.holders(ref)) == 5 for ref in refs), "who left had handed over"
    ring.await_health(refs)
    assert read_all(ring, refs)


def test_blocks_survive_members_leaving_before_ring_stabilizes(ring_with):
    ring = ring_with(5)
    refs = ring.put(30)
    for node in ring.nodes:
        ring.start()
        ring.access.members()
        ring.leave(node)
        assert read_all(ring, refs)
    ring.await_health(refs)


def test_graceful_leave_needs_no_repair(ring_with):
    ring = ring_with(7)
    refs = ring.put(40)
    ring.await_health(refs)
    leaver = ring.group(refs[0])[1]
    ring.access.members()
    ring.leave(leaver)
    assert ring.healthy(refs)


@pytest.mark.slow
def test_repair_does_not_restore_blocks_of_finished_job(ring_with):
    ring = ring_with(6)
    refs = ring.put(20)
    kept = ring.access.blocks.put("other/input/0", b"stays")
    ring.await_health([*refs, kept])
    deaf = ring.group(refs[0])[0]
    for node in ring.nodes:
        if node is not deaf:
            ring.access.peers.request(node.address, EndJob("job", blocks=True), Done)
    assert deaf._parts.local.store.refs()
    ring.start()
    eventually(lambda: not any(map(ring.holders, refs)), what="the job's blocks are gone")
    ring.await_health([kept])
    with pytest.raises(Exception, match="has ended"):
        ring.access.blocks.put("job/input/late", b"late")


def test_corrupt_block_file_is_quarantined_and_replaced(ring_with, tmp_path, caplog):
    ring = ring_with(3, tmp_path)
    refs = ring.put(5)
    victim = ring.group(refs[2])[0]
    path = victim._parts.local.store.path_of(refs[2].name)
    good = path.read_bytes()
    path.write_bytes(b"X" + good[1:])
    with caplog.at_level(logging.ERROR):
        assert ring.access.blocks.get(refs[2]) == good
        eventually(lambda: content(path) == good, what="it is repaired")
    assert (path.parent / SET_ASIDE / path.name).read_bytes() == b"X" + good[1:]
    assert "does not match its checksum" in caplog.text
    assert str(path) in caplog.text
    assert ring.holders(refs[2]) == ring.nodes


def test_restarted_node_keeps_intact_blocks_and_repairs_corrupt_blocks(ring_with, tmp_path):
    ring = ring_with(4, tmp_path)
    refs = ring.put(8)
    victim = ring.nodes[2]
    paths = [victim._parts.local.store.path_of(ref.name) for ref in refs]
    contents = [path.read_bytes() for path in paths]
    ring.crash(victim)
    paths[0].write_bytes(contents[0][:-1])
    paths[1].write_bytes(b"X" + contents[1][1:])
    paths[3].unlink()
    inode = paths[2].stat().st_ino
    again = ring.start(2)

    eventually(lambda: [*map(content, paths)] == contents, what="all are whole again")
    assert paths[2].stat().st_ino == inode, "what was sound stays where it was"
    assert again.repair.bytes_moved <= sum(len(contents[n]) for n in (0, 1, 3))
    set_aside = {path.name for path in (tmp_path / "2" / SET_ASIDE).iterdir()}
    assert set_aside == {paths[0].name, paths[1].name}
    ring.await_health(refs)


def test_nodes_keep_data_after_restart_with_swapped_addresses(tmp_path):
    first = Ring(3, tmp_path)
    refs = first.put(10)
    records = first.access.records
    record = Birth(b"about", b"nonce", records.choose_members(identifier_of("job"))).record()
    assert records.change(record, lambda value: b"kept").changed
    first.close()
    for old, new in ((0, "x"), (1, 0), (2, 1), ("x", 2)):
        (tmp_path / str(old)).rename(tmp_path / str(new))
    second = Ring(3, tmp_path)
    try:
        assert second.access.records.read(record).value == b"kept"
        assert second.access.records.change(record, lambda value: b"new").changed
        second.await_health(refs)
        assert read_all(second, refs)
    finally:
        second.close()


def test_node_with_full_disk_serves_reads_and_recovers_automatically(ring_with, tmp_path):
    ring = ring_with(3, tmp_path)
    before = ring.put(5)
    ring.await_health(before)
    victim, *others = ring.nodes
    room, measure = victim.repair._room, victim.repair._room._measure
    room._measure = lambda folder: measure(folder)._replace(free_bytes=0)
    late = ring.access.blocks.put("job/input/late", b"late")
    assert set(ring.holders(late)) == set(others)
    status = ring.access.peers.request(victim.address, GetNode(), NodeStatus)
    assert [problem.word for problem in status.problems] == ["disk"]
    piece = GetChunk(before[0].name, 0, 10)
    assert len(ring.access.peers.request(victim.address, piece, BlockChunk).data) == 10
    room._measure = measure
    # Trigger the repair now, instead of waiting a minute for the periodic check.
    for node in ring.nodes:
        node.repair._planner._schedule.schedule_soon(node._clock.now_s())
    ring.await_health([*before, late])


def test_node_with_full_disk_rejects_attempts(ring_with, tmp_path):
    ring = ring_with(2, tmp_path)
    room, measure = ring.nodes[0].repair._room, ring.nodes[0].repair._room._measure
    room._measure = lambda folder: measure(folder)._replace(free_bytes=0)
    order = StartAttempt(
        attempt=AttemptId("job", "map", 0, 0),
        epoch=1,
        master=ring.nodes[1].address,
        functions=Functions(b"f", None, b"d"),
        work=CheckWork(),
        rules=TaskRules(timeout_s=1),
        careful=False,
    )
    (answer,) = (
        ring.nodes[1]
        .peers.request(ring.nodes[0].address, OrderBatch((order,)), ResponseBatch)
        .responses
    )
    assert isinstance(answer, Rejected)
    assert "the disk of" in answer.reason


def test_blocks_survive_restart_of_whole_ring(tmp_path):
    first = Ring(3, tmp_path)
    refs = first.put(10)
    first.close()
    second = Ring(3, tmp_path)
    try:
        second.await_health(refs)
        assert read_all(second, refs)
        assert second.moved_bytes() == 0
    finally:
        second.close()
