"""The mergers under simulated memory pressure, compared with grouping in a dict."""

from contextlib import closing
from itertools import chain

import pytest
from execution_runs import patch_everywhere
from shuffle_fakes import FakeGauge, flat_lists, grouped, random_pairs, segment_pairs, unzip

from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.outputs.result_writer import ResultWriter
from map_reduce.execution.reduce import external_sort, overflow, totals
from map_reduce.execution.reduce.batches import MergeContext
from map_reduce.execution.reduce.mergers import merge
from map_reduce.execution.shuffle.groups import Groups
from map_reduce.execution.shuffle.keys import PRIMES, assign_partitions, hash_keys
from map_reduce.execution.shuffle.pairs import Pairs
from map_reduce.execution.shuffle.ranges import UnsortableKeys, sorted_keys
from map_reduce.execution.shuffle.runs import decode_own_segment
from map_reduce.execution.shuffle.segments import Segment, encode_segment
from map_reduce.execution.shuffle.value_file import ValueFile

# The keys of the first four segments, and of the remaining ones.
KEYS = {
    "distinct": (range(300), range(300)),
    "few": (range(2), range(6)),
    "hot": ([10] * 30 + [99] * 30 + [*range(20)], range(5, 25)),
    "equal": (range(20), [float(n) for n in range(20)]),
    "late None": (range(30), [None, *range(4)]),
    "hot NaN": ([float("nan")] * 20 + [*range(20)],) * 2,
    "late repeats": (range(60), range(3)),
}


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    patch_everywhere(
        monkeypatch, FAN_IN=3, PARTS=3, FEW_KEYS=2, GROUP_BATCH_KEYS=4, RANGE_LEVELS_MAX=4
    )


def as_segment(pairs, is_grouped=True):
    keys, values = unzip(pairs)
    lists = flat_lists(grouped(pairs)) if is_grouped else (keys, [], values)
    return decode_own_segment(encode_segment(0, *lists))[1]


def run_merge(folder, chunks, gauge, sorts, may_add=None):
    """Return the groups and the spilled bytes, after checking the progress and the cleanup."""
    spilled = []
    context = MergeContext(
        gauge, folder, ResultWriter(folder / "out"), sorts, may_add, False, spilled.append
    )
    groups = []
    done = 0.0
    for batch in merge(((100, as_segment(chunk)) for chunk in chunks), context):
        groups += zip(batch.keys, map(list, batch.lists), strict=True)
        assert abs(batch.start - done) < 1e-9
        assert batch.start <= batch.end
        done = batch.end
    assert done == pytest.approx(1)
    assert not [*folder.glob("*ed-*")]
    return groups, sum(spilled)


