"""Broadcast and shuffle joins, compared with nested loops."""

from collections import Counter, defaultdict
from operator import itemgetter
from types import MappingProxyType, SimpleNamespace

import pytest
from execution_runs import patch_everywhere
from shuffle_fakes import grouped, store_pairs, write_values

from map_reduce.errors import BadKeyError
from map_reduce.execution.inputs.side_inputs import read_sample
from map_reduce.execution.joins import joins, side_columns
from map_reduce.execution.joins.join_tasks import BroadcastJoin, ShuffledJoin
from map_reduce.execution.joins.merged_rows import MergeRows
from map_reduce.execution.operations import fusion
from map_reduce.execution.outputs.item_writers import SamplingWriter
from map_reduce.execution.outputs.result_writer import PART_COLUMNS_MAX
from map_reduce.execution.seeding.placed import Placed
from map_reduce.execution.shuffle.packing import pack_items
from map_reduce.execution.step_failures import StepFailure
from map_reduce.plan import plan
from map_reduce.util.column_names import AnySpellingRow

LEFT = [
    {"k": key, "c": 0, "l": at} for at, key in enumerate([1, 9, 1, None, 2, 0, 1.0, 8, 7.5, 5, 1])
]
RIGHT = [{"k": key, "c": 0, "r": at} for at, key in enumerate([2, 1, None, 2, 0, 6, 2, 1, 5.0])]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    patch_everywhere(monkeypatch, CHECKED_KEYS_MAX=2, ITEMS_IN_MEMORY_MAX=2)


def nested_loops(how):
    pairs = [(a, b) for a in LEFT for b in RIGHT if a["k"] is not None and a["k"] == b["k"]]
    matched = [row for pair in pairs for row in pair]
    if how in ("semi", "anti"):
        return [row for row in LEFT if (row in matched) == (how == "semi")]
    pairs += [(row, None) for row in LEFT if row not in matched and how in ("left", "outer")]
    return pairs + [
        (None, row) for row in RIGHT if row not in matched and how in ("right", "outer")
    ]


def keyed(how, is_left, key="k", packs=False):
    make = joins.make_pairs(plan.KeyForJoin(how, is_left, key))
    pairs = [pair for row in (LEFT if is_left else RIGHT) for pair in make(row)]
    return [(key, *pack_items([row])) for key, row in pairs] if packs else pairs


def broadcast(folder, operation, pairs, items, packs=False):
    path = store_pairs(folder / "side", pairs[:3], pairs[3:])
    probe, lookup, check = BroadcastJoin(operation, operation.key, path, packs).start_task(
        operation, has_all_records=True
    )
    end = operation.label, fusion.AS_PAIRS
    chain = fusion.probe(probe, lookup, *end) if lookup else fusion.expand(probe, *end)
    results = [*chain.many(items[:4]), *chain.many(items[4:])]
    assert chain.counts[0].items_out == len(results)
    check()
    return results


@pytest.mark.parametrize(
    ("how", "is_left"),
    [
        ("inner", True),
        ("inner", False),
        ("left", True),
        ("right", False),
        ("semi", True),
        ("anti", True),
    ],
)
def test_broadcast_join_matches_nested_loops(tmp_path, how, is_left):
    rows = LEFT if is_left else RIGHT
    expected = nested_loops(how)
    if how not in ("semi", "anti"):
        expected.sort(key=lambda pair: rows.index(pair[not is_left]))
    for key in ("k", ("k", "c"), itemgetter("k")):
        for packs in (False, True):
            side = keyed(how, not is_left, key, packs)
            assert (
                broadcast(tmp_path, plan.ProbeBroadcast(how, is_left, key, 1), side, rows, packs)
                == expected
            )
            stored = plan.ProbeStored(how, is_left, key, 1, is_packed=packs)
            assert (
                broadcast(tmp_path, stored, side, keyed(how, is_left, key, packs), packs)
                == expected
            )


