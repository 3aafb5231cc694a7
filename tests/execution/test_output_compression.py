"""Compressed outputs are smaller, but their readers and the scheduler see no difference."""

import random
import zlib

import pytest

from map_reduce.errors import BlockCorruptError
from map_reduce.execution.outputs.output_compression import compress_output
from map_reduce.execution.shuffle.segments import encode_segment, mark_as_sums
from map_reduce.execution.shuffle.sources import ShuffleReader
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.messages import (
    BlockRef,
    Counts,
    MapOutput,
    OutputPart,
    ReduceOutput,
    Tally,
    get_split_bytes,
)
from map_reduce.messages.identifiers import Address, Member, digest_of
from map_reduce.messages.local_files import LocalSource
from map_reduce.messages.work import parts_to_splits
from map_reduce.scheduling.jobs.tasks import StoredOutput

NOISE = random.Random(1).randbytes(200_000)
KEYS = [f"key number {number}" for number in range(1000)]
SEGMENTS = [
    2 * encode_segment(0, KEYS, [], KEYS),
    mark_as_sums(encode_segment(1, KEYS, [], [2] * len(KEYS))),
    encode_segment(2, ["noise"], [], [NOISE[:3000]]),
    mark_as_sums(encode_segment(3, ["short"], [], [2])),
]


def read_partitions(output, path):
    """Yield a map output's partition sizes, and then its decoded segments."""
    stored = StoredOutput(Member(Address("node", 1), 1), output, Tally())
    yield stored.sizes()
    for number in range(len(SEGMENTS)):
        source = stored.source(number, number + 1)
        local = LocalSource(path, source.offset, source.length_bytes)
        reader = ShuffleReader([local], ["it"], range(number, number + 1))
        for header, segment, _ in reader.segments(number):
            yield header.body_bytes, header.added, header.hashes, segment.lists


@pytest.mark.parametrize("is_small", [False, True])
def test_compressed_map_output_reads_back_unchanged(tmp_path, is_small):
    path = tmp_path / "output"
    data = bytearray().join(SEGMENTS)
    path.write_bytes(data)
    plain = MapOutput("", tuple(map(len, SEGMENTS)), Counts())
    expected = [*read_partitions(plain, path)]
    output = compress_output(plain, None if is_small else path, data, ProgressTracker())
    if is_small:
        path.write_bytes(data)
    assert [*read_partitions(output, path)] == expected
    assert sum(output.stored_sizes) == path.stat().st_size < sum(plain.sizes) / 2
    assert output.stored_sizes[2:] == plain.sizes[2:]


def test_failed_compression_leaves_no_temporary_file(tmp_path):
    path = tmp_path / "output"
    plain = MapOutput("", (path.write_bytes(SEGMENTS[0] + b"cut"),), Counts())
    with pytest.raises(BlockCorruptError):
        compress_output(plain, path, None, ProgressTracker())
    assert [*tmp_path.iterdir()] == [path]


@pytest.mark.parametrize("shrinks", [False, True])
def test_compressed_part_reports_uncompressed_size_for_planning(tmp_path, shrinks):
    path = tmp_path / "output"
    data = bytes(len(NOISE)) if shrinks else NOISE
    plain = OutputPart(1, b"", BlockRef("", path.write_bytes(data), digest_of(data)))
    part = compress_output(ReduceOutput(plain, Counts()), path, None, ProgressTracker()).part
    stored = path.read_bytes()
    assert (zlib.decompress(stored) if shrinks else stored) == data
    assert part.ref.stored == BlockRef("", len(stored), digest_of(stored))
    assert part.size_bytes == get_split_bytes(*parts_to_splits([part])) == len(data)
