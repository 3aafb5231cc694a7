"""Storing, reading and fetching blocks when replicas fail in various ways."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.dht.blocks.effects import AdoptBlock, LoadPiece, StorePiece, Throttle, UseLocalCopy
from map_reduce.dht.blocks.transfer import LocalDiskFull, fetch, read, read_local_copy, send, store
from map_reduce.dht.transport import Ask
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import (
    BlockCorruptError,
    BlockMissingError,
    ClusterError,
    Refused,
    Unreachable,
)
from map_reduce.messages import (
    BlockChunk,
    BlockRef,
    Busy,
    ChunkStored,
    DamagedBlock,
    Done,
    GetChunk,
    NoBlock,
    Ping,
    Pong,
    PutChunk,
    Rejected,
)
from map_reduce.messages.identifiers import Address, Member, digest_of

PIECE_BYTES = 4
MEMBERS = [Member(Address("node", port), 1) for port in range(1, 8)]
NATURES = ("sound", "silent", "refuses", "busy", "lacks it", "damaged", "short", "nonsense")

natures = st.lists(st.sampled_from(NATURES), min_size=1, max_size=7)
contents = st.binary(max_size=13)


def block(content):
    return BlockRef("job/x", len(content), digest_of(content))


class Ring:
    """A fake ring and local store. ``natures`` selects the behaviour of each member.

    Attributes:
        got: the bytes that each member has received.
        told: the members that were notified of a damaged copy.
        here: the bytes that were stored locally.
        asked: the members from which chunks were requested, in order.
    """

    def __init__(self, natures, content):
        self.natures = dict(zip(MEMBERS, natures, strict=False))
        self.content = content
        self.got = dict.fromkeys(self.natures, b"")
        self.told = []
        self.asked = []
        self.here = b""
        self.allowed = 0
        self.checks = False
        self.room = True

    @property
    def line(self):
        return tuple(self.natures)

    def carry_out(self, effect):
        match effect:
            case Ask(peer, message):
                return self.answer(peer, message)
            case LoadPiece(_, offset, length_bytes):
                return self.content[offset : offset + length_bytes]
            case Throttle(size_bytes):
                self.allowed += size_bytes
            case AdoptBlock():
                self.here = self.content
            case StorePiece(ref, offset, data):
                if not self.room:
                    raise Refused("no room")
                self.here = self.here[:offset] + data
                if self.checks and len(self.here) == ref.size_bytes:
                    if digest_of(self.here) != ref.digest:
                        raise BlockCorruptError("damaged")
                    return True
                return False
        return None

    def perform(self, procedure):
        """Run a procedure, and return its result or the ``ClusterError`` that it raises."""
        try:
            return perform(procedure, self.carry_out)
        except ClusterError as error:
            return error

    def answer(self, member, message):
        nature = self.natures[member]
        if nature == "silent":
            raise Unreachable(f"{member} is silent")
        if isinstance(message, Ping):
            return Pong(member)
        if isinstance(message, DamagedBlock):
            self.told.append(member)
            return Done()
        if nature in ("refuses", "busy", "nonsense"):
            return {"refuses": Rejected("no room"), "busy": Busy(), "nonsense": Done()}[nature]
        if isinstance(message, PutChunk):
            assert message.offset == len(self.got[member])
            self.got[member] += message.data
            return ChunkStored(len(self.got[member]) == message.ref.size_bytes)
        assert isinstance(message, GetChunk)
        self.asked.append(member)
        if nature == "lacks it":
            return NoBlock(message.name)
        content = self.content
        if nature == "damaged":
            content = bytes(byte ^ 1 for byte in content)
        if nature == "short":
            content = content[:-1]
        return BlockChunk(content[message.offset :][: message.length_bytes], len(content))


TAKES = {"sound", "lacks it", "damaged", "short"}


@given(
    natures,
    contents,
    st.integers(1, 6),
    st.none() | st.integers(0, 6),
    st.sets(st.sampled_from(MEMBERS)),
)
def test_store_succeeds_only_if_majority_of_replica_group_has_block(
    natures, content, replicas, own, silent
):
    ring = Ring(natures, content)
    me = None if own is None else MEMBERS[own]
    group = ring.line[:replicas]
    holders = {m for m in group if m == me or ring.natures[m] in TAKES}
    procedure = store(
        block(content),
        ring.line,
        replicas=replicas,
        me=me,
        silent=silent,
        piece_bytes=PIECE_BYTES,
    )
    stored = ring.perform(procedure)
    acknowledged = 2 * len(holders) > len(group)
    if acknowledged:
        assert (stored.group, set(stored.holders)) == (group, holders)
    else:
        assert isinstance(stored, Unreachable)
        # The local copy is written last, and only if that results in a majority.
        others = holders - {me}
        assert f"on only {len(others)} of {len(group)} nodes" in str(stored)
        assert str(stored).count("node:") >= len(group) - len(holders)
    for member in ring.line:
        assert ring.got[member] == (content if member in holders and member != me else b"")
    assert ring.here == (content if me in group and acknowledged else b"")


def test_unresponsive_member_is_only_pinged_if_block_has_enough_copies():
    one, silent, me = MEMBERS[:3]
    ring, asked = Ring(["sound", "silent", "sound"], b"hello"), []

    def carry_out(effect):
        if isinstance(effect, Ask):
            asked.append((effect.address, type(effect.message)))
        return ring.carry_out(effect)

    perform(store(block(b"hello"), ring.line, replicas=3, me=me, silent=[silent]), carry_out)
    assert asked == [(one.address, PutChunk), (silent.address, Ping)]
    assert ring.here == b"hello"


@given(natures, contents)
def test_read_uses_first_healthy_holder_or_raises_block_missing(natures, content):
    ring = Ring(natures, content)
    sound = [m for m in ring.line if ring.natures[m] == "sound"]
    damaged = {m for m in ring.line if ring.natures[m] in ("damaged", "short")}
    error = ring.perform(read(block(content), ring.line, piece_bytes=PIECE_BYTES))
    if not content:
        assert error is None
    elif sound:
        before = ring.line[: ring.line.index(sound[0])]
        assert ring.here == content
        assert set(ring.told) == damaged & set(before)
        assert ring.asked[-1] == sound[0]
    else:
        assert isinstance(error, BlockMissingError)
        assert all(str(member) in str(error) for member in ring.line)
        assert set(ring.told) == damaged


@given(natures, contents.filter(bool), st.sets(st.sampled_from(MEMBERS)))
def test_fetch_uses_first_healthy_holder_and_skips_unresponsive_members(natures, content, silent):
    ring = Ring(natures, content)
    ring.checks = True
    known_silent = set(silent)
    sound = [m for m in ring.line if ring.natures[m] == "sound" and m not in silent]
    procedure = fetch(block(content), ring.line, known_silent, piece_bytes=PIECE_BYTES)
    error = ring.perform(procedure)
    if sound:
        assert ring.here == content
        assert ring.asked[-1] == sound[0]
    else:
        assert isinstance(error, BlockMissingError)
    assert not silent & set(ring.asked)
    tried = ring.line[: ring.line.index(sound[0]) + 1] if sound else ring.line
    assert known_silent == silent | {m for m in tried if ring.natures[m] == "silent"}
    assert ring.allowed >= len(content) * bool(sound)


def test_fetch_stops_after_first_member_if_local_disk_is_full():
    ring = Ring(["sound"] * 5, b"hello")
    ring.room = False
    assert isinstance(ring.perform(fetch(block(b"hello"), ring.line, set())), LocalDiskFull)
    assert ring.asked == [MEMBERS[0]]


def test_damaged_local_copy_is_reported_and_not_used():
    ring = Ring(["sound"], b"hello")

    def carry_out(effect):
        if isinstance(effect, UseLocalCopy):
            raise BlockCorruptError("damaged")
        return ring.carry_out(effect)

    assert perform(read_local_copy(block(b"hello"), MEMBERS[0]), carry_out) is False
    assert ring.told == [MEMBERS[0]]
    assert perform(read_local_copy(block(b"hello"), MEMBERS[0]), lambda effect: True) is True


def test_invalid_response_causes_cluster_error_in_store_read_and_fetch():
    ring = Ring(["nonsense"], b"hello")
    for procedure in (
        store(block(b"hello"), ring.line, replicas=5),
        read(block(b"hello"), ring.line),
        fetch(block(b"hello"), ring.line, set()),
    ):
        assert isinstance(ring.perform(procedure), ClusterError)


def test_send_stops_at_end_of_data_if_peer_never_confirms():
    # In the second case, the local copy is shorter than the block.
    for local, expected in ((b"12345678", [0, 4]), (b"12", [0, 2])):
        offsets = []

        def execute(effect, local=local, offsets=offsets):
            if isinstance(effect, LoadPiece):
                offsets.append(effect.offset)
                assert len(offsets) <= 2
                return local[effect.offset : effect.offset + effect.length_bytes]
            return ChunkStored(complete=False)

        with pytest.raises(Refused, match="still waiting"):
            perform(send(block(b"12345678"), MEMBERS[0], piece_bytes=4), execute)
        assert offsets == expected
