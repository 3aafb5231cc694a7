"""Small files are grouped into balanced, bounded splits, checked against a brute-force search."""

from itertools import combinations, pairwise
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files import small_files
from map_reduce.client.inputs.files import text_splits as text_module
from map_reduce.client.inputs.files.small_files import FILES_PER_SPLIT_MAX, group_small_files
from map_reduce.client.inputs.files.text_splits import SPLITS_PER_SLOT, plan_file_splits
from map_reduce.dht.transport.wire import MESSAGE_BYTES_MAX
from map_reduce.messages import (
    SPEC_BYTES_MAX,
    FileText,
    FileTexts,
    Split,
    TextFormat,
    get_split_bytes,
)


def make_run_ends(lengths):
    ends = []
    for length in lengths:
        ends += [len(ends) + length] * length
    return ends


def all_ways(sizes, run_ends):
    """Enumerate every valid grouping of consecutive files into splits."""
    total = len(sizes)
    for inner in (cut for n in range(total) for cut in combinations(range(1, total), n)):
        way = [range(start, end) for start, end in pairwise((0, *inner, total))]
        if all(
            part.stop <= run_ends[part.start] and len(part) <= small_files.FILES_PER_SPLIT_MAX
            for part in way
        ):
            yield way


def longest(sizes, way):
    """Return the size of the largest split that contains more than one file."""
    return max((sum(sizes[at] for at in part) for part in way if len(part) > 1), default=0)


