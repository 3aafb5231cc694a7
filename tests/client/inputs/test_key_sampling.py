"""The sample for the key ranges of a sorting job comes from all parts of its input."""

from __future__ import annotations

import gzip
import itertools

import msgspec
import pytest

from map_reduce import WholeFiles
from map_reduce.client.inputs.describe import describe_inputs
from map_reduce.client.inputs.kinds import RingInput
from map_reduce.client.inputs.sampling import key_ranges, reservoir
from map_reduce.client.inputs.sampling.key_ranges import sample_for_sorting
from map_reduce.client.inputs.sampling.reservoir import with_reservoir
from map_reduce.messages import PartItems
from map_reduce.shipping.items import unpickle


def picked(data):
    """Sample ``data``. Return its in-memory records (or None) and the sampled pairs."""
    [source] = describe_inputs(data)
    if hasattr(source, "records"):
        source = with_reservoir(source)
    read = list(source.records) if hasattr(source, "records") else None
    [sampled] = sample_for_sorting([source])
    records = unpickle(sampled.data)
    pairs = [(key, value) for key, value, _, _ in records]
    assert sampled.count == len(pairs)
    assert sampled.picked
    return read, pairs


@pytest.mark.parametrize("count", [0, 1, 5, 4096, 4097, 50_000])
@pytest.mark.parametrize("kind", [list, iter])
@pytest.mark.sampled
def test_item_sample_is_evenly_spaced_shuffled_and_keeps_indexes(count, kind):
    read, pairs = picked(kind([3 * n for n in range(count)]))
    assert read == [3 * n for n in range(count)]
    assert all(item == 3 * index for index, item in pairs)
    numbers = sorted(index for index, _ in pairs)
    assert min(count, 2048) <= len(numbers) <= 4096
    steps = {after - before for before, after in itertools.pairwise(numbers)}
    assert len(steps) <= 1
    assert numbers[:1] == [0][:count]
    assert not numbers or count - numbers[-1] <= next(iter(steps), 1)
    if count > 10:
        assert [index for index, _ in pairs] != numbers


def test_mapping_sample_keeps_its_keys():
    read, pairs = picked({"a": 1, "b": 2})
    assert read == [("a", 1), ("b", 2)]
    assert sorted(pairs) == [("a", 1), ("b", 2)]


def test_fewer_items_are_sampled_if_items_are_large(monkeypatch):
    monkeypatch.setattr(reservoir, "BYTES_MAX", 10_000)
    _, pairs = picked(["x" * 1000] * 100)
    assert 4 <= len(pairs) <= 10
    _, pairs = picked(["x" * 100_000] * 3)
    assert len(pairs) == 1
    # The standard pickle module cannot serialize a lambda to measure its size.
    _, pairs = picked([lambda: 0] * 10)
    assert len(pairs) >= 5


@pytest.mark.long
def test_lines_are_sampled_evenly_across_files(tmp_path):
    large, small = tmp_path / "large.txt", tmp_path / "small.txt"
    large.write_text("".join(f"line {n:07}\r\n" for n in range(300_000)))
    small.write_text("only\n")
    _, pairs = picked([large, small])
    assert reservoir.RECORDS_MAX / 2 <= len(pairs) <= reservoir.RECORDS_MAX
    lines = [line for _, line in pairs]
    numbers = sorted(int(line[5:]) for line in lines if line.startswith("line"))
    # No sampled line is truncated.
    assert set(lines) - {"only"} <= {f"line {n:07}" for n in range(300_000)}
    gaps = [after - before for before, after in itertools.pairwise(numbers)]
    assert max(gaps) < 300_000 / key_ranges.POSITIONS_MIN
    assert numbers[0] < 300
    for number, line in pairs[:100]:
        if line != "only":
            # The line numbers are estimates.
            assert abs(number - int(line[5:])) < 3000


