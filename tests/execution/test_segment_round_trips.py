"""Pairs survive partitioning, encoding, spilling and reading."""

import io
import os
import pickle
import random
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from execution_runs import patch_everywhere
from shuffle_fakes import (
    FakeGauge,
    Unpicklable,
    flat_lists,
    grouped,
    random_pairs,
    segment_pairs,
    unzip,
)

from map_reduce.errors import BadKeyError, BadPairError, BlockCorruptError, InputUnreadableError
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.shuffle import partitions, segments, serialization, sources, tables
from map_reduce.execution.shuffle.keys import assign_partitions, fingerprint_keys, hash_keys
from map_reduce.execution.shuffle.pairs import Pairs
from map_reduce.execution.shuffle.ranges import RangePartitioner
from map_reduce.execution.shuffle.runs import RunFile, decode_own_segment
from map_reduce.execution.shuffle.sources import ShuffleReader, UnusableSources
from map_reduce.execution.shuffle.spill import Spiller
from map_reduce.messages.local_files import LocalSource


def make_buffer(kind, pairs, sorts):
    """Fill a buffer. Like the collectors, fall back to a dict without the C extension."""
    if kind == "pairs":
        buffer = Pairs()
        buffer.add(*unzip(pairs))
        if sorts:
            buffer.sort()
        return buffer
    if kind == "dict" or tables.compiled is None or (kind == "table" and sorts):
        return grouped(pairs)
    buffer = tables.GroupTable() if kind == "table" else tables.PackedPairs(sorts=sorts)
    assert buffer.add(pairs) is None
    return buffer


def find_partition(key, bounds=None, level=0):
    if bounds:
        return sum(bound <= key for bound in bounds)
    return assign_partitions(hash_keys([key], False), 3, level)[0]


@pytest.mark.parametrize("spills", [0, 2])
@pytest.mark.parametrize("kind", ["dict", "pairs", "table", "packed"])
def test_spiller_yields_each_pair_in_its_partition(tmp_path, monkeypatch, kind, spills):
    patch_everywhere(monkeypatch, VALUES_MAX=5)
    many = range(1 << 20)
    for keys, bounds in [
        ("abcde", None),
        (range(14), None),
        (many, None),
        (range(9), [3, 6]),
        (many, [0.5, 5e5]),
    ]:
        chunks = [random_pairs(keys, 33, seed) for seed in range(spills + 1)]
        buffers = [make_buffer(kind, chunk, bool(bounds)) for chunk in chunks]
        with closing(RunFile(tmp_path / "runs", 3)) as runs:
            spiller = Spiller(FakeGauge(), runs, bounds and RangePartitioner(bounds))
            spiller.spill({1: ["forgotten"]})
            assert spiller.gauge.spills == 1
            spiller.forget()
            assert (runs.runs, runs.bytes) == (0, 0)
            for buffer in buffers[:-1]:
                spiller.spill(buffer)
            written = [*spiller.segments(buffers[-1])]
            assert sum(map(runs.get_partition_bytes, range(3))) == runs.bytes
        found = []
        for partition, data in written:
            header, segment, _ = decode_own_segment(data)
            hashes = fingerprint_keys(segment.keys) % (1 << 64)
            assert header[:4] == (partition, len(segment.keys), len(segment.values), hashes)
            assert header.values <= 5
            assert {find_partition(key, bounds) for key in segment.keys} == {partition}
            found += segment_pairs(segment)
        assert grouped(found) == grouped(pair for chunk in chunks for pair in chunk)
        assert unzip(written)[0] == sorted(unzip(written)[0])
        assert spiller.values == len(found)
        assert not any(buffers)
        assert not [*tmp_path.iterdir()]


def test_spiller_partitions_irregular_keys_with_unlisted_values(tmp_path):
    sums = {(number, None): number for number in range(20)}
    with closing(RunFile(tmp_path / "runs", 3)) as runs:
        spiller = Spiller(FakeGauge(), runs)
        spiller.spill(dict(sums), plain=False, listed=False)
        written = spiller.segments(dict(sums), plain=False, listed=False)
        found = [(at, pair) for at, data in written for pair in segment_pairs(data)]
    assert sorted(found) == sorted([(find_partition(pair[0]), pair) for pair in sums.items()] * 2)


