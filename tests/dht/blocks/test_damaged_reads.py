"""Block reads detect and report damaged copies, and find copies after a membership change."""

from __future__ import annotations

import pytest

from map_reduce.dht.blocks.disk_store import DiskBlockStore
from map_reduce.dht.blocks.service import RingBlocks
from map_reduce.dht.transport.peers import Peers
from map_reduce.errors import BlockMissingError
from map_reduce.messages import BlockChunk, BlockRef, DamagedBlock, Done, GetChunk, NoBlock
from map_reduce.messages.identifiers import Address, Member, digest_of

MEMBERS = tuple(Member(Address("n", port), 1) for port in range(1, 9))
ME = MEMBERS[1]
REF = BlockRef("job/x", 5, digest_of(b"hello"))


class Copies:
    """A fake transport whose nodes serve the bytes that the test puts in ``held``."""

    def __init__(self):
        self.held = {}
        self.told = []

    def call(self, peer, request, timeout_s):
        match request.body:
            case GetChunk(_, offset, length_bytes):
                if peer not in self.held:
                    return NoBlock(REF.name)
                content = self.held[peer]
                return BlockChunk(content[offset : offset + length_bytes], len(content))
            case DamagedBlock(ref):
                assert ref == REF
                self.told.append(peer)
                return Done()


@pytest.fixture
def copies():
    return Copies()


@pytest.fixture
def store(tmp_path):
    return DiskBlockStore(tmp_path / "blocks", temporary=True)


@pytest.fixture
def blocks(copies, store):
    peers = Peers(copies, timeout_s=1, me=ME)
    return RingBlocks(peers, lambda target: MEMBERS, replicas=5, store=store)


def test_reader_notifies_holder_of_damaged_copy(blocks, copies, tmp_path):
    copies.held = {MEMBERS[0].address: b"hallo", MEMBERS[2].address: b"hello"}
    assert blocks.get(REF) == b"hello"
    assert copies.told == [MEMBERS[0].address]
    assert blocks.fetch(REF, tmp_path / "x").read_bytes() == b"hello"
    assert copies.told == [MEMBERS[0].address] * 2


def test_reader_finds_copy_outside_replica_group(blocks, copies):
    copies.held = {MEMBERS[7].address: b"hello"}
    assert blocks.get(REF) == b"hello"


def test_damaged_local_copy_is_deleted_and_remote_copy_is_used(blocks, copies, store, tmp_path):
    store.put_chunk(REF, 0, b"hello")
    path = store.path_of(REF.name)
    path.write_bytes(b"hallo")
    copies.held = {MEMBERS[0].address: b"hello"}
    assert blocks.get(REF) == b"hello"
    assert blocks.fetch(REF, tmp_path / "x").read_bytes() == b"hello"
    assert set(copies.told) == {ME.address}
    assert store.refs() == ()


def test_fetched_hard_link_survives_deletion_of_block(blocks, store, tmp_path):
    store.put_chunk(REF, 0, b"hello")
    own = store.path_of(REF.name)
    fetched = blocks.fetch(REF, tmp_path / "x")
    assert fetched == tmp_path / "x"
    assert fetched.stat().st_ino == own.stat().st_ino, "no bytes were copied"
    store.discard(REF.name)
    assert not own.exists()
    assert fetched.read_bytes() == b"hello"


def test_local_block_is_copied_if_hard_link_fails(blocks, store, tmp_path, monkeypatch):
    def link(source, target):
        raise OSError(18, "Invalid cross-device link")

    monkeypatch.setattr("os.link", link)
    store.put_chunk(REF, 0, b"hello")
    (tmp_path / "x").write_bytes(b"older")
    assert blocks.fetch(REF, tmp_path / "x").read_bytes() == b"hello"
    assert store.refs() == (REF,)


def test_block_is_fetched_remotely_if_local_file_disappears(blocks, store, copies, tmp_path):
    store.put_chunk(REF, 0, b"hello")
    own = store.path_of(REF.name)
    store.delete_if_damaged = lambda name: own.unlink(missing_ok=True)
    copies.held = {MEMBERS[0].address: b"hello"}
    assert blocks.fetch(REF, tmp_path / "x").read_bytes() == b"hello"
    copies.held = {}
    with pytest.raises(BlockMissingError):
        blocks.fetch(REF, tmp_path / "y")
