"""Collectors of ungrouped pairs produce the same results and failures as the general collector."""

from __future__ import annotations

import ast
import pickle
import random
from contextlib import contextmanager
from functools import partial

import pytest
from assembled import assemble
from execution_runs import attempt, folder, items_split, patch_everywhere, reduce_work, results_of
from gauges import UnboundedGauge
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from test_spilling import Tight, as_lists, lazily, lists, yields

from map_reduce import counter
from map_reduce.execution.map import mapper
from map_reduce.execution.map.collectors.general import GroupCollector
from map_reduce.execution.map.task import MapPhase
from map_reduce.execution.reduce import grouping
from map_reduce.execution.reduce.totals import PartitionTotals
from map_reduce.execution.shuffle import pairs as shuffle_pairs
from map_reduce.execution.shuffle import partitions as partitioned
from map_reduce.execution.shuffle.groups import Groups
from map_reduce.execution.shuffle.pairs import (
    Pairs,
    UnorderedKeys,
    are_mostly_distinct,
    count_sorted_keys,
)
from map_reduce.execution.shuffle.segments import Segment
from map_reduce.execution.shuffle.serialization import dump_lists
from map_reduce.execution.shuffle.spill import Spiller
from map_reduce.execution.shuffle.tables import GroupTable, PackedPairs
from map_reduce.messages import Failed, MapWork
from map_reduce.util.ordering import in_order

pytestmark = pytest.mark.usefixtures("requires_c_extension")

NAN = float("nan")


class Unlike:
    """Hashes by its identity, so it cannot be a key."""

    def __repr__(self):
        return "Unlike()"


KEYS = {
    "texts": st.text(alphabet="abé", max_size=2),
    "many texts": st.integers(0, 10**6).map(str),
    "bytes": st.binary(max_size=1),
    "numbers": st.sampled_from([0, 1, True, False, 1.0, -0.0, 0.5, 2, 10**20, float("inf")]),
    "tuples": st.tuples(st.sampled_from([1, 2, True]), st.text(alphabet="ab", max_size=1)),
    "tuples that may not compare": st.tuples(st.sampled_from([1, "a"]), st.integers(0, 1)),
    "anything": st.sampled_from([None, NAN, -NAN, (1, None), (), ("a", (1,)), 3, "a", b"a", 2.5]),
    "no keys": st.sampled_from(["a", "b", "c", [], {}, Unlike()]),
}
PLAIN = ["texts", "many texts", "bytes", "numbers", "tuples"]


@pytest.fixture(autouse=True, scope="module")
def often():
    """Lower the thresholds, so that memory checks are frequent and segments are tiny."""
    with pytest.MonkeyPatch.context() as patch:
        for name in ("FIRST_CHUNK_PAIRS", "FIRST_BATCH_RECORDS"):
            patch.setattr(mapper, name, 2)
        patch.setattr("map_reduce.execution.reduce.reducer.FIRST_CHECK_KEYS", 2)
        patch.setattr(partitioned, "VALUES_MAX", 3)
        patch_everywhere(
            patch, SAMPLE=8, INDEX_SORT_PAIRS_MAX=4, TABLE_SAMPLES=1, PAIRS_AT_A_TIME=3
        )
        yield


def refuse(segments, context):
    """A merger that declines all segments, which forces the fallback."""
    yield from ()
    return segments


@contextmanager
def ordinary():
    """Disable the fast paths, so that only the general collector and merger run."""
    with pytest.MonkeyPatch.context() as patch:
        patch_everywhere(
            patch, TableCollector=lambda context, **_: GroupCollector(context), merge_packed=refuse
        )
        patch.setattr(grouping.GeneralMerger, "_sort_pairs", lambda _, segments: (None, segments))
        yield


