"""The block service: write quorums, damaged copies and unresponsive replicas."""

from __future__ import annotations

import threading

import pytest
from transport_in_memory import MemoryNetwork, MemoryTransport

from map_reduce.dht.blocks.disk_store import DiskBlockStore
from map_reduce.dht.blocks.service import RingBlocks
from map_reduce.dht.blocks.store import MemoryBlockStore
from map_reduce.dht.blocks.tiered_store import TieredBlockStore
from map_reduce.dht.transport.peers import Peers
from map_reduce.errors import BlockCorruptError, BlockMissingError, ClusterError, Unreachable
from map_reduce.messages import (
    BlockChunk,
    BlockRef,
    ChunkStored,
    GetChunk,
    Message,
    NoBlock,
    Ping,
    PutChunk,
    Rejected,
    Request,
)
from map_reduce.messages.identifiers import CHUNK_BYTES, UNCHECKED, Address, Member, digest_of

MEMBERS = tuple(Member(Address("n", port), 1) for port in range(1, 8))


class Replicas:
    """A fake transport to in-memory block stores, which can be marked as dead or full."""

    def __init__(self) -> None:
        self.stores = {member.address: MemoryBlockStore() for member in MEMBERS}
        self.dead: set[Address] = set()
        self.full: set[Address] = set()
        self.asked: list[tuple[Address, type[Message]]] = []
        self.begun: list[Address] = []
        # The length of each series of requests.
        self.series: list[int] = []

    def call_series(self, peer: Address, requests, should_continue, timeout_s: float):
        self.series.append(len(requests))
        return MemoryTransport.call_series(self, peer, requests, should_continue, timeout_s)

    def call(self, peer: Address, request: Request, timeout_s: float):
        self.asked.append((peer, type(request.body)))
        if peer in self.dead:
            raise Unreachable(f"{peer} does not answer")
        match request.body:
            case PutChunk(ref, offset, data, begins):
                if peer in self.full:
                    return Rejected("the disk is full")
                self.begun += [peer] * begins
                return ChunkStored(self.stores[peer].put_chunk(ref, offset, data))
            case GetChunk(name, offset, length_bytes):
                try:
                    return BlockChunk(*self.stores[peer].read(name, offset, length_bytes))
                except BlockMissingError:
                    return NoBlock(name)

    def copies(self) -> list[int]:
        return [self.stores[member.address].usage()[0] for member in MEMBERS]


@pytest.fixture
def replicas():
    return Replicas()


@pytest.fixture
def blocks(replicas):
    peers = Peers(replicas, timeout_s=1)
    return RingBlocks(peers, lambda target: MEMBERS, replicas=5, store_s_max=0)


def test_block_is_stored_on_owner_and_successors(blocks, replicas):
    ref = blocks.put("job/x", b"hello")
    assert replicas.copies() == [1, 1, 1, 1, 1, 0, 0]
    assert blocks.get(ref) == b"hello"


