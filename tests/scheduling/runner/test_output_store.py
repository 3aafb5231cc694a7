"""Where the output of an attempt is stored, and what is deleted if it is discarded."""

import random

from msgspec.structs import replace
from scheduling_fakes import died

from map_reduce.dht.blocks.disk_store import digest_of_file
from map_reduce.dht.blocks.store import MemoryBlockStore
from map_reduce.dht.ring.placement import CHOICES
from map_reduce.dht.transport.peers import perform
from map_reduce.messages import (
    AttemptId,
    BlockRef,
    CheckWork,
    Counts,
    KeptOutput,
    MapOutput,
    OutputPart,
    ReduceOutput,
    ReduceWork,
    StartAttempt,
    Tally,
    names,
)
from map_reduce.messages.identifiers import UNCHECKED
from map_reduce.messages.splits import PartItems
from map_reduce.messages.work import PartSpan
from map_reduce.scheduling.effects import PutFile, StoreBlock
from map_reduce.scheduling.jobs.stored_state import KEPT_INLINE_BYTES_MAX
from map_reduce.scheduling.runner.output_store import (
    INLINE_RESULT_BYTES_MAX,
    OutputStore,
    is_inline,
)

JOB = "a" * 64
ATTEMPT = AttemptId(JOB, "map", 3, 1)
ORDER = StartAttempt(ATTEMPT, 1, None, None, ReduceWork(0, 1, 1, "", (), ()), None, False)
MAPPED = MapOutput("", (), Counts())


class Node:
    def __init__(self, **options):
        self.blocks, self.effects = MemoryBlockStore(), []
        self.outputs = OutputStore(self.blocks, lambda choices, size: choices[-1], **options)

    def run(self, steps):
        self.effects.clear()
        return perform(steps, self._store)

    def put(self, outcome, output=None, order=ORDER):
        return self.run(self.outputs.put(order, outcome, output))

    def add(self, name):
        self.blocks.adopt_bytes(ref := BlockRef(name, 1, b""), b"x")
        return ref

    def _store(self, effect):
        self.effects.append(effect)
        return (
            BlockRef(effect.name, len(effect.data), b"") if isinstance(effect, StoreBlock) else None
        )


def inline(size_bytes):
    return OutputPart(1, bytes(size_bytes), None)


def kept(part, sample=None):
    return replace(MAPPED, kept=KeptOutput(part, sample))


def test_result_moves_to_block_only_above_inline_limit():
    node = Node()
    for wrap, limit, name in [
        (lambda part: ReduceOutput(part, Counts()), INLINE_RESULT_BYTES_MAX, names.result(ATTEMPT)),
        (kept, KEPT_INLINE_BYTES_MAX, names.result(ATTEMPT)),
        (lambda part: kept(inline(1), part), KEPT_INLINE_BYTES_MAX, names.sample(ATTEMPT)),
    ]:
        small, large = wrap(inline(limit)), wrap(inline(limit + 1))
        assert (is_inline(small), is_inline(large)) == (True, False)
        assert (node.put(small), node.effects) == (small, [])
        assert node.put(large) == wrap(OutputPart(1, b"", BlockRef(name, limit + 1, b"")))
        assert node.effects == [StoreBlock(name, bytes(limit + 1))]
    whole = ReduceOutput(inline(INLINE_RESULT_BYTES_MAX + 1), Counts())
    assert node.put(whole, order=replace(ORDER, work=CheckWork())) == whole


def test_only_compressed_block_records_its_plain_size():
    node, size = Node(compresses=True), 2 * INLINE_RESULT_BYTES_MAX
    ref = node.put(kept(inline(size))).kept.part.ref
    assert ref.size_bytes < ref.plain_bytes == size
    ref = node.put(kept(OutputPart(1, random.Random(0).randbytes(size), None))).kept.part.ref
    assert (ref.size_bytes, ref.plain_bytes) == (size, 0)


