"""The wrappers of the C extension's containers, which do not exist without the extension."""

from unittest.mock import Mock

import pytest
from execution_runs import patch_everywhere
from shuffle_fakes import grouped, random_pairs, segment_pairs

from map_reduce.execution.reduce.mergers import merge_packed
from map_reduce.execution.shuffle import tables
from map_reduce.execution.shuffle.keys import assign_partitions, fingerprint_keys, hash_keys
from map_reduce.execution.shuffle.runs import decode_own_segment
from map_reduce.execution.shuffle.segments import encode_segment

__test__ = tables.compiled is not None


@pytest.fixture(autouse=True)
def loops(monkeypatch):
    """Use only the compiled loops, with short segments."""
    monkeypatch.setattr(tables, "VALUES_MAX", 4)


def fill(container, pairs):
    assert container.add(pairs) is None
    return container


def test_sum_table_encodes_each_total_in_its_partition():
    for keys, total in [(range(30), sum), ("abcdefghi", len)]:
        pairs = random_pairs(keys, 80)
        table = fill(tables.SumTable(counts=total is len), pairs)
        expected = {key: total(values) for key, values in grouped(pairs).items()}
        assert tables.table_to_dict(table) == expected
        found = []
        for partition, data, count in table.encode(3):
            header, segment, _ = decode_own_segment(data)
            assert header[:4] == (partition, count, count, fingerprint_keys([*keys]) % (1 << 64))
            assert assign_partitions(hash_keys(segment.keys, True), 3) == [partition] * count
            assert count <= 4
            found += segment_pairs(segment)
        assert sorted(found) == sorted(expected.items())


def test_table_is_packed_only_with_distinct_keys_and_immutable_values():
    pairs = [(0, "first"), *((n, "x") for n in range(19))]
    assert segment_pairs(fill(tables.GroupTable(), pairs).packed().segment()) == pairs
    assert fill(tables.GroupTable(), pairs[:-1]).packed() is None
    assert fill(tables.GroupTable(), [(1, [])]).packed() is None


def test_packed_pairs_are_grouped_only_if_small_and_repeated():
    pairs = random_pairs("abc", 30)
    packed = fill(tables.PackedPairs(), pairs)
    assert packed.should_group()
    assert grouped(segment_pairs(packed.to_table().segment())) == grouped(pairs)
    assert not fill(tables.PackedPairs(), [(1, f"{n:99}") for n in range(9)]).should_group()
    for distinct in ([], [*enumerate("abc")]):
        packed = fill(tables.PackedPairs(), distinct)
        assert (packed.should_group(), packed.to_table()) == (False, None)
    assert [*tables.PackedPairs().encode(2, None)] == []


def test_large_groups_are_left_to_the_general_merger(monkeypatch):
    monkeypatch.setattr(tables, "GROUP_VALUES_MAX", 3)
    monkeypatch.setattr(tables, "GROUP_NESTED_BYTES_MAX", 200)
    for value, count, fits in [(0, 3, True), (0, 4, False), (("x" * 90, 1), 3, False)]:
        [(_, data, _)] = fill(tables.PackedPairs(), [(1, value)] * count).encode(1, None)
        packed = tables.PackedPairs()
        assert packed.take(decode_own_segment(data)[1])
        assert (packed.group_by_key(in_order=True) is not None) is fits


def test_conversion_is_abandoned_if_a_pair_is_rejected():
    assert fill(tables.GroupTable(), [(1, 1), (2, object())]).packed() is None


def test_packed_merger_flushes_results_after_many_values(monkeypatch):
    patch_everywhere(monkeypatch, GROUP_BATCH_VALUES=2, UNWRITTEN_VALUES_MAX=4)
    data = encode_segment(0, [*range(6)], [3] * 6, [0] * 18)
    context = Mock(sorts=False, is_memory_low=lambda _: False)
    batches = merge_packed(iter([(1, decode_own_segment(data)[1])]), context)
    assert [context.results.flush.call_count for _ in batches] == [0, 0, 1, 1, 2, 2]