@pytest.mark.parametrize("how", ["inner", "left", "right", "outer", "semi", "anti"])
def test_shuffle_join_matches_nested_loops(tmp_path, how):
    empty = store_pairs(tmp_path / "sample")
    join = ShuffledJoin(plan.JoinGroups(how, (1, 2)), "kk", {1: empty, 2: empty}).start_task(
        [True, False]
    )
    for cells in (0, 2, 6):
        hot = {1: joins.HotKey(0, cells, True), 2: joins.HotKey(1, cells, how in ("semi", "anti"))}
        routed = []
        for is_left in (False, True):
            route = joins.make_router(
                plan.RouteForJoin(how, is_left, (1, 2)), hot if cells else {}, 2
            )
            routed += [one for pair in keyed(how, is_left, packs=is_left) for one in route(pair)]
        results = [one for group in grouped(routed).items() for one in join(*group)]
        assert Counter(map(repr, results)) == Counter(map(repr, nested_loops(how)))


def test_hot_keys_are_split_on_their_larger_side(tmp_path):
    left = store_pairs(tmp_path / "l", [("a", 10), ("b", 4), ("c", 20), (None, 30)], [("a", 11)])
    right = store_pairs(tmp_path / "r", [("b", 25)])
    assert joins.find_hot_keys("inner", left, right, 5) == {"a": (0, 5, True), "b": (1, 5, False)}
    for how in ("semi", "anti"):
        assert joins.find_hot_keys(how, right, left, 5) == {"b": (0, 5, True), "a": (1, 1, True)}


def test_router_spreads_hot_and_missing_keys_evenly():
    hot = {"a": joins.HotKey(0, 3, True)}
    for is_left, key, sizes in [(True, "a", [8] * 3), (True, None, [3] * 8), (False, "a", [1] * 3)]:
        route = joins.make_router(plan.RouteForJoin("anti", is_left, (1, 2)), hot, 2)
        assert [*Counter(cell for n in range(24) for cell, _ in route((key, n))).values()] == sizes


def test_join_keys_are_validated_and_recorded():
    seen = []
    get_key = joins.join_key_function(None, seen)
    assert [*map(get_key, [None, 0, (1, None), 2.5, float("nan")])] == [
        None,
        0,
        (1, None),
        2.5,
        None,
    ]
    assert seen[:3] == [0, (1, None), 2.5]
    with pytest.raises(TypeError, match="cannot be used for a join"):
        get_key([])
    with pytest.raises(BadKeyError):
        get_key(object())
    make = joins.make_pairs(plan.KeyForJoin("semi", False, "k"))
    assert [make({"k": 1}), make({"k": float("nan")})] == [[(1, None)], []]


def test_unusual_items_leave_the_fast_path(tmp_path):
    rows = [{"k": 1, "c": 0}] * 2 + [{"K": 1, "c": 0}, defaultdict(int, k=1)]
    semi = plan.ProbeBroadcast("semi", True, ("k", "c"), 1)
    assert broadcast(tmp_path, semi, [((1, 0), None)], rows) == rows
    for bad in ({}, {"k": object(), "c": 0}):
        with pytest.raises(StepFailure) as caught:
            broadcast(tmp_path, semi, [], [*rows, bad])
        assert caught.value.item is bad
    stored = plan.ProbeStored("semi", True, 1, 1, keeps_keys=True)
    assert broadcast(tmp_path, stored, [(1, None)], [(1, "a"), (2, "b")] * 2) == [(1, "a")] * 2


@pytest.mark.parametrize(
    ("is_left", "side", "keys", "message"),
    [
        (True, 1, ["a"], "text on the left side"),
        (False, 1, ["a"], "numbers on the left side"),
        (True, "", [*"abc", ""], "empty cells"),
    ],
)
def test_broadcast_join_rejects_conflicting_keys(tmp_path, is_left, side, keys, message):
    operation = plan.ProbeBroadcast("inner", is_left, "k", 1, untyped=(0,))
    with pytest.raises(BadKeyError, match=message):
        broadcast(tmp_path, operation, [(side, 0)], [{"k": key} for key in keys])


def test_broadcast_side_supplies_the_columns_of_all_its_rows(tmp_path):
    side = [(1, {"a": 1}), (None, {"b": 2}), (None, {}), (1, {"c": 3}), (2, {})]
    operation = plan.ProbeBroadcast("left", True, 0, 1, known=(None, ("unused",)))
    blanks = {}, dict.fromkeys("abc")
    expected = [
        ((1,), {"a": 1}, blanks),
        ((1,), {"c": 3}, blanks),
        ((None,), None, blanks),
        ((2,), {}, blanks),
    ]
    assert broadcast(tmp_path, operation, side, [(1,), (None,), (2,)] * 2) == expected * 2