def test_level_selects_the_hash_function():
    groups = dict.fromkeys([*range(20), (1, 2), 2.5, *range(20, 30)], 0)
    for plain in (True, False):
        written = partitions.encode_groups(groups, 3, plain=plain, listed=False, level=2)
        found = [(key, at) for at, data, _ in written for key, _ in segment_pairs(data)]
        assert grouped(found) == {key: [find_partition(key, level=2)] for key in groups}


def test_large_keys_or_values_make_segments_shorter(monkeypatch):
    estimate = serialization.estimate_fitting_count
    monkeypatch.setattr(partitions, "estimate_fitting_count", lambda *given: estimate(*given, 3500))
    large = [letter * 1000 for letter in "abcdefg"]
    for pairs in ([*enumerate(large)], [(key, 0) for key in large]):
        for groups in (grouped(pairs), grouped(pairs * 2)):
            flat = partitions.encode_chunks(0, partitions.chunk_flat_groups(*flat_lists(groups)))
            for written in (flat, partitions.encode_groups(groups, 1, plain=True)):
                chunks = [segment_pairs(data) for _, data, _ in written]
                assert max(map(len, chunks)) == 3
                assert grouped(pair for chunk in chunks for pair in chunk) == groups


def test_unpicklable_key_or_value_is_named():
    cases = [
        ({Unpicklable(): [1]}, BadKeyError, "key <unpicklable>"),
        ({"b": [1, Unpicklable()]}, BadPairError, "value <unpicklable> of key 'b'"),
    ]
    for groups, kind, where in cases:
        with pytest.raises(UserCodeFailure, match="ValueError: not today") as caught:
            list(partitions.encode_groups({"a": [1, 2], **groups}, 1, plain=True))
        failure = caught.value
        assert (failure.kind, failure.where, failure.unpicklable) == (
            kind,
            f"from map, the {where}",
            True,
        )
    with pytest.raises(MemoryError):
        list(partitions.encode_groups({1: [Unpicklable(MemoryError)]}, 1, plain=True))


def compress(data):
    return b"".join(
        segments.compress_segment(segments.read_header(data, ""), data[segments.HEADER.size :])
    )


def open_sources(folder, *outputs):
    files = []
    for number, data in enumerate(outputs):
        path = folder / str(number)
        if data:
            path.write_bytes(b"before" + data + b"after")
        files.append(LocalSource(path, 6, len(data)))
    return ShuffleReader(files, "ABCD", range(1, 4))


def one_pair(partition, value=1):
    return segments.encode_segment(partition, ["k"], [1], [value])


def test_compression_preserves_pairs_marks_and_sizes(tmp_path):
    words = [f"a long word {n}" for n in range(500)]
    for keys, values in [(words, words[:]), (words, [1] * 500), (["a"], [1])]:
        plain = segments.encode_segment(1, keys, [1] * len(keys), values)
        for data in (plain, segments.mark_as_sums(plain)):
            [(header, segment, _)] = open_sources(tmp_path, compress(data)).segments(1)
            assert segment.lists == (keys, None, values)
            assert not segment.body
            assert header[:5] == segments.read_header(plain, "")[:5]
            assert (header.added, header.is_compressed) == (data != plain, keys is words)


def test_values_that_repeat_the_keys_are_compressed_away():
    keys = random.Random(0).randbytes(40_000).hex().encode()
    body = bytes(11) + keys * 2 + b"t."
    data = compress(segments.with_header(0, 1, 1, 0, body))
    assert len(data) < len(keys)
    assert decode_own_segment(data)[1].body == body


def test_every_changed_byte_is_detected():
    data = one_pair(1)
    for at in range(len(data)):
        with pytest.raises(BlockCorruptError):
            decode_own_segment(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])