@given(
    runs=st.lists(st.lists(st.integers(1, 9), min_size=1, max_size=8), min_size=1, max_size=4),
    bytes_max=st.integers(0, 30),
    splits_min=st.integers(1, 10),
    files_max=st.integers(2, 5),
)
def test_the_grouping_has_the_fewest_and_most_even_splits(runs, bytes_max, splits_min, files_max):
    runs = runs[: 1 + (sum(map(len, runs[:2])) < 8)]
    sizes = [size for run in runs for size in run][:9]
    run_ends = [min(end, len(sizes)) for end in make_run_ends(map(len, runs))][: len(sizes)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(small_files, "FILES_PER_SPLIT_MAX", files_max)
        groups = group_small_files(sizes, run_ends, bytes_max, splits_min)
        ways = list(all_ways(sizes, run_ends))
    assert groups in ways
    assert longest(sizes, groups) <= bytes_max
    assert len(groups) >= min(splits_min, len(sizes))
    if len(sizes) <= splits_min:
        assert len(groups) == len(sizes)
        return
    # Compute the minimum split count for each size limit. The grouping must use the lowest count
    # that reaches splits_min, and be as balanced as possible for that count.
    fewest = {
        bound: min(len(way) for way in ways if longest(sizes, way) <= bound)
        for bound in range(bytes_max + 1)
    }
    assert len(groups) == min(count for count in fewest.values() if count >= splits_min)
    as_few = [longest(sizes, way) for way in ways if len(way) <= len(groups)]
    assert longest(sizes, groups) == min(as_few)


def write_all(folder: Path, sizes, ending=".txt"):
    paths = []
    for number, size in enumerate(sizes):
        paths.append(folder / f"{number:04}{ending}")
        paths[-1].write_bytes(b"word\n" * (size // 5) + b"x" * (size % 5))
    return paths


def make_plan(paths, slots):
    return plan_file_splits(describe_input(paths), slots).splits


def counts(splits):
    return [len(split.files) if isinstance(split, FileTexts) else 1 for split in splits]


def test_few_files_get_one_split_each(tmp_path):
    paths = write_all(tmp_path, [10] * 8)
    assert all(isinstance(split, FileText) for split in make_plan(paths, 2))
    assert len(make_plan(paths, 2)) == 8


def test_small_files_are_grouped_according_to_slot_count(tmp_path):
    paths = write_all(tmp_path, [10] * 64)
    assert counts(make_plan(paths, 2)) == [8] * 8
    assert counts(make_plan(paths, 1)) == [16] * 4
    assert counts(make_plan(paths, 16)) == [1] * 64


def test_small_files_get_several_splits_despite_one_large_file(tmp_path, monkeypatch):
    monkeypatch.setattr(text_module, "SPLIT_BYTES_MIN", 100)
    paths = [*write_all(tmp_path, [10] * 40), tmp_path / "large.gz"]
    paths[-1].write_bytes(b"x" * 5000)
    splits = make_plan(paths, 2)
    assert isinstance(splits[-1], FileText)
    assert sorted(counts(splits[:-1])) == [4, 6, 6, 6, 6, 6, 6]


def test_split_count_for_small_files_depends_on_total_size(tmp_path, monkeypatch):
    monkeypatch.setattr(text_module, "SPLIT_BYTES_MIN", 100)
    monkeypatch.setattr(text_module, "SPLIT_BYTES_MAX", 400)
    small = write_all(tmp_path, [20, 50, 30] * 80)
    large = tmp_path / "large"
    large.write_bytes(b"".join(path.read_bytes() for path in small))
    shared_by, alone = make_plan(small, 1), make_plan([large], 1)
    assert len(shared_by) == len(alone) == 20
    assert max(map(get_split_bytes, shared_by)) <= 500


def test_splits_of_large_file_are_not_grouped_with_small_files(tmp_path, monkeypatch):
    monkeypatch.setattr(text_module, "SPLIT_BYTES_MIN", 100)
    monkeypatch.setattr(text_module, "SPLIT_BYTES_MAX", 100)
    paths = write_all(tmp_path, [5] * 5 + [250] + [5] * 5)
    splits = make_plan(paths, 1)
    assert counts(splits) == [5, 1, 1, 5]
    assert (splits[1].start, splits[1].end) == (0, splits[2].start)


def test_compressed_files_share_splits_with_plain_files(tmp_path):
    paths = [*write_all(tmp_path, [5] * 20), *write_all(tmp_path, [5] * 20, ".gz")]
    # Interleave the plain and the compressed files.
    paths.sort()
    splits = make_plan(paths, 1)
    assert counts(splits) == [10] * 4
    assert [text.path for split in splits for text in split.texts()] == [*map(str, paths)]


@pytest.mark.long
def test_number_of_files_per_split_is_limited(tmp_path):
    paths = write_all(tmp_path, [1] * 20) * 110
    assert max(counts(make_plan(paths, 1))) <= FILES_PER_SPLIT_MAX
    assert sum(counts(make_plan(paths, 1))) == 2200
    assert len(make_plan(paths, 1)) == 5 > SPLITS_PER_SLOT


PATHS = st.lists(st.text(min_size=1, max_size=5), min_size=2, max_size=5)


@given(paths=PATHS, prefix=st.sampled_from(["", "/data/", "/data/ä"]))
def test_multi_file_split_round_trips_its_files(paths, prefix):
    form = TextFormat("ascii", "ignore")
    texts = [
        FileText(prefix + path, 0, size, 0, size, 10 * size, form, 11 * size)
        for size, path in enumerate(paths, 1)
    ]
    split = FileTexts.of(texts)
    assert list(split.texts()) == texts
    assert split.prefix.startswith(prefix)
    assert get_split_bytes(split) == sum(range(len(paths) + 1))
    encoded = msgspec.msgpack.encode(split)
    assert msgspec.msgpack.decode(encoded, type=Split) == split


def test_split_with_longest_paths_fits_message_size_limit():
    paths = [f"{number:04}".ljust(4096, "/") for number in range(FILES_PER_SPLIT_MAX)]
    seen = 0, 1, 0, 1, 1 << 62, TextFormat(), 1 << 31
    split = FileTexts.of([FileText(path, *seen) for path in paths])
    assert split.prefix == "0"
    assert 3 * len(msgspec.msgpack.encode(split)) < 2 * MESSAGE_BYTES_MAX


def test_million_files_fit_job_specification_size_limit():
    texts = [
        FileText(
            f"/data/measurements/of/many/small/files/2026/07/sensor-{number:06}.txt",
            *(0, 800 + number, 0, 800 + number, 1_790_000_000_123_456_789 + number, TextFormat()),
            (1 << 31) + number,
        )
        for number in range(5000)
    ]
    alone = len(msgspec.msgpack.encode(texts))
    starts = range(0, len(texts), FILES_PER_SPLIT_MAX)
    splits = [FileTexts.of(texts[start : start + FILES_PER_SPLIT_MAX]) for start in starts]
    assert 4 * len(msgspec.msgpack.encode(splits)) < alone
    assert 200 * len(msgspec.msgpack.encode(splits)) < SPEC_BYTES_MAX


def test_files_per_split_is_multiple_of_batch_size():
    groups = group_small_files([10] * 650, [650] * 650, 10_000, 8, multiple=64)
    assert [index for group in groups for index in group] == [*range(650)]
    assert len(groups) >= 8
    assert {len(group) for group in groups[:-1]} == {64}