@pytest.mark.long
def test_samples_supply_the_columns_of_a_shuffled_side(tmp_path):
    writer = SamplingWriter(tmp_path / "out", summaries=[side_columns.ColumnNames()])
    write_values(
        writer,
        [{"b": 1}],
        [{"b": 1, "a": 1}],
        [Placed("", {"d": 1})],
        ["xy", MappingProxyType({"c": 1})],
    )
    assert [name for _, name in writer.sample().columns] == [*map(repr, "abcd")]
    samples = {1: tmp_path / "l", 2: store_pairs(tmp_path / "r")}
    samples[1].write_bytes(writer.sample().inline)
    assert sum(weight for _, weight in read_sample(samples[1])) == 5
    for names in (["z"], []):
        output = plan.JoinGroups("outer", (1, 2), ((), names))
        join = ShuffledJoin(output, "kk", samples).start_task([False] * 2)
        [(left, right, blanks)] = join(1, [(joins.LEFT, "row", False)])
        assert (left, right, [*map(list, blanks)]) == ("row", None, [[*"badc"], names])
    write_values(writer, [dict.fromkeys(range(PART_COLUMNS_MAX))])
    assert len(writer.sample().columns) == 1


def test_merged_row_has_each_column_once():
    merge = MergeRows.for_keys(("k", "a", "k", len), ("k", "b", "k", len))
    assert merge == MergeRows(("k",))
    assert MergeRows.for_keys("id", "id") == MergeRows(("id",))
    blanks = dict.fromkeys("ka"), dict.fromkeys("kb")
    cases = [
        (({"k": 1, "a": 2}, {"k": 1.0, "b": 3}), {"k": 1, "a": 2, "b": 3}),
        (({"k": 1, "a": 2}, {"a": 3, "k": 1}), {"k": 1, "a": 2, "a_right": 3}),
        (({"k": 1, "a": 2}, {"K": 1, "a": 3}), {"k": 1, "a": 2, "K": 1, "a_right": 3}),
        (({"K": 1}, {"K": 1}), {"K": 1}),
        (({"a": 1}, {"k": 2}), {"a": 1, "k": 2}),
        ((None, {"b": 3}, (blanks[0], {})), {"k": None, "a": None, "b": 3}),
        ((None, {"k": 1, "b": 3}, blanks), {"k": 1, "a": None, "b": 3}),
        (({"k": 1, "a": 2}, None, blanks), {"k": 1, "a": 2, "b": None}),
        (({"k": 1}, {"k": 1.0, "b": 3}, blanks), {"k": 1, "a": None, "b": 3}),
        (({"a": 2, "k": 1}, {"k": 1}, blanks), {"a": 2, "k": 1, "b": None}),
        ((AnySpellingRow(K=1), None, blanks), {"k": 1, "a": None, "b": None}),
    ]
    for pair, expected in cases:
        assert repr(merge(pair)) == repr(expected)
    assert blanks[0] == {"k": None, "a": None}
    for pair, side in [((5, {}), "left"), (({}, 5, blanks), "right")]:
        with pytest.raises(TypeError, match=f"the {side} item is 5"):
            merge(pair)


def test_unpacked_bytes_items_are_joined_unchanged(tmp_path):
    stored = plan.ProbeStored("inner", True, len, 1)
    assert broadcast(tmp_path, stored, [(1, b"r")], [(1, b"l")]) == [(b"l", b"r")]


def test_named_key_is_read_from_attributes_only_if_items_cannot_be_indexed():
    class Indexed(SimpleNamespace):
        def __getitem__(self, name):
            return self.cells[name]

    get_key = joins.join_key_function("k")
    records = [SimpleNamespace(k=1), SimpleNamespace(k=2)]
    items = [*records, Indexed(k=3, cells={}), Indexed(k=0, cells={"k": 4}), {"k": 5}]
    assert [*map(get_key, items)] == [1, 2, 3, 4, 5]
    with pytest.raises(TypeError, match="has no column 'k'"):
        get_key(SimpleNamespace())