def shown(outcome, path):
    """Return an attempt's results or failure details in comparable form."""
    if isinstance(outcome, Failed):
        suspect = outcome.suspect
        call = suspect and suspect.bad.call and repr(pickle.loads(suspect.bad.call))
        # Ignore the pickled call, because equal calls can have different pickles.
        if suspect:
            suspect = replace(suspect, bad=replace(suspect.bad, call=b""))
        return [outcome.failure.kind, outcome.failure.message, outcome.retry, suspect, call]
    part = outcome.part
    found = results_of(outcome, path)
    assert part.records == len(found)
    return [repr(found), outcome.tally]


def run(splits, functions, bounds, gauge, per_task):
    """Run a job, and return the outcome of each task. Stop at the first failed map task."""
    told, mapped = [], []
    partitions = len(bounds) + 1
    with folder() as here:
        for number, items in enumerate(splits):
            work = MapWork(items_split(items), partitions, dump_lists(bounds))
            outcome, path = attempt(work, functions, here / f"map{number}", gauge=gauge())
            if isinstance(outcome, Failed):
                assert not (here / f"map{number}").exists()
                return [*told, shown(outcome, path)]
            told.append((outcome.counts.records_in, outcome.counts.records_out, outcome.tally))
            assert path.stat().st_size == sum(outcome.sizes)
            mapped.append((path, outcome.sizes))
        for first in range(0, partitions, per_task):
            work, local = reduce_work(mapped, first, min(partitions, first + per_task))
            told.append(shown(*attempt(work, functions, here / "out", local, gauge=gauge())))
    return told


def failing_at(n, map):
    """Wrap a map function so that it raises for records whose first pair has the value ``n``."""

    def map_or_fail(number, record):
        if record and record[0][1] == n:
            raise ValueError("that one")
        return map(number, record)

    return map_or_fail


def some_as_lists(number, pairs):
    return [list(pair) if pair[1] % 3 == 0 else pair for pair in pairs]


def some_as_lists_lazily(number, pairs):
    return iter(some_as_lists(number, pairs))


def kept(key, values):
    return list(values)


def changed(key, values):
    # A reduce function is allowed to mutate its list.
    values.append(0)
    return values


def fails_at_threes(key, values):
    return [1 // (value % 3) for value in values]


MAPS = [lists, lists, lists, yields, lazily, as_lists, some_as_lists, some_as_lists_lazily]


@pytest.mark.long
@given(data=st.data())
def test_sorted_job_results_match_general_collector(data):
    keys = KEYS[data.draw(st.sampled_from([*PLAIN * 2, *KEYS]))]
    record = st.lists(st.tuples(keys, st.integers(0, 30)), max_size=4)
    splits = data.draw(st.lists(st.lists(record, max_size=8), max_size=4))
    among = data.draw(st.lists(KEYS["texts"] if keys is KEYS["no keys"] else keys, max_size=3))
    try:
        bounds = in_order(among)
    except TypeError:
        bounds = []
    map_ = data.draw(st.sampled_from(MAPS))
    if data.draw(st.integers(0, 3)) == 0:
        map_ = failing_at(7, map_)
    every = data.draw(st.sampled_from([0, 0, 1, 2, 5]))
    reduce = data.draw(st.sampled_from([kept if every else changed, fails_at_threes]))
    gauge = partial(Tight, every) if every else UnboundedGauge
    given = splits, assemble(map_, reduce, None, True), bounds, gauge
    per_task = data.draw(st.integers(1, 2))
    with ordinary():
        expected = run(*given, per_task)
    assert run(*given, per_task) == expected


@pytest.mark.long
@given(data=st.data())
def test_hash_partitioned_results_match_general_collector(data):
    keys = KEYS[data.draw(st.sampled_from([*PLAIN * 2, *KEYS]))]
    record = st.lists(st.tuples(keys, st.integers(0, 30)), max_size=4)
    splits = data.draw(st.lists(st.lists(record, max_size=8), max_size=4))
    map_ = data.draw(st.sampled_from(MAPS))
    if data.draw(st.integers(0, 3)) == 0:
        map_ = failing_at(7, map_)
    functions = assemble(map_, data.draw(st.sampled_from([changed, fails_at_threes])), None)
    partitions = data.draw(st.integers(1, 3))
    given = splits, functions, [0] * (partitions - 1), UnboundedGauge, 1
    with ordinary():
        expected = run(*given)
    assert run(*given) == expected


def test_error_after_list_pairs_matches_general_collector():
    given = [[[("", 0)], [("", 7)]]], assemble(failing_at(7, as_lists), kept, None), []
    with ordinary():
        expected = run(*given, UnboundedGauge, 1)
    assert run(*given, UnboundedGauge, 1) == expected


@pytest.mark.long
@given(st.lists(st.lists(st.tuples(st.integers(0, 9), st.integers(0, 9)), max_size=9), max_size=4))
def test_results_match_general_collector_when_spilling(records):
    splits = [[pairs, pairs] for pairs in records]
    given = splits, assemble(lists, kept, None), [], partial(Tight, 2), 1
    with ordinary():
        *_, expected = run(*given)
    *_, got = run(*given)
    assert sorted(ast.literal_eval(got[0])) == sorted(ast.literal_eval(expected[0]))


@pytest.fixture
def taken(monkeypatch):
    """Record the map tasks' final buffer types, and count map restarts and reduce-side sorts."""
    seen = {"map": [], "restarts": 0, "reduce": 0}

    def spy(owner, name, note):
        method = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *a, **kw: note(*a, **kw) or method(*a, **kw))

    def count(what, more=1):
        seen[what] += more

    spy(Spiller, "segments", lambda _, held, **__: seen["map"].append(type(held)))
    spy(MapPhase, "_map_with_general_collector", lambda _: count("restarts"))
    spy(grouping, "group_block", lambda _: count("reduce"))
    spy(PackedPairs, "group_by_key", lambda _, in_order: count("reduce", in_order))
    return seen