def test_reader_yields_segments_in_split_order(tmp_path):
    reader = open_sources(
        tmp_path, one_pair(3, "a") + one_pair(3, "b"), b"", one_pair(1) + one_pair(3, "c")
    )
    assert reader.nonempty_partitions == [1, 3]
    assert [name + segment.values[0] for _, segment, name in reader.segments(3)] == [
        "Aa",
        "Ab",
        "Cc",
    ]


def test_reader_reports_the_corrupt_source(tmp_path):
    good = one_pair(1)
    cases = [
        (good[:-1], "within partition 1"),
        (good[: segments.HEADER.size - 1], "within the header"),
        (one_pair(2) + good, "not requested"),
        (one_pair(4), "not requested"),
        (good[:-1] + b"?", "checksum"),
    ]
    for data, message in cases:
        with pytest.raises(UnusableSources, match=f"B .*{message}") as caught:
            list(open_sources(tmp_path, good, data).segments(1))
        assert caught.value.numbers == [1]


def test_floats_make_all_sources_with_early_sums_unusable(tmp_path):
    first, second = (segments.mark_as_sums(one_pair(at)) for at in (1, 2))
    others = one_pair(1, True) + one_pair(2, 0.5) + one_pair(3, 0.5)
    reader = open_sources(tmp_path, second, others, first)
    assert len([*reader.segments(1), *reader.segments(3)]) == 3
    with pytest.raises(UnusableSources, match=r"ints in A .* numbers in B") as caught:
        list(reader.segments(2))
    assert caught.value.numbers == [0, 2]


def test_only_writing_consumes_iterators():
    values = [(n for n in range(3)), {1: 2}.values()]
    assert serialization.estimate_fitting_count(values, 0, 9) == 2
    assert serialization.pickling_error(values) == ""
    assert serialization.load_lists(serialization.dump_lists(values), "") == ([[0, 1, 2], [2]],)


def test_repeated_strings_are_stored_once():
    text = "x" * 1000
    for values in ([text] * 50, [{text: n} for n in range(50)]):
        assert len(serialization.dump_lists([*range(50)], values, apart=1)) < 2000


def test_fitting_count_samples_only_the_requested_values():
    values = [1] * 200 + [f"{n:1000}" for n in range(200)]
    for first, most, size, count in [
        (0, 150, 5500, 150),
        (200, 999, 5500, 5),
        (200, 9, 1, 1),
        (398, 9, 5500, 2),
    ]:
        assert serialization.estimate_fitting_count(values, first, most, size) == count


def test_unpickling_errors_have_the_requested_type_and_a_hint():
    cases = {
        b"cno_such_module\nx\n.": "need the module 'no_such_module'",
        b"cos\nno_such_name\n.": "different version",
        b"csys\nexit\n)R.": "SystemExit",
        b"": "EOFError",
    }
    for data, message in cases.items():
        with pytest.raises(InputUnreadableError, match=f"rows cannot be unpickled.*{message}"):
            serialization.load(data, "rows", InputUnreadableError)
    data = pickle.dumps(pickle.PickleBuffer(b"ab"), 5, buffer_callback=lambda _: None)
    for source in (data, io.BytesIO(data)):
        assert serialization.load(source, "", buffers=[memoryview(b"ab")]) == b"ab"


def test_groups_are_encoded_without_the_c_extension(monkeypatch):
    patch_everywhere(monkeypatch, compiled=None)
    groups = grouped(random_pairs(range(9), 30))
    written = partitions.encode_groups(groups, 3, plain=True)
    assert grouped(pair for _, data, _ in written for pair in segment_pairs(data)) == groups


def test_reader_closes_each_file(tmp_path, monkeypatch):
    close = Mock(side_effect=os.close)
    monkeypatch.setattr(sources, "os", SimpleNamespace(close=close, O_RDONLY=os.O_RDONLY))
    reader = open_sources(tmp_path, one_pair(1) * 2, one_pair(1))
    assert close.call_count == 2
    list(reader.segments(1))
    assert close.call_count == 4