@pytest.mark.parametrize("sorts", [False, True])
@pytest.mark.parametrize("name", KEYS)
@pytest.mark.sampled
def test_groups_do_not_depend_on_memory(tmp_path, name, sorts):
    chunks = [random_pairs(KEYS[name][seed // 4], 10, seed) for seed in range(7)]
    expected = grouped(chain(*chunks))
    wanted = [repr((key, expected[key])) for key in (sorted_keys(expected) if sorts else expected)]
    for gauge in (FakeGauge(), FakeGauge(1), FakeGauge(3), FakeGauge(2, headroom=True)):
        groups, spilled = run_merge(tmp_path, chunks, gauge, sorts)
        order = sorted if gauge.period and not sorts else list
        assert order(map(repr, groups)) == order(wanted)
        assert gauge.headroom or bool(spilled) == bool(gauge.period)


@pytest.mark.parametrize("sorts", [False, True])
def test_sums_survive_each_fallback(tmp_path, sorts):
    ints = [(key, key + 1) for key in range(9, 0, -1)]
    for middle in (ints, [(1, 5), (2, 0.5), (3, 1)], [(1, 5), (2.5, 1)], [(1, 5), (1, 6)]):
        chunks = [ints, ints, middle, ints]
        expected = sorted((key, sum(values)) for key, values in grouped(chain(*chunks)).items())
        for period in (0, 3):
            groups, _ = run_merge(tmp_path, chunks, FakeGauge(period), sorts, lambda: True)
            sums = [(key, sum(values)) for key, values in groups]
            assert (sums if sorts else sorted(sums)) == expected
    assert run_merge(tmp_path, [[(1, 2)]] * 2, FakeGauge(), sorts, lambda: False)[0] == [
        (1, [2, 2])
    ]


@pytest.mark.parametrize("use_table", [False, True])
def test_totals_and_remainders_add_up_to_the_input(monkeypatch, use_table):
    monkeypatch.setattr(totals, "CONVERTED_KEYS_MAX", 2)
    first = [("a", 1), ("b", 2), ("a", 4)]
    for last in [("b", 1), ("b", 1 << 70), ("b", 0.5), (None, 1), ((1, 2), 3)]:
        for second in ([("a", 8), last], [("c", 8), last]):
            sums = totals.PartitionTotals(use_table=use_table)
            assert sums.add(as_segment(first, False)) is None
            assert (len(sums), sums.as_dict()) == (2, {"a": 5, "b": 2})
            rest = sums.add(as_segment(second, False))
            found = [pair for _, segment in sums.segments() for pair in segment_pairs(segment)]
            assert all(key is not None and type(value) is int for key, value in found)
            found += segment_pairs(rest) if rest else []
            for key, values in grouped(first + second).items():
                assert sum(grouped(found)[key]) == sum(values)


def test_incomparable_keys_in_different_runs_are_reported(tmp_path):
    for chunks in (
        [[(1, 0)], [("a", 0)]],
        [[((0, 0), 0), ((1, odd), 0), ((2, 0), 0)] for odd in (1, "a")],
    ):
        with pytest.raises(UnsortableKeys):
            run_merge(tmp_path, chunks, FakeGauge(1), True)


def test_sorted_runs_stay_stable_across_generations(tmp_path):
    pairs = random_pairs(range(12), 11 * 19)
    with closing(external_sort.SortedRuns(tmp_path / "runs")) as runs:
        for number, count in enumerate([1, 2, 1, 2, 3, 2, 3, 4, 1, 2, 3]):
            keys, values = unzip(sorted(pairs[19 * number : 19 * number + 19]))
            assert runs.take(keys)
            assert not runs.take(["a"])
            assert not runs.take([float("nan")])
            runs.add(iter([(keys[:1], values[:1]), (keys[1:], values[1:])]), 19)
            runs.settle()
            assert len(runs) == count
            assert runs.held_bytes == sum(len(path.read_bytes()) for path in tmp_path.iterdir())
            assert (runs.bytes == runs.held_bytes) is (number < 2)
        sizes, segments = unzip([*runs.segments()])
        assert max(len(segment.values) for segment in segments) == 3
        assert grouped(chain(*map(segment_pairs, segments))) == grouped(pairs)
        blocks, read_bytes = unzip([*runs.iter_merged_pairs()])
        assert [value for block in blocks for value in block.values] == unzip(sorted(pairs))[1]
        assert sum(read_bytes) == sum(sizes)


def test_key_that_spans_blocks_moves_to_disk_if_memory_is_low(tmp_path):
    for period in (0, 1):
        blocks = [(Pairs(), 1) for _ in range(4)]
        for (block, _), keys in zip(blocks, ["ab", "b", "b", "bc"], strict=True):
            block.add([*keys], [*keys])
        gauge = FakeGauge(period)
        batches = external_sort.group_merged_blocks(iter(blocks), gauge, ValueFile(tmp_path))
        lists = [values for _, some, _ in batches for values in some]
        assert lists == [["a"], ["b"] * 4, ["c"]]
        assert [type(values) is list for values in lists] == [True, not period, True]
        assert gauge.spills == period


def test_overflow_moves_large_groups_to_a_file_and_others_to_runs(tmp_path):
    cases = [
        ([11, 3, 2], 1, True, [True, True, False], 0),
        ([11, 3, 2], 1, False, [True, True], 1),
        ([15, 1], 1, True, [True, True], 0),
        ([11, 3, 2], len(PRIMES), False, [True] * 3, 1),
    ]
    for counts, level, headroom, on_disk, spills in cases:
        groups = Groups()
        groups.take([*range(len(counts))], counts, [0] * 16)
        gauge = FakeGauge(headroom=headroom)
        with closing(overflow.PartitionOverflow(gauge, tmp_path, level)) as spill:
            spill.free_memory(groups)
            overflow.open_disk_lists(groups)
            assert [type(values) is not list for values in groups.values()] == on_disk
            assert (gauge.spills, spill.bytes) == (spills, spill.runs.bytes + spill.values.bytes)


def test_overflow_divides_keys_by_the_hash_of_its_level(tmp_path):
    groups = Groups()
    groups.take([(n, None) for n in range(30)], None, [0] * 30)
    with closing(overflow.PartitionOverflow(FakeGauge(), tmp_path, 2)) as spill:
        spill.run(groups)
        [(_, segment, _)] = spill.runs.iter_decoded_segments(1)
    assert {*assign_partitions(hash_keys(segment.keys, False), 3, 2)} == {1}


def test_overflow_keeps_a_bounded_sample_of_all_runs(tmp_path, monkeypatch):
    patch_everywhere(monkeypatch, SAMPLE_KEYS_PER_RUN=6, SAMPLE_KEYS_MAX=10)
    gauge = FakeGauge()
    with closing(overflow.PartitionOverflow(gauge, tmp_path, 1, sorts=True)) as spill:
        pairs = Pairs()
        for first in (0, 12, 24):
            pairs.add([*range(first, first + 12)], [0] * 12)
            spill.spill_sorted(pairs)
        assert spill.get_part_samples() == [[2], [6], [10, 14, 18, 22, 24, 28, 32]]
        assert [
            sum(len(segment_pairs(data)) for data in spill.runs.segments(at)) for at in range(3)
        ] == [4, 4, 28]
    assert gauge.spills == 3


def test_results_are_flushed_before_input_is_spilled(tmp_path):
    for period, headroom, count, is_low in [
        (0, False, 1, False),
        (1, True, 0, True),
        (1, True, 1, False),
        (1, False, 1, True),
    ]:
        writer = ResultWriter(tmp_path / "out")
        writer.keys += [1] * count
        writer.values += [1] * count
        context = MergeContext(
            FakeGauge(period, headroom), tmp_path, writer, False, None, False, int
        )
        assert (context.is_memory_low(1), writer.is_empty) == (is_low, bool(period))


def test_error_in_a_keys_method_fails_the_reduce(tmp_path):
    class Key:
        def __hash__(self):
            raise ArithmeticError

    context = MergeContext(FakeGauge(), tmp_path, None, False, None, False, int)
    for key, message in [(Key(), "Key.__hash__"), ([], "while grouping keys")]:
        with pytest.raises(UserCodeFailure, match=message) as caught:
            list(merge(iter([(1, Segment([key], None, [0]))]), context))
        assert caught.value.original is caught.value.__cause__


def test_totals_accept_an_unpickled_segment():
    sums = totals.PartitionTotals(use_table=True)
    assert sums.add(Segment(["a", "a"], None, [1, 2])) is None
    assert sums.as_dict() == {"a": 3}


def test_sorted_run_omits_groups_that_are_on_disk(tmp_path):
    groups = Groups()
    groups.take([3, 2, 1], [1, 14, 1], [*range(16)])
    with closing(overflow.PartitionOverflow(FakeGauge(), tmp_path, 1, True, True)) as spill:
        spill.free_memory(groups)
        assert [pair for _, one in spill.merging.segments() for pair in segment_pairs(one)] == [
            (1, 15),
            (3, 0),
        ]
    assert [*groups] == [2]


def test_group_that_is_too_large_for_the_packed_merger_is_complete(tmp_path, monkeypatch):
    patch_everywhere(monkeypatch, GROUP_VALUES_MAX=1)
    assert run_merge(tmp_path, [[(1, "a")], [(1, "b")]], FakeGauge(), False)[0] == [(1, ["a", "b"])]


def test_incomparable_keys_in_one_segment_are_reported(tmp_path):
    for period in (0, 1):
        with pytest.raises(UnsortableKeys):
            run_merge(tmp_path, [[((0, 1), 0), ((0, "a"), 0)]], FakeGauge(period), True)


@pytest.mark.usefixtures("requires_c_extension")
@pytest.mark.parametrize(
    ("first", "is_free", "batch_count"), [(0.5, True, 2), (0.5, False, 1), (7, True, 1)]
)
def test_untouched_float_segments_use_the_packed_merger(tmp_path, first, is_free, batch_count):
    pairs = [(9, first), *((key, 0.25) for key in range(7))]
    writer = ResultWriter(tmp_path / "out")
    context = MergeContext(
        FakeGauge(), tmp_path, writer, False, lambda: True, False, print, has_free_encoding=is_free
    )
    batches = [*merge(((100, as_segment(pairs)) for _ in range(2)), context)]
    groups = [group for batch in batches for group in zip(batch.keys, batch.lists, strict=True)]
    assert groups == [(key, [value, value]) for key, value in pairs]
    # Only the packed merger limits its batches to GROUP_BATCH_KEYS.
    assert len(batches) == batch_count
