"""Planning of splits and partitions for simulated terabyte inputs, on 100 nodes with 8 slots."""

from __future__ import annotations

from contextlib import contextmanager
from itertools import accumulate, chain
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace
from scheduling_fakes import job

from map_reduce.client.inputs.files import text_splits
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.messages import (
    SPEC_BYTES_MAX,
    BlockRef,
    CachePlan,
    Figures,
    FileStamp,
    FileText,
    OutputPart,
    Progress,
    Stage,
    StageInput,
    StagePlan,
    StageProgress,
    Tally,
    TextFormat,
    get_split_bytes,
    get_split_chunks,
)
from map_reduce.scheduling.jobs import partitioning
from map_reduce.scheduling.jobs.ledger import SIZE_BYTES
from map_reduce.scheduling.jobs.stages import StageSequence
from map_reduce.scheduling.jobs.stored_state import (
    SHARD_BYTES_MAX,
    WIN_BYTES,
    StageEnd,
    maps_per_shard,
)

SLOTS = 800
TIB = 1 << 40


def cut(monkeypatch, size_bytes, files, *, is_local=True, job_bytes=0):
    each = size_bytes // files

    @contextmanager
    def open_input(path, _):
        file = SimpleNamespace(read_at=lambda offset, size: b"a\nb\n"[:size])
        stamp = FileStamp(path, 0, 0, each, 0) if is_local else None
        yield file, FileText(path, 0, each, 0, each, 0, TextFormat()), stamp

    monkeypatch.setattr(text_splits, "open_input", open_input)
    paths = tuple(f"/data/{number}" for number in range(files))
    source = FileInput(paths=paths, size_bytes=size_bytes, format=TextFormat())
    return text_splits.FileSplitPlanner(source, SLOTS, job_bytes).plan(numbered=False).splits


def check_sizes(splits, partitions, size_bytes):
    """Check the task and metadata sizes for a job that shuffles its whole input evenly."""
    # This raises if the scheduler would need too much memory.
    partitioning.check_partition_count(len(splits), partitions)
    assert len(msgspec.msgpack.encode(splits)) < SPEC_BYTES_MAX // 8
    assert maps_per_shard(partitions) * (WIN_BYTES + SIZE_BYTES * partitions) < SHARD_BYTES_MAX // 8
    assert len(splits) >= 3 * SLOTS
    assert max(map(get_split_bytes, splits)) <= size_bytes // 2500
    tasks_max = partitioning.reduce_tasks_max(size_bytes, SLOTS, len(splits))
    tasks = partitioning.group_partitions([size_bytes // partitions] * partitions, tasks_max)
    # Each reduce task then reads at most 0.43 GiB per TiB of input.
    assert len(tasks) >= 3 * SLOTS


@pytest.mark.long
@pytest.mark.parametrize(
    ("size_bytes", "files", "is_local"),
    [(TIB, 1, True), (TIB, 300, False), (10 * TIB, 1, True), (10 * TIB, 9000, False)],
)
def test_large_file_input_allows_several_reduce_tasks_per_slot(
    monkeypatch, size_bytes, files, is_local
):
    splits = cut(monkeypatch, size_bytes, files, is_local=is_local)
    check_sizes(splits, partitioning.partitions_for(len(splits), SLOTS, size_bytes), size_bytes)


def test_split_budget_is_shared_by_all_inputs_of_job(monkeypatch):
    splits = [cut(monkeypatch, TIB, 100, job_bytes=10 * TIB) for _ in range(10)]
    assert partitioning.partitions_for(sum(map(len, splits)), SLOTS, 10 * TIB) >= 3 * SLOTS


def second_stage(plan, parts, cache=None):
    sequence = StageSequence(replace(job(), plan=plan, cache=cache))
    end = StageEnd(parts, (), StageProgress("read"), Progress(), Tally(), Figures())
    sequence.advance(end, BlockRef("end", 1, b""))
    return sequence.start_stage()[0]


def stored(size_bytes, count):
    refs = (BlockRef(f"part-{number}", size_bytes // count, b"") for number in range(count))
    return tuple(OutputPart(10, b"", ref) for ref in refs)


STAGES = Stage("read", (StageInput(),)), Stage("sort", (StageInput(1),), is_map_only=False)
PLAN = StagePlan(STAGES, (0,), SLOTS, splits_max=partitioning.splits_max_for(SLOTS))


@pytest.mark.long
@pytest.mark.parametrize("size_bytes", [TIB, 10 * TIB])
@pytest.mark.parametrize("count", [5000, 16_384])
def test_stored_parts_are_coalesced_into_larger_splits(size_bytes, count):
    parts = stored(size_bytes, count)
    spec = second_stage(PLAN, parts)
    check_sizes(spec.splits, spec.partitions, size_bytes)
    pieces = chain.from_iterable(get_split_chunks(split) or [split.ref] for split in spec.splits)
    assert [*pieces] == [part.ref for part in parts]
    *firsts, total = accumulate((split.count for split in spec.splits), initial=0)
    assert ([split.first_index for split in spec.splits], total) == (firsts, 10 * count)


@pytest.mark.long
def test_parts_are_not_coalesced_for_legacy_or_cached_jobs():
    old_fields = msgspec.msgpack.encode([STAGES, (0,), SLOTS, False])
    old_plan, parts = msgspec.msgpack.decode(old_fields, type=StagePlan), stored(TIB, 16_384)
    for spec in (second_stage(old_plan, parts), second_stage(PLAN, parts, CachePlan((), ()))):
        assert (len(spec.splits), spec.partitions) == (16_384, 1024)