@pytest.mark.long
@pytest.mark.parametrize("files", [1, 8])
def test_larger_text_input_is_sampled_at_more_offsets(files, tmp_path, monkeypatch):
    """With a fixed number of offsets, the partitions of a sorted input would grow with its size."""
    monkeypatch.setattr(key_ranges, "PARTITION_INPUT_BYTES", 8 * 2000)
    monkeypatch.setattr(key_ranges, "BYTES_MAX", key_ranges.POSITIONS_MIN * 8 * 200)
    each = 400_000 // files
    for file in range(files):
        numbers = range(file * each, (file + 1) * each)
        (tmp_path / f"{file}.txt").write_text("".join(f"{n:07}\n" for n in numbers))
    _, pairs = picked(sorted(tmp_path.iterdir()))
    numbers = sorted(int(line) for _, line in pairs)
    assert max(after - before for before, after in itertools.pairwise([*numbers, 400_000])) <= 2000
    assert len(numbers) <= reservoir.RECORDS_MAX


def test_sample_of_long_lines_stays_near_byte_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(key_ranges, "PARTITION_INPUT_BYTES", 40_000)
    (tmp_path / "a.txt").write_text("".join(f"{n:20000}\n" for n in range(500)))
    _, pairs = picked(tmp_path / "a.txt")
    assert key_ranges.BYTES_MAX / 2 < sum(len(line) for _, line in pairs) < 2 * key_ranges.BYTES_MAX


def test_minimum_number_of_whole_files_is_sampled_even_if_they_are_large(tmp_path, monkeypatch):
    monkeypatch.setattr(key_ranges, "PARTITION_INPUT_BYTES", 100_000)
    for number in range(2 * key_ranges.POSITIONS_MIN):
        (tmp_path / f"{number}.txt").write_text(f"{number:200000}")
    _, pairs = picked(WholeFiles(str(tmp_path / "*.txt")))
    assert len(pairs) == key_ranges.POSITIONS_MIN


def test_compressed_files_are_sampled(tmp_path):
    with gzip.open(tmp_path / "a.gz", "wt") as file:
        file.writelines(f"{n}\n" for n in range(20_000))
    (tmp_path / "b.txt").write_bytes(b"no line end, and \xff")
    _, pairs = picked([tmp_path / "a.gz", tmp_path / "b.txt"])
    lines = {line for _, line in pairs}
    assert "no line end, and \ufffd" in lines or len(lines) > 1000
    assert lines & {str(n) for n in range(20_000)}


def test_sampling_skips_unreadable_and_empty_files(tmp_path):
    (tmp_path / "a.gz").write_bytes(gzip.compress(b"no")[:-9])
    (tmp_path / "empty.txt").touch()
    assert picked([tmp_path / "a.gz", tmp_path / "empty.txt"])[1] == []


def test_a_few_splits_of_an_input_in_the_ring_are_sampled(tmp_path):
    splits = tuple(PartItems(b"", None, number) for number in range(100))
    sources = [RingInput(splits), *map(with_reservoir, describe_inputs([1, 2]))]
    assert list(sources[1].records) == [1, 2]
    *sampled, items = sample_for_sorting(sources)
    assert [split.count for split in sampled] == list(range(0, 100, 13))
    assert items.count == 2


def test_sampling_many_files_makes_linear_number_of_path_comparisons(tmp_path):
    compared = 0

    class Path(str):
        __slots__ = ()
        __hash__ = str.__hash__

        def __eq__(self, other: object) -> bool:
            nonlocal compared
            compared += 1
            return str.__eq__(self, other)

    for number in range(300):
        (tmp_path / f"{number}.txt").write_text(f"{number}\n")
    [files] = describe_inputs(str(tmp_path / "*.txt"))
    paths = tuple(map(Path, files.paths))
    [sampled] = sample_for_sorting([msgspec.structs.replace(files, paths=paths)])
    assert sampled.count > 10
    assert compared < 10 * len(paths)