@pytest.mark.parametrize(
    ("keys", "held", "sorted_on_reducing"),
    [
        ([str(n) for n in range(99)], PackedPairs, True),
        ([n * n - 50 for n in range(99)], PackedPairs, True),
        ([f"{n:99}" for n in range(9)] * 99, PackedPairs, True),
        ([(n // 2, str(n)) for n in range(99)], Pairs, True),
        ([0.5, True, 2, 3], Pairs, True),
        (["a"] * 99, Groups, True),
        # There are too few pairs to sample before the sort.
        (["a"] * 7, PackedPairs, True),
        (["a", None], Groups, False),
        ([*map(str, range(50)), "a", NAN, *map(str, range(50))], Groups, False),
        ([1.0, NAN], Groups, False),
        ([frozenset([1])], Groups, False),
        ([(1, "a"), ("a", 1)], Groups, None),
    ],
)
def test_sorting_job_chooses_collector_based_on_keys(taken, keys, held, sorted_on_reducing):
    splits = [[[(key, n)] for n, key in enumerate(keys)]] * 2
    told = run(splits, assemble(lists, kept, None, True), [], UnboundedGauge, 1)
    assert taken["map"][0] is held
    if sorted_on_reducing is not None:
        assert bool(taken["reduce"]) == sorted_on_reducing
    else:
        assert "cannot be sorted" in told[0][1]


@pytest.mark.parametrize(
    ("keys", "held"),
    [
        (range(99), PackedPairs),
        ([(n, str(n)) for n in range(99)], PackedPairs),
        ([(n, 1 << 70) for n in range(99)], Pairs),
        ([1, 2] * 50, GroupTable),
        ([1, 2.0] * 50, Groups),
        (["a", "b"] * 50, GroupTable),
        ([str(n // 4) for n in range(99)], GroupTable),
        ([*map(str, range(50)), 1], Groups),
        ([*"ab" * 50, 1], GroupTable),
        (["a", None], Groups),
    ],
)
def test_unsorted_job_chooses_collector_based_on_keys(taken, keys, held):
    splits = [[[(key, n)] for n, key in enumerate(keys)]] * 2
    run(splits, assemble(lists, kept, None), [], UnboundedGauge, 1)
    assert taken == {"map": [held] * 2, "restarts": 0, "reduce": 0}


@pytest.mark.parametrize("map_", [lists, yields])
@pytest.mark.parametrize(
    ("odd_at", "held"), [(None, PackedPairs), (1, GroupTable), (90, Pairs)], ids=str
)
def test_unique_string_keys_are_packed_only_if_values_are_plain_data(taken, map_, odd_at, held):
    keys = [*(f"é{n}" for n in range(99)), "é3", "é95"]
    splits = [[[(key, {n} if n == odd_at else n)] for n, key in enumerate(keys)]] * 2
    given = splits, assemble(map_, kept, None), [], UnboundedGauge, 1
    got = run(*given)
    assert taken["map"] == [held] * 2
    with ordinary():
        assert got == run(*given)


@pytest.mark.parametrize("map_", [lists, yields])
def test_repeating_string_keys_switch_back_to_group_table(taken, map_, monkeypatch):
    monkeypatch.setattr(shuffle_pairs, "SAMPLE", 64)
    splits = [[[(f"sensor {n % 41}", n)] for n in range(600)]] * 2
    given = splits, assemble(map_, kept, None), [], UnboundedGauge, 1
    got = run(*given)
    assert taken["map"] == [GroupTable] * 2
    with ordinary():
        assert got == run(*given)


@pytest.mark.parametrize("period", [9973, 20_000, 50_021])
def test_periodic_keys_are_not_estimated_as_mostly_unique(period, monkeypatch):
    monkeypatch.setattr(shuffle_pairs, "SAMPLE", 4096)
    assert not are_mostly_distinct([n % period for n in range(5 * period)])
    assert are_mostly_distinct(range(5 * period))


@pytest.mark.parametrize("wrap", [lambda held: held, lambda held: (0, [held])], ids=["", "nested"])
def test_lists_can_be_filled_after_yield_if_keys_are_unique_strings(wrap):
    def map_(number, record):
        for n in range(record, record + 10):
            held = []
            yield str(n), wrap(held)
            held.append(n)

    splits = [[10, 20, 30, 40, 50, 60], [70, 80, 90]]
    told = run(splits, assemble(map_, kept, None), [], UnboundedGauge, 1)
    found = dict(ast.literal_eval(told[-1][0]))
    assert found == {str(n): [wrap([n])] for n in range(10, 100)}


def test_pairs_are_grouped_if_there_is_a_combiner(taken):
    splits = [[[("a", 1)], [("b", 2)]]] * 2
    run(
        splits,
        assemble(lists, max, lambda key, values: max(values), True),
        [],
        UnboundedGauge,
        1,
    )
    assert taken["map"] == [Groups] * 2


def test_repeated_keys_within_segment_are_summed():
    totals = PartitionTotals(use_table=False)
    for _ in range(2):
        assert totals.add(Segment(["a", "b", "a"], None, [1, 2, 4])) is None
    assert totals.as_dict() == {"a": 10, "b": 4}


def test_late_list_pair_does_not_cause_records_to_be_remapped(taken):
    mapped = counter("mapped")

    def counting(number, record):
        mapped.add()
        return record

    def yielding(number, record):
        mapped.add()
        yield from record

    splits = [[[(str(n), 1)] for n in range(9)] + [[["b", 1]]]] * 2
    for map_ in (counting, yielding):
        told = run(splits, assemble(map_, kept, None, True), [], UnboundedGauge, 1)
        assert [dict(tally.counters) for _, _, tally in told[:2]] == [{"mapped": 10}] * 2
    assert taken["restarts"] == 0


@pytest.mark.parametrize("map_", [lists, yields])
def test_first_of_several_failing_records_is_reported(map_):
    records = [[(f"{n}", n)] for n in range(2)] + [[("a", 5), ([], 6)], [("b", 7)]]
    for around in ([[("c", 8)]], []):
        given = [[*around, *records]], assemble(failing_at(7, map_), kept, None, True), []
        with ordinary():
            expected = run(*given, UnboundedGauge, 1)
        assert "the key [], of type list" in expected[0][1]
        assert run(*given, UnboundedGauge, 1) == expected


@pytest.mark.parametrize("map_", [some_as_lists, some_as_lists_lazily])
def test_pairs_before_a_list_pair_are_not_lost(map_):
    splits = [[[(f"{n}", n) for n in range(first, first + 4)] for first in range(1, 9)]]
    given = splits, assemble(map_, kept, None, True), [], UnboundedGauge, 1
    with ordinary():
        expected = run(*given)
    assert run(*given) == expected
    assert expected[0][:2] == (8, 32)


def test_pairs_exceeding_memory_are_sorted_in_runs(taken):
    splits = [[[(f"{n:03}", split)] for n in range(split, 200, 4)] for split in range(4)]
    gauge = Tight(5)
    told = run(splits, assemble(lists, kept, None, True), [], lambda: gauge, 1)
    assert told[-1][0] == repr([(f"{n:03}", [n % 4]) for n in range(200)])
    assert taken["reduce"] == 0
    assert gauge.reliefs > 10


def test_buffered_pairs_are_kept_when_keys_start_repeating(taken):
    splits = [[[(f"{n}", split)] for n in range(20)] for split in range(9)]
    told = run(splits, assemble(lists, kept, None, True), [], partial(Tight, 3), 1)
    assert told[-1][0] == repr(sorted((f"{n}", list(range(9))) for n in range(20)))


@given(st.lists(st.sampled_from([0, 1, True, 1.0, 2, -0.0, 0.0, 3])))
def test_sorting_pairs_gives_same_groups_as_hash_grouping(keys):
    held, groups = Pairs(), Groups()
    for n, key in enumerate(keys):
        groups[key].append(n)
    held.take(Segment(keys, None, list(range(len(keys)))))
    held.sort()
    different, counts = count_sorted_keys(held.keys)
    values = iter(held.values)
    got = [
        (key, [next(values) for _ in range(some)])
        for key, some in zip(different, counts, strict=True)
    ]
    assert repr(got) == repr([(key, groups[key]) for key in sorted(groups)])


def test_segment_with_grouped_values_is_expanded_to_pairs():
    held = Pairs()
    held.take(Segment(["a", "b"], [2, 1], [1, 2, 3]))
    held.take(Segment(["a"], None, [4]))
    assert (held.keys, held.values) == (["a", "a", "b", "a"], [1, 2, 3, 4])


def test_failed_sort_leaves_pairs_unchanged():
    for one, other in (((1,), ("a",)), ("1", b"a"), (1, "a"), ((), "")):
        for times in (1, 9):
            held = Pairs()
            assert held.add([one] * times, [1] * times)
            assert held.add([other] * times, [2] * times)
            with pytest.raises(UnorderedKeys):
                held.sort()
            assert held.keys == [one] * times + [other] * times
            assert held.values == [1] * times + [2] * times


@pytest.mark.parametrize(
    "odd", [[NAN, 1.0], [None], [(1, None)], [(NAN,)], [frozenset()], [1, "a"]]
)
def test_keys_without_a_total_order_are_detected(odd):
    assert not Pairs().add(odd, odd)
    assert not Pairs().take(Segment(odd, [2] * len(odd), odd * 2))


@pytest.mark.parametrize(
    ("times", "different"),
    [(1, True), (1.5, True), (4, False), (40, False), (10_000, False), (100_003, False)],
)
def test_fraction_of_unique_keys_is_estimated_from_a_sample(monkeypatch, times, different):
    monkeypatch.setattr(shuffle_pairs, "SAMPLE", 1 << 12)
    keys = [int(n / times) for n in range(100_003)]
    random.Random(1).shuffle(keys)
    assert are_mostly_distinct(keys) is different


def test_uniqueness_of_short_key_list_is_computed_exactly():
    assert are_mostly_distinct([])
    assert are_mostly_distinct([1, 1, 2, 3])
    assert not are_mostly_distinct([1, 1, 1, 1])
