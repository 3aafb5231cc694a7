"""A node builds blocks from cached and fetched parts, and a script plans who receives the parts."""

import random

import pytest

from map_reduce.dht.blocks import assembly
from map_reduce.dht.blocks.assembly import BlockBuilder
from map_reduce.dht.blocks.deletions import DeletedJobs
from map_reduce.dht.blocks.disk_store import DiskBlockStore
from map_reduce.dht.blocks.effects import UseDisk
from map_reduce.dht.blocks.store import MemoryBlockStore
from map_reduce.dht.blocks.upload_cache import UploadCache
from map_reduce.dht.blocks.upload_plan import BlockUploader, SendParts
from map_reduce.dht.blocks.writer import BlockWriter
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import Refused, Unreachable
from map_reduce.messages import (
    BlockChunk,
    BlockParts,
    BlockRef,
    BlocksBuilt,
    BuildBlocks,
    EndedJob,
    Rejected,
    StillBuilding,
    names,
)
from map_reduce.messages.identifiers import Address, Member, digest_of

SCRIPT = "a" * 64
NODES = KEEPER, SILENT, STRANGER = [Member(Address("node", port), 1) for port in (1, 2, 3)]


def block(name, data):
    return BlockRef(name, len(data), digest_of(data))


def part(data):
    return block(names.kept(SCRIPT, digest_of(data)), data)


class Node:
    """A block builder whose background work runs when the test calls ``finish``."""

    def __init__(self, store=None, cache=None):
        self.store, self.cache = store or MemoryBlockStore(), cache or MemoryBlockStore()
        self.refusals, self.remote = {}, {}
        self.started, self.ended, self.asked = [], [], []
        self.spare_bytes = 1000
        kept = UploadCache(self.cache, lambda: self.spare_bytes, lambda: 0.0)
        self.writer = BlockWriter(self.store, self.refusals.get, DeletedJobs(lambda: 0.0), kept)
        self.builder = BlockBuilder(
            self.writer, lambda at: at != STRANGER, self.started.append, self.ended.append, 4
        )

    def execute(self, effect):
        if isinstance(effect, UseDisk):
            return effect.call()
        self.asked.append((effect.peer, effect.message.name))
        if effect.peer == SILENT:
            raise Unreachable("timeout")
        data, offset = self.remote[effect.message.name], effect.message.offset
        return BlockChunk(data[offset : offset + effect.message.length_bytes], len(data))

    def finish(self):
        perform(self.started.pop(), self.execute)

    def plan(self, name, contents, keepers=(STRANGER, SILENT, KEEPER)):
        self.remote |= {part(data).name: data for data in contents}
        parts = tuple((part(data), keepers) for data in contents)
        return BlockParts(block(name, b"".join(contents)), parts)

    def build(self, *blocks):
        order = BuildBlocks("order", blocks)
        self.builder.handle(order)
        self.finish()
        return self.builder.handle(order).refs


def test_builder_fetches_exactly_the_missing_and_damaged_parts():
    for seed in range(30):
        rng, node = random.Random(seed), Node()
        contents = [bytes([n]) + rng.randbytes(rng.randrange(10)) for n in range(rng.randint(1, 4))]
        needed = set()
        for data in contents:
            cached = rng.choice((None, data, b"?" * len(data)))
            if cached:
                node.cache.adopt_bytes(part(data), cached)
            if cached != data:
                needed.add(part(data).name)
        plan = node.plan("job/x", contents)
        assert node.build(plan) == node.store.refs() == (plan.ref,)
        assert node.store.bytes_in_memory("job/x") == b"".join(contents)
        assert {name for peer, name in node.asked if peer == KEEPER} == needed
        assert [peer for peer, _ in node.asked if peer != KEEPER] == [SILENT] * bool(needed)


def test_failed_blocks_are_omitted_and_do_not_stop_later_blocks():
    node = Node()
    lost = node.plan("job/lost", [b"1"], (SILENT,))
    refused, good = node.plan("job/refused", [b"2"]), node.plan("job/good", [b"3"])
    short = BlockParts(block("job/short", b"34"), good.parts)
    wrong = BlockParts(block("job/wrong", b"4"), good.parts)
    node.refusals[refused.ref] = Rejected("no")
    assert node.build(lost, refused, short, wrong, good) == node.store.refs() == (good.ref,)
    assert [peer for peer, _ in node.asked].count(SILENT) == 1


def test_polling_starts_one_build_and_reports_progress_and_outcome_once():
    node = Node()
    plan = node.plan("job/x", [b"123456789"])
    order = BuildBlocks("order", (plan,))
    assert not node.builder.is_building("order")
    assert node.builder.handle(order) == node.builder.handle(order) == StillBuilding(0)
    assert (len(node.started), node.ended, node.builder.is_building("order")) == (1, [], True)
    progress = []

    def poll_and_execute(effect):
        if isinstance(effect, UseDisk):
            progress.append(node.builder.handle(order).progress)
        return node.execute(effect)

    perform(node.started.pop(), poll_and_execute)
    # The part counts once, and each of its three chunks is fetched and then copied.
    assert progress[-1] == 7
    assert (node.ended, node.builder.is_building("order")) == (["order"], False)
    assert node.builder.handle(order) == BlocksBuilt((plan.ref,))
    assert isinstance(node.builder.handle(order), StillBuilding)
    assert len(node.started) == 1