@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES])
def test_blocks_of_any_size_round_trip_as_bytes_and_files(blocks, replicas, tmp_path, size):
    data = bytes(range(256)) * (size // 256) + b"x" * (size % 256)
    assert blocks.get(blocks.put("job/bytes", data)) == data
    path = tmp_path / "source"
    path.write_bytes(data)
    ref = BlockRef("job/file", size, digest_of(data))
    blocks.put_file(ref, path)
    assert not path.exists()
    fetched = blocks.fetch(ref, tmp_path / "fetched")
    assert fetched.read_bytes() == data


def some_blocks(count, size=10):
    contents = [bytes([number]) * size for number in range(count)]
    return {BlockRef(f"job/{data[0]}", size, digest_of(data)): data for data in contents}


def test_client_transfers_large_block_in_groups_of_limited_size(replicas, monkeypatch):
    monkeypatch.setattr("map_reduce.dht.blocks.client_transfer.SERIES_BYTES_MAX", 3 * CHUNK_BYTES)
    blocks = RingBlocks(Peers(replicas, timeout_s=1), lambda target: MEMBERS, replicas=1)
    data = bytes(4 * CHUNK_BYTES) + b"end"
    assert blocks.get(blocks.put("job/x", data)) == data
    assert replicas.series == [3, 2]


def test_upload_to_node_stops_after_node_rejects_block(blocks, replicas):
    replicas.full = {member.address for member in MEMBERS[:3]}
    with pytest.raises(ClusterError, match=r"job/0 .*2 of 5.*refused PutChunk: the disk is full"):
        blocks.put_all(some_blocks(3))
    assert [replicas.asked.count((at.address, PutChunk)) for at in MEMBERS[:5]] == [1, 1, 1, 3, 3]


def test_put_all_uploads_to_all_replicas_concurrently(blocks, replicas, monkeypatch):
    gate, call_series = threading.Barrier(5, timeout=60), replicas.call_series
    monkeypatch.setattr(replicas, "call_series", lambda *ask: (gate.wait(), call_series(*ask))[1])
    blocks.put_all(some_blocks(30))
    assert replicas.series == [30] * 5
    assert replicas.copies() == [30] * 5 + [0, 0]


def test_put_all_falls_back_to_sequential_uploads_after_timeouts(replicas, monkeypatch):
    monkeypatch.setattr("map_reduce.dht.blocks.service.STORE_RETRY_S", 0.01)
    gate, call_series, threads = threading.Barrier(5, timeout=60), replicas.call_series, []

    def fail_at_first(*ask):
        threads.append(threading.current_thread())
        if len(threads) <= 5:
            gate.wait()
            raise Unreachable("no reply in time")
        return call_series(*ask)

    monkeypatch.setattr(replicas, "call_series", fail_at_first)
    blocks = RingBlocks(Peers(replicas, timeout_s=1), lambda target: MEMBERS, replicas=5)
    blocks.put_all(some_blocks(2))
    assert threads[5:] == [threading.current_thread()] * 5
    assert replicas.copies() == [2] * 5 + [0, 0]


def test_try_get_many_omits_damaged_and_missing_blocks(blocks, replicas):
    stored = some_blocks(4, CHUNK_BYTES + 1)
    blocks.put_all(stored)
    owner, refs = replicas.stores[MEMBERS[0].address], [*stored]
    owner._whole["job/1"] = stored[refs[0]]
    owner.discard("job/2")
    replicas.series.clear()
    assert blocks.try_get_many(refs) == {ref: stored[ref] for ref in (refs[0], refs[3])}
    assert replicas.series == [8]
    replicas.dead = {MEMBERS[0].address}
    assert blocks.try_get_many(refs) == {}
    assert blocks.try_get_many(refs) == stored


def test_put_requires_majority_of_replicas(blocks, replicas):
    replicas.dead = {MEMBERS[0].address}
    replicas.full = {MEMBERS[3].address}
    ref = blocks.put("job/x", b"hello")
    assert blocks.get(ref) == b"hello"
    replicas.dead |= {MEMBERS[2].address}
    with pytest.raises(ClusterError, match="2 of 5") as caught:
        blocks.put("job/y", b"hello")
    assert "disk is full" in str(caught.value)
    assert "n:1 does not answer" in str(caught.value)


def test_unresponsive_node_is_sent_no_further_chunk_requests(blocks, replicas):
    frozen, second = MEMBERS[0].address, MEMBERS[1].address
    replicas.dead = {frozen}
    ref = blocks.put("job/x", b"hello")
    replicas.asked.clear()
    blocks.put("job/y", b"hello")
    assert [kind for peer, kind in replicas.asked if peer == frozen] == [Ping]
    replicas.asked.clear()
    assert blocks.get(ref) == b"hello"
    assert replicas.asked == [(second, GetChunk)]


def test_first_copy_is_reported_before_other_nodes_receive_block(blocks, replicas):
    replicas.dead = {MEMBERS[0].address}
    heard = []
    ref = blocks.put(
        "job", b"hello", lambda *told: heard.append((*told, replicas.copies())), begins=MEMBERS[0]
    )
    assert heard == [(ref, MEMBERS[1], [0, 1, 0, 0, 0, 0, 0])]


def test_first_node_to_store_specification_starts_job(blocks, replicas):
    blocks.put("job", b"hello", begins=MEMBERS[3])
    assert replicas.begun == [MEMBERS[3].address]
    replicas.dead = {MEMBERS[3].address}
    blocks.put("job", b"hello", begins=MEMBERS[3])
    assert replicas.begun[1:] == [MEMBERS[0].address]
    blocks.put("job/x", b"hello")
    assert len(replicas.begun) == 2


class ClosingRing:
    """A fake lookup that keeps returning dead members until call number ``rounds``."""

    def __init__(self, replicas, rounds):
        self.asked = 0
        self._replicas = replicas
        self._rounds = rounds

    def __call__(self, target):
        self.asked += 1
        if self.asked < self._rounds:
            return MEMBERS
        return tuple(m for m in MEMBERS if m.address not in self._replicas.dead)


@pytest.mark.parametrize("by_file", [False, True])
def test_put_retries_until_ring_has_removed_dead_nodes(replicas, tmp_path, monkeypatch, by_file):
    monkeypatch.setattr("map_reduce.dht.blocks.service.STORE_RETRY_S", 0.01)
    replicas.dead = {member.address for member in MEMBERS[1:4]}
    locate = ClosingRing(replicas, 4)
    store = replicas.stores[MEMBERS[0].address]
    peers = Peers(replicas, timeout_s=1, me=MEMBERS[0], handler=lambda request: None)
    blocks = RingBlocks(peers, locate, replicas=5, store=store)
    if by_file:
        (path := tmp_path / "result").write_bytes(b"hello")
        ref = BlockRef("job/x", 5, digest_of(b"hello"))
        blocks.put_file(ref, path)
        assert not path.exists()
    else:
        ref = RingBlocks(Peers(replicas, timeout_s=1), locate, replicas=5).put("job/x", b"hello")
    assert locate.asked == 4
    assert replicas.copies() == [1, 0, 0, 0, 1, 1, 1]
    assert store.ref_of("job/x") == ref


def test_put_on_closed_service_does_not_wait_for_majority(replicas):
    replicas.dead = {member.address for member in MEMBERS}
    blocks = RingBlocks(Peers(replicas, timeout_s=1), lambda target: MEMBERS, replicas=5)
    blocks.close()
    with pytest.raises(Unreachable, match="0 of 5"):
        blocks.put("job/x", b"hello")


def test_get_skips_damaged_copies(blocks, replicas):
    ref = blocks.put("job/x", b"hello")
    replicas.stores[MEMBERS[0].address]._whole["job/x"] = b"hallo"
    replicas.stores[MEMBERS[1].address]._whole["job/x"] = b"hell"
    replicas.dead = {MEMBERS[2].address}
    assert blocks.get(ref) == b"hello"


def test_fetch_leaves_no_bytes_of_damaged_copy_in_file(blocks, replicas, tmp_path):
    ref = blocks.put("job/x", b"hello")
    for damaged in (b"hell", b"hallo", b"hallo, and more"):
        for member in MEMBERS[:4]:
            replicas.stores[member.address]._whole["job/x"] = damaged
        assert blocks.fetch(ref, tmp_path / "fetched").read_bytes() == b"hello"


def test_missing_block_error_lists_queried_nodes(blocks, replicas):
    ref = blocks.put("job/x", b"hello")
    for store in replicas.stores.values():
        store.delete_prefix("job/")
    with pytest.raises(BlockMissingError, match="job/x") as caught:
        blocks.get(ref)
    assert all(str(member) in str(caught.value) for member in MEMBERS[:5])


def test_node_reads_local_copy_without_contacting_peers(replicas):
    store = MemoryBlockStore()
    peers = Peers(replicas, timeout_s=1, me=MEMBERS[6])
    blocks = RingBlocks(peers, lambda target: MEMBERS, replicas=5, store=store)
    ref = BlockRef("job/x", 5, digest_of(b"hello"))
    store.put_chunk(ref, 0, b"hello")
    replicas.dead = {member.address for member in MEMBERS}
    assert blocks.get(ref) == b"hello"
    store._whole["job/x"] = b"hallo"
    with pytest.raises(BlockMissingError):
        blocks.get(ref)


def test_standalone_node_skips_digest_verification(monkeypatch, tmp_path):
    store = DiskBlockStore(tmp_path / "blocks", temporary=True)
    monkeypatch.setattr(store, "put_chunk", None)
    monkeypatch.setattr(store, "delete_if_damaged", None)
    peers = Peers(MemoryTransport(MemoryNetwork()), timeout_s=1, me=MEMBERS[0])
    blocks = RingBlocks(peers, lambda target: MEMBERS[:1], replicas=5, store=store, alone=True)
    ref = blocks.put("job/x", b"hello")
    assert ref.digest == UNCHECKED
    assert blocks.get(ref) == b"hello"
    assert blocks.fetch(ref, tmp_path / "fetched").read_bytes() == b"hello"


def test_block_with_unchecked_digest_can_move_from_memory_to_disk(tmp_path):
    store = TieredBlockStore(
        DiskBlockStore(tmp_path / "blocks", temporary=True), memory_bytes_max=99
    )
    store.adopt_bytes(BlockRef("job/x", 5, UNCHECKED), b"hello")
    assert store.delete_if_damaged("job/x") is None
    assert store.bytes_in_memory("job/x") == b"hello"
    assert store.path_of("job/x").read_bytes() == b"hello"
    assert store.delete_if_damaged("job/x") is None


def test_uploaded_block_with_unchecked_digest_is_rejected(tmp_path):
    store = TieredBlockStore(
        DiskBlockStore(tmp_path / "blocks", temporary=True), memory_bytes_max=99
    )
    with pytest.raises(BlockCorruptError):
        store.put_chunk(BlockRef("job/x", 5, UNCHECKED), 0, b"hello")


def test_node_that_failed_is_not_sent_later_series(blocks, replicas, monkeypatch):
    monkeypatch.setattr("map_reduce.dht.blocks.client_transfer.SERIES_BYTES_MAX", 1)
    dead = MEMBERS[0].address
    replicas.dead.add(dead)
    blocks.put_all({BlockRef(f"job/{n}", 1, digest_of(b"x")): b"x" for n in range(3)})
    assert [peer for peer, _ in replicas.asked].count(dead) == 1
    assert replicas.copies() == [0, 3, 3, 3, 3, 0, 0]


def test_closed_service_makes_only_one_attempt(replicas):
    blocks = RingBlocks(Peers(replicas, timeout_s=1), lambda at: MEMBERS, replicas=1, store_s_max=1)
    replicas.dead.add(MEMBERS[0].address)
    blocks.close()
    with pytest.raises(Unreachable):
        blocks.put("job/x", b"x")
    assert len(replicas.asked) == 1
