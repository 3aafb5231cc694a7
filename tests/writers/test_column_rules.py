"""How items and results are split into columns, and how the columns are named."""

from collections import namedtuple
from dataclasses import dataclass
from types import MappingProxyType

import pydantic
import pytest

from map_reduce.errors import OutputError
from map_reduce.util.schema import Column, Schema
from map_reduce.writers.columns import (
    JOB,
    JOB_TABLE,
    PIPELINE,
    ColumnUnion,
    columns_from_schema,
    name_columns,
    split_all,
    split_item,
    split_pair,
)

Point = namedtuple("Point", "x y")
Size = namedtuple("Size", "width height")


@dataclass
class Box:
    x: int


class Model(pydantic.BaseModel):
    z: int


def parse(text):
    """Return the columns that a string such as "0:id 1:id" lists."""
    return tuple(tuple(column.split(":")) for column in text.split())


def test_items_are_split_into_columns_and_cells():
    for item, columns, cells in [
        (0, "0:value", [0]),
        ({1}, "0:value", [{1}]),
        *((empty, "0?:value", [None]) for empty in (None, {}, (), [])),
        *(({key: 5}, f"0:{key}", [5]) for key in (1, True, 1.0)),
        ({"a\ud800": 5}, "0:a\ufffd", [5]),
        (MappingProxyType({"b": 1, "a": 2}), "0:b 0:a", [1, 2]),
        (Box(1), "0:x", [1]),
        (Point(1, 2), "0:x 0:y", [1, 2]),
        ([1, 2], "0:column_0 0:column_1", [1, 2]),
        ((1,), "0:column_0", [1]),
        ((1, 2, 3), "0:column_0 0:column_1 0:column_2", [1, 2, 3]),
    ]:
        assert split_item(item) == (parse(columns), cells)
    with pytest.raises(OutputError, match="several columns would be named '1'"):
        split_item({"a": 0, 1: 0, "1": 0})


def test_pairs_and_nested_joins_keep_their_sides_apart():
    for item, columns, cells in [
        (((1, 2), (3, 4)), "0:key_0 0:key_1 1:value", [1, 2, (3, 4)]),
        (([1], [2]), "0:key 1:value", [[1], [2]]),
        ((None, None), "0?:key 1?:value", [None, None]),
        ((0, Box(1)), "0:key 1:x", [0, 1]),
        ((None, Box(1)), "1:x", [1]),
        ((Point(1, 2), None), "0:x 0:y", [1, 2]),
        (({}, None), "0?:value", [None]),
        (((Box(1), Box(2)), (Box(3), 4)), "00:x 01:x 10:x 11:value", [1, 2, 3, 4]),
        ((None, ((None, Box(1)), None)), "101:x", [1]),
        ((None, (Box(1), 2, 3)), "0?:key 1:value", [None, (Box(1), 2, 3)]),
    ]:
        assert split_item(item) == (parse(columns), cells)


def test_job_results_keep_lists_whole_only_in_tables():
    assert split_pair([1], [2], JOB) == (parse("key:key_0 value:value_0"), [1, 2])
    assert split_pair([1], (2,), JOB_TABLE) == (parse("key:key value:value_0"), [[1], 2])
    assert split_pair(Box(1), None, JOB) == (parse("key:x value:value"), [1, None])


def test_values_of_a_job_are_split_only_if_they_have_similar_shapes():
    for values, expected in [
        ([(9,), None, (2, 3)], {"v_0": [9, None, 2], "v_1": [None, None, 3]}),
        ([None, Point(1, 2)], {"x": [None, 1], "y": [None, 2]}),
        ([Point(1, 2), Size(3, 4)], {"v_0": [1, 3], "v_1": [2, 4]}),
        ([(), None], {}),
        ([Model(z=1), None, Box(2)], {"z": [1, None, None], "x": [None, None, 2]}),
        ([{1: 5}, MappingProxyType({1: 6})], {"1": [5, 6]}),
    ]:
        assert [*split_all(values, "v").items()] == [
            (("v", name), cells) for name, cells in expected.items()
        ]
    for values in ([], [None], [[1]], [(1,), 2], [{"a": 1}, 2], [{1: 1}, {"1": 2}]):
        assert split_all(values, "v") == {("v", "v"): values}
    assert split_all([[1]], "v", (list,)) == {("v", "v_0"): [1]}


def test_names_are_unique_and_ordered_by_side():
    for rule, columns, names in [
        (PIPELINE, "1:b 0:z 0:b 0:z", "z b b_right"),
        (PIPELINE, "0:a 1:a 1:a_right", "a a_right_right a_right"),
        (PIPELINE, "00:a 01:a 10:a", "a a_right a_right_right"),
        (PIPELINE, "0?:key 1?:value 0:a", "a value"),
        (PIPELINE, "0?:key 01:a 10?:key 11:b", "a key b"),
        (JOB, "value:a key:a", "a value_a"),
    ]:
        assert [*name_columns(parse(columns), rule).values()] == names.split()
    assert [*name_columns([*JOB.least_columns, ("key", "a")], JOB).values()] == ["a", "value"]
    assert [*name_columns([*JOB.least_columns, ("value", "a")], JOB).values()] == ["key", "a"]


def test_schema_columns_have_valid_unique_names():
    schema = Schema(tuple(map(Column, ["b\ud800", 1, "1"])))
    assert columns_from_schema(schema) == parse("0:b\ufffd 0:1")


def test_union_aligns_rows_and_selects_from_rows_of_any_age():
    union = ColumnUnion(parse("0:a"))
    items = [{"a": 1}, {"b": 2}, {"b": 3, "a": 4}, {"a": 5}]
    rows = [union.add(split_item(item)) for item in items]
    assert rows == [[1], [None, 2], [4, 3], [5, None]]
    select = union.make_column_selector(parse("0:b 1:a 0:a"))
    assert [*map(select, rows)] == [[item.get("b"), None, item.get("a")] for item in items]