def test_oldest_build_request_is_forgotten_above_limit(monkeypatch):
    monkeypatch.setattr(assembly, "BUILD_REQUESTS_MAX", 2)
    builder = Node().builder
    for name in "abc":
        builder.handle(BuildBlocks(name, ()))
    assert [*filter(builder.is_building, "abc")] == ["b", "c"]


def test_only_single_part_block_is_hard_link_to_its_part(tmp_path):
    node = Node(*(DiskBlockStore(tmp_path / name, temporary=True) for name in "ab"))
    plans = node.plan("job/one", [b"12345"]), node.plan("job/two", [b"12345", b"6"])
    assert node.build(*plans) == tuple(plan.ref for plan in plans)
    cached = node.cache.path_of(part(b"12345").name)
    assert node.store.path_of("job/one").samefile(cached)
    assert node.store.path_of("job/two").read_bytes() == b"123456"
    assert len([*cached.parent.iterdir()]) == 2


def test_writer_discards_block_if_its_job_is_deleted_during_write():
    node = Node()

    def delete_and_write(effect):
        node.writer.deletions.record(EndedJob("job", True))
        return effect.call()

    assert perform(node.writer.put_chunk(block("job/x", b"1"), 0, b"1"), delete_and_write)
    assert node.store.refs() == ()


def test_writer_requires_twice_the_missing_bytes_for_part_and_rejects_corrupt_data():
    node, ref = Node(), part(b"12345")
    node.refusals[ref] = Rejected("applies only to the blocks of jobs")
    node.spare_bytes = 6
    with pytest.raises(Refused, match="no room"):
        perform(node.writer.put_chunk(ref, 1, b"2"), node.execute)
    assert perform(node.writer.put_chunk(ref, 2, b"345"), node.execute) is False
    assert (node.cache.has_block(ref.name), node.store.has_block(ref.name)) == (True, False)
    with pytest.raises(Refused, match="not stored"):
        perform(node.writer.put_chunk(block("job/x", b"1"), 0, b"2"), node.execute)


class Cluster:
    """Fake nodes for a BlockUploader. A healthy node finishes a build at the third poll."""

    def __init__(self):
        self.uploader = BlockUploader(SCRIPT)
        self.cached = {node: set() for node in NODES}
        self.faults = {}
        self.sent, self.polls = [], []

    def execute(self, effect):
        if isinstance(effect, SendParts):
            self.sent += effect.receivers.items()
            failed = {p for p, at in effect.receivers.items() if self.faults.get(at) == "dead"}
            for ref in effect.receivers.keys() - failed:
                self.cached[effect.receivers[ref]].add(ref)
            return failed
        replies = {at: self.poll(at, order) for at, order in effect.messages.items()}
        return {at: reply for at, reply in replies.items() if self.faults.get(at) != "dead"}

    def poll(self, node, order):
        self.polls.append((node, order.name))
        count = self.polls.count((node, order.name))
        assert count <= 3
        if node in self.faults or count < 3:
            return StillBuilding(0 if node in self.faults else count)
        built = []
        for plan in order.blocks:
            if all(any(p in self.cached[at] for at in keepers) for p, keepers in plan.parts):
                self.cached[node].update(dict(plan.parts))
                built.append(plan.ref)
        return BlocksBuilt(tuple(built))

    def spread(self, *contents):
        """Upload a block to all nodes, and return its sorted holders and the bytes sent."""
        self.sent, self.polls = [], []
        ref = block("job/x", b"".join(contents))
        spreading = self.uploader.spread({ref: [*map(part, contents)]}, {ref: NODES})
        holders, sent_bytes = perform(spreading, self.execute)
        return sorted(holders[ref], key=NODES.index), sent_bytes

    def count_polls(self):
        return [sum(polled == node for polled, _ in self.polls) for node in NODES]


def test_uploader_spreads_new_parts_over_nodes_and_resends_only_evicted_parts():
    cluster = Cluster()
    assert cluster.spread(b"1", b"22", b"333") == (NODES, 6)
    assert [node for _, node in cluster.sent] == NODES
    assert cluster.count_polls() == [3, 3, 3]
    cluster.cached[NODES[1]].clear()
    assert cluster.spread(b"22", b"4444") == (NODES, 4)
    assert [ref for ref, _ in cluster.sent] == [part(b"4444")]
    for parts in cluster.cached.values():
        parts.clear()
    assert cluster.spread(b"22") == (NODES, 2)


def test_uploader_abandons_dead_and_stalled_nodes():
    for faulty, fault, polls in (
        (0, "dead", [0, 6, 6]),
        (1, "dead", [3, 1, 3]),
        (1, "stalled", [3, 2, 3]),
    ):
        cluster = Cluster()
        cluster.faults[NODES[faulty]] = fault
        assert cluster.spread(b"12") == ([node for node in NODES if node != NODES[faulty]], 2)
        assert cluster.count_polls() == polls
