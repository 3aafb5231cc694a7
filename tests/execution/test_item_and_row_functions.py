"""The library's own functions on single items: keys, columns, pairs and sort keys."""

import dataclasses
import pickle
from collections import Counter, namedtuple
from datetime import datetime
from decimal import Decimal
from itertools import product
from operator import iadd
from types import MappingProxyType, SimpleNamespace

import numpy as np
import pydantic
import pytest
from shuffle_fakes import store_pairs

from map_reduce.execution.operations import keys
from map_reduce.execution.pipeline import rows, sorting, spreading
from map_reduce.execution.pipeline.folding import FoldValues
from map_reduce.execution.pipeline.narrow_rows import DropColumns
from map_reduce.execution.pipeline.pair_functions import MapValue
from map_reduce.execution.shuffle.keys import are_plain
from map_reduce.execution.shuffle.ranges import RangePartitioner
from map_reduce.util.column_names import AnySpellingRow


@dataclasses.dataclass(order=True)
class Record:
    value: object
    comment: str = dataclasses.field(default="", compare=False)


class Model(pydantic.BaseModel, extra="allow"):
    value: int


def test_column_is_found_in_rows_objects_and_pairs():
    nan = float("nan")
    cases = [
        ("a", {"a": None}, None),
        (1, [4, 5], 5),
        ("a.b", {"a": {"b": 0}}, 0),
        ("user_id", {"User ID": 1}, 1),
        ("a", SimpleNamespace(a=1), 1),
        ("a", namedtuple("Row", "a")(1), 1),
        ("a", (None, {"a": 1}), 1),
        ("a", ({"a": 1}, {"a": 1.0}), 1),
        ("a", ({"a": nan}, {"a": nan}), nan),
        ("a", ({}, None), None),
        ("a", (({}, {"a": 1}), {}), 1),
    ]
    for name, item, value in cases:
        assert repr(keys.key_function(name)(item)) == repr(value)
        assert keys.key_function((name,))(item) == (value,)


def test_missing_or_ambiguous_column_is_explained():
    cases = [
        ("text", TypeError, "has no column 'count'"),
        ({"cont": 1}, KeyError, "mean.*cont"),
        (({"a": 1}, {"b": 1}), KeyError, "columns are a, b"),
        (({"count": 1}, {"count": 2}), KeyError, "both sides"),
    ]
    for item, kind, message in cases:
        with pytest.raises(kind, match=message):
            keys.key_function("count")(item)


@pytest.mark.parametrize("convert", [keys.make_hashable, keys.make_flat_hashable])
def test_hashable_forms_are_equal_only_for_equal_values(convert):
    values = [
        1,
        None,
        (),
        [],
        {},
        set(),
        (1,),
        [1],
        [[1]],
        ([1],),
        {1},
        frozenset([1]),
        {"a": 1},
        {"b": 1},
        {("a", 1)},
        MappingProxyType({"a": 1}),
        {"a": None},
        {"a": 0},
        {"a": [1]},
        {"b": [1]},
        {"a": 1, "b": 2},
        {"b": 2, "a": 1},
        {"b": 1, "a": 2},
        {"a": 1, 1: 1},
        Record(1),
        Record([1], "x"),
        Record([1], "y"),
        Model(value=1),
        Model(value=2),
        Model(value=1, more=1),
    ]
    for one, other in product(values, repeat=2):
        assert (convert(one) in {convert(other)}) == (one == other), (one, other)


def test_flat_row_with_missing_cell_is_a_plain_key():
    assert are_plain([keys.make_flat_hashable({"a": None, "b": 1})])


def test_row_functions_keep_column_order_and_leave_their_input_unchanged():
    cases = [
        (rows.SelectColumns(("y", "x", "n"), ("b", "A", len)), {"y": 2, "x": 1, "n": 2}),
        (rows.AssignColumns(("c", "a"), ("b", len)), {"a": 3, "b": 2, "c": 2}),
        (rows.DeclareColumn(("c",), ("b",)), {"a": 1, "b": 2}),
        (rows.KeyAndValues("b", ("a", None)), (2, (1, {"a": 1, "b": 2}))),
        (rows.KeyAndValues(("b",), ()), ((2,), ())),
        (rows.KeyAndValues(("b", len), ("a",)), ((2, 2), (1,))),
        (rows.WithoutColumns(("A", "a")), {"b": 2}),
        (rows.RenameColumns(("a", "b"), ("b", "a")), {"b": 1, "a": 2}),
        (rows.RenameColumns(("A", "b"), ("x", "y")), {"x": 1, "y": 2}),
        (DropColumns(("z", "a")), {"b": 2}),
    ]
    for (function, expected), kind in product(cases, (dict, AnySpellingRow)):
        row = kind(a=1, b=2)
        assert repr(function(row)) == repr(function.direct(row)) == repr(expected)
        assert row == {"a": 1, "b": 2}
        if isinstance(function, rows.WithoutColumns | rows.RenameColumns | DropColumns):
            assert type(function(row)) is kind
    assert DropColumns(("a",))("a") == "a"
    assert repr(rows.GroupAsRow("key")(((1, 2), {"n": 3}))) == "{'key': (1, 2), 'n': 3}"
    assert repr(rows.GroupAsRow(("a", "b"))(((1, 2), {"n": 3}))) == "{'a': 1, 'b': 2, 'n': 3}"