def test_name_of_result_file_depends_on_stage_format_and_span(tmp_path):
    node, choice = Node(), CHOICES - 1
    for is_intermediate, fields, name in [
        (False, {"form": "csv"}, names.result(ATTEMPT, choice)),
        (True, {"form": "csv"}, names.saved_result(ATTEMPT, choice)),
        (True, {}, names.result(ATTEMPT, choice, intermediate=True)),
        (False, {"span": PartSpan(3, 4, 9)}, names.result(ATTEMPT, choice, piece=9)),
    ]:
        order = replace(ORDER, is_intermediate=is_intermediate)
        part = OutputPart(1, b"", BlockRef("", 5, b"digest", 20), **fields)
        stored = replace(part, ref=replace(part.ref, name=name))
        assert node.put(ReduceOutput(part, Counts()), tmp_path, order).part == stored
        assert node.put(kept(part), tmp_path, order) == kept(stored)
        assert node.effects == [PutFile(stored.ref.stored, str(tmp_path))]


def test_map_output_stays_on_node_and_output_of_failure_is_deleted(tmp_path):
    path, name = tmp_path / "output", names.map_output(ATTEMPT)
    path.write_bytes(b"data")
    for output in (b"data", path):
        node = Node()
        assert not node.outputs.has(name)
        assert node.put(MAPPED, output) == replace(MAPPED, name=name)
        assert (node.outputs.has(name), node.blocks.read(name, 0, 9)) == (True, (b"data", 4))
    path.write_bytes(b"data")
    assert (node.put(died(), path), path.exists()) == (died(), False)
    assert node.put(MAPPED) == MAPPED


def test_bad_records_and_spool_are_stored_and_added_to_outcome(tmp_path):
    path = tmp_path / "side"
    path.write_bytes(b"data")
    partial = kept(OutputPart(1, b"", None, span=PartSpan(3, 4, 9)))
    for node, digest in (Node(), digest_of_file(path)), (Node(digests=False), UNCHECKED):
        for outcome, end in (MAPPED, 0), (ReduceOutput(inline(1), Counts()), 0), (partial, 9):
            ref = BlockRef(names.bad_records(ATTEMPT, end), 4, digest)
            stored = node.run(node.outputs.put_bad_records(ATTEMPT, outcome, path))
            assert stored == replace(outcome, tally=Tally(bad_blocks=(ref,)))
            assert node.effects == [PutFile(ref, str(path))]
            assert node.run(node.outputs.put_spool(ATTEMPT, outcome, path)) == outcome
        spooled = replace(MAPPED, spool=PartItems(b"", None, 1))
        stored = node.run(node.outputs.put_spool(ATTEMPT, spooled, path))
        assert stored.spool.ref == BlockRef(names.spool(ATTEMPT), 4, digest)
        assert node.run(node.outputs.put_bad_records(ATTEMPT, died(), path)) == died()


def test_discard_deletes_every_block_of_outcome_and_no_other():
    node = Node()
    output, part, sample, spool, bad, result, bad_keys, other = refs = [
        node.add(f"{JOB}/map/{number}") for number in range(8)
    ]
    mapped = kept(OutputPart(1, b"", part), OutputPart(1, b"", sample))
    mapped = replace(
        mapped, name=output.name, spool=PartItems(b"", spool, 1), tally=Tally(bad_blocks=(bad,))
    )
    reduced = ReduceOutput(OutputPart(1, b"", result), Counts(), Tally(bad_blocks=(bad_keys,)))
    for outcome, left in [
        (died(), refs),
        (kept(inline(1)), refs),
        (mapped, refs[5:]),
        (reduced, [other]),
    ]:
        node.outputs.discard(outcome)
        assert [ref for ref in refs if node.outputs.has(ref.name)] == left


def test_results_survive_job_deletion_unless_blocks_are_included():
    node = Node()
    stored = names.map_output(ATTEMPT), names.spool(ATTEMPT), names.result(ATTEMPT), "b" * 64
    for name in stored:
        node.add(name)
    for blocks, left in (False, stored[2:]), (True, stored[3:]):
        node.outputs.delete_job(JOB, blocks=blocks)
        assert tuple(filter(node.outputs.has, stored)) == left
