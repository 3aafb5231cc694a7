"""Building columns in tasks gives the same table and errors as converting the items."""

import dataclasses
import enum
import pickle
from datetime import timezone
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from map_reduce.errors import ConfigError, OutputError
from map_reduce.util.schema import UNKNOWN, Column, Schema
from map_reduce.writers.arrow_table import TableTypes
from map_reduce.writers.item_columns import ROWS_PER_SHAPE_MIN, pack_columns
from map_reduce.writers.items import batches_to_table, items_to_table
from map_reduce.writers.packed_cells import PackedCells, pack_cells


class Point(NamedTuple):
    a: Any
    b: Any


@dataclasses.dataclass(frozen=True)
class Order:
    b: Any
    key: Any


@dataclasses.dataclass
class Secret:
    a: Any

    def __getstate__(self):
        return {"a": "hidden"}


class Colour(enum.Enum):
    RED = "red"


PACKED = [
    st.booleans(),
    st.integers(-(2**63), 2**63 - 1),
    st.floats(),
    st.text(max_size=3),
    st.dates(),
    st.datetimes().map(lambda time: time.replace(fold=0)),
]

CELLS = [
    *PACKED,
    st.none(),
    st.integers(0, 9),
    st.decimals(-99, 99, places=2),
    st.datetimes(timezones=st.sampled_from([None, timezone.utc])),
    st.lists(st.integers(0, 9), max_size=2),
    st.sampled_from([1, 2**70]),
    st.sampled_from(["a", "\ud800", Colour.RED]),
    st.sampled_from([b"a", (1, "a"), {"a": 1}, {}, {1}, np.float32(1), np.ones(2), Point(1, 2)]),
]

KNOWN = Schema((Column("a", "float"), Column("b", "str")))


def list_item_strategies(cell):
    row = st.dictionaries(st.sampled_from(["a", "b", "A", "value"]), cell)
    side = st.none() | row | st.builds(Point, cell, cell) | st.builds(Order, cell, cell)
    half = side | cell | st.tuples(side | cell, side | cell)
    odd = st.dictionaries(st.sampled_from([1, True, "1"]), cell) | st.builds(Secret, cell)
    listed = st.lists(cell, max_size=3)
    return [row, side, cell, st.tuples(half, half), listed | listed.map(tuple), odd]


@st.composite
def batches(draw):
    """Draw one batch per task. Using at most two cell types keeps many of the tables valid."""
    kinds = draw(st.lists(st.sampled_from(CELLS), min_size=1, max_size=2))
    forms = draw(st.lists(st.integers(0, 5), min_size=1, max_size=2))
    drawn = []
    for _ in range(draw(st.integers(1, 4))):
        strategies = list_item_strategies(draw(st.sampled_from(kinds)) | st.none())
        items = draw(st.lists(st.one_of([strategies[at] for at in forms]), max_size=4))
        drawn.append(items * draw(st.sampled_from([ROWS_PER_SHAPE_MIN, ROWS_PER_SHAPE_MIN + 1, 1])))
    return drawn


def tasks(*items):
    return [[item] * ROWS_PER_SHAPE_MIN for item in items]


def sent(value):
    return pickle.loads(pickle.dumps(value))


def outcome(make_table, *arguments):
    try:
        table = make_table(*arguments)
    except (ConfigError, OutputError) as error:
        return repr(error)
    table.validate(full=True)
    chunks = [column.num_chunks for column in table.columns]
    return table.schema, repr(table.to_pydict()), chunks


@pytest.mark.long
@given(batches(), st.sampled_from([None, None, ["x", "y"]]), st.sampled_from([UNKNOWN, KNOWN]))
@example(tasks({"a": 1}, {"a": 0.5}, {"A": True}, {}), None, UNKNOWN)
@example(tasks({"a": 1, "b": 2}, {"a": "x", "b": 3}), ["x", "y"], UNKNOWN)
@example(tasks({"a": 1, "b": None}, None), None, KNOWN)
@example(tasks(1, 2**70), None, UNKNOWN)
@example(tasks((None, {"a": 1}), (Point(2, 3), None), Secret("x")), None, UNKNOWN)
@example([[{1: 1}, {True: 2}] * ROWS_PER_SHAPE_MIN], None, UNKNOWN)
def test_columnar_batches_give_same_table_as_their_items(batches, names, schema):
    types = TableTypes("frame", schema)
    items = sent([*chain.from_iterable(batches)])
    packed = [pack_columns(batch) or sent(batch) for batch in batches]
    expected = outcome(items_to_table, items, names, types)
    assert outcome(batches_to_table, packed, names, types) == expected
    assert repr([*chain.from_iterable(sent(packed))]) == repr(items)


@pytest.mark.parametrize("cell", PACKED, ids=["bool", "int", "float", "str", "date", "datetime"])
@given(data=st.data())
def test_packed_cells_match_pyarrow_array(cell, data):
    cells = [*data.draw(st.lists(cell | st.none())), data.draw(cell)]
    packed = pack_cells(cells)
    assert packed.to_arrow().type == pa.array(cells).type
    assert repr(packed.to_arrow().to_pylist()) == repr([*packed]) == repr(cells)


@pytest.mark.parametrize(
    "item",
    [1, {"a": "x"}, (1, 2, 3), [1], Point(1, 2), Order(1, 2), ((1, 2), {"a": 3}), ({"a": 1}, None)],
    ids=repr,
)
def test_common_items_are_stored_entirely_as_packed_cells(item):
    assert {*map(type, pack_columns(*tasks(item)).cells.values())} == {PackedCells}


def test_items_with_iterators_or_cycles_are_not_converted_to_columns():
    cycle = {}
    cycle["a"] = [cycle]
    assert [*map(pack_columns, tasks({"a": iter([1])}, cycle))] == [None, None]