def test_row_functions_reject_bad_rows():
    functions = {
        "assign": rows.AssignColumns(("x",), ("z",)),
        "with_column": rows.DeclareColumn(("x", "x"), ("a", "z")),
        "drop": rows.WithoutColumns(("z",)),
        "rename": rows.RenameColumns(("z",), ("x",)),
    }
    for name, function in functions.items():
        with pytest.raises(TypeError, match=f"^{name} needs rows"):
            function(5)
        with pytest.raises(KeyError, match="no column"):
            function({"a": 1})
    with pytest.raises(ValueError, match="two columns the name 'c'"):
        rows.RenameColumns(("a", "b"), ("b", "c"))(dict.fromkeys("abc"))


def test_directed_key_reverses_only_the_marked_components():
    key = rows.DirectedKey(list, (False, True))
    assert sorted(["bx", "ax", "by", "ay"], key=key) == ["ay", "ax", "by", "bx"]
    assert keys.unwrap_key(rows.DirectedKey(key, ())) is list
    for bad in ("ab", (1,), (1, 2, 3)):
        with pytest.raises(ValueError, match="2 directions"):
            rows.DirectedKey(None, (False, True))(bad)


def test_map_value_accepts_only_pairs():
    assert MapValue(str)([1, 2]) == (1, "2")
    for item in ("ab", {0: 1, 1: 2}, (1, 2, 3)):
        with pytest.raises(TypeError):
            MapValue(str)(item)


def test_folds_work_on_deep_copies():
    inner = [1]
    marker = object()
    fold = FoldValues(lambda *both: both)
    for value in ([inner], (inner,), {0: inner}, Counter({0: inner}), [inner, marker]):
        for copied in fold("k", [value, value]):
            assert (copied, type(copied)) == (value, type(value))
            assert copied[0] is not inner
    assert FoldValues(iadd)("k", [(1,), ("a",)]) == (1, "a")
    assert FoldValues(iadd)("k", [inner, {0: 2}.values(), inner]) == [1, 2, 1]
    assert FoldValues(iadd, (inner,))("k", [[2], [3]]) == [1, 2, 3]
    assert FoldValues(iadd)("k", "ab") == "ab"
    assert fold("k", [inner]) == [1]


def test_spread_arguments_include_a_copy_of_each_shared_array():
    def change(amount, array):
        array += amount
        return array.tolist()

    async def echo(*arguments):
        return arguments

    call = spreading.spread(change, {1: np.array([1])})
    assert [call((2, None)), call((2, None))] == [[3], [3]]
    batch = [(1, 2), (3, 4)]
    assert spreading.adapt_to_tuple_batches(iadd)(batch) == [1, 3, 2, 4]
    for call, expected in [
        (spreading.spread(echo, {}), tuple(batch)),
        (spreading.adapt_to_tuple_batches(echo), ([1, 3], [2, 4])),
    ]:
        assert spreading.is_async(call)
        with pytest.raises(StopIteration) as stopped:
            call(batch).send(None)
        assert stopped.value.value == expected


def test_only_keys_whose_ties_can_differ_are_wrapped():
    class Caseless(str):
        __hash__ = str.__hash__

        def __eq__(self, other):
            return self.lower() == other.lower()

    for key in (1, None, 1.5, Decimal(1), datetime(2020, 1, 1), np.int8(1)):
        assert sorting.sortable(key) is key
    assert sorting.sortable([b"a", ("b", [1])]) == (b"a", ("b", (1,)))
    for key in (Record(1), (1, frozenset()), Caseless("a"), np.array([1])):
        assert type(sorting.sortable(key)) is sorting.PositionedKey


def test_wrapped_keys_compare_by_key_and_then_position():
    for one, other in product([(1, 2), (1, 3), (2, 1), (0, 4)], repeat=2):
        first, second = sorting.PositionedKey(*one), sorting.PositionedKey(*other)
        second = pickle.loads(pickle.dumps(second))
        assert (first < second, first > second, first in {second}) == (
            one < other,
            one > other,
            one == other,
        )
        assert (first == second) is (one == other)
        assert (first < other[0], first > other[0]) == (one[0] < other[0], one[0] > other[0])


def test_bounds_follow_the_weights_and_keep_ties_together(tmp_path):
    sample = [(3, 1), (1, 3), (4, 1), (2, 1), (1, 2), (5, 3)]
    assert sorting.find_bounds(store_pairs(tmp_path / "s", sample), 2) == [3]
    path = store_pairs(
        tmp_path / "s", [(sorting.PositionedKey(key), weight) for key, weight in sample]
    )
    [bound] = sorting.find_bounds(path, 2)
    ordered = [*map(sorting.PositionedKey, [2, 3, 3, 4], [9, -5, 7, 1])]
    assert RangePartitioner([bound]).cuts(ordered) == [0, 1, 4]
    assert not bound.follows("incomparable")
