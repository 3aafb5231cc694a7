"""How results, items and columnar batches become tables."""

import copyreg
import enum
import random
import sys
from collections import OrderedDict, namedtuple
from dataclasses import dataclass, make_dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from itertools import chain
from types import SimpleNamespace
from uuid import UUID

import numpy as np
import pyarrow as pa
import pytest

from map_reduce.errors import ConfigError, OutputError
from map_reduce.util.schema import Column, Schema
from map_reduce.writers import packed_cells
from map_reduce.writers.arrow_rows import ArrowRows
from map_reduce.writers.arrow_table import (
    BY_VALUES,
    TableTypes,
    build_table,
    cells_to_array,
    check_fits_table,
)
from map_reduce.writers.item_columns import ROWS_PER_SHAPE_MIN, pack_columns
from map_reduce.writers.items import batches_to_table, item_to_table_row, items_to_table
from map_reduce.writers.packed_cells import PackedCells, join_cells, pack_cells
from map_reduce.writers.type_metadata import restored_type

Point = namedtuple("Point", "x y")
Shape = enum.Enum("Shape", {"POINT": Point(1, 2)})
NOON = datetime(2020, 1, 2, 12)
FLOATS = Schema((Column("value", "float"),))


@dataclass(frozen=True)
class Doubled:
    x: int

    def __post_init__(self):
        object.__setattr__(self, "x", 2 * self.x)


def repeated(*items):
    return [*items] * ROWS_PER_SHAPE_MIN


def test_results_get_default_or_given_names():
    table = build_table([(1, 2)], [[3]])
    assert [*table.to_pydict().items()] == [("key_0", [1]), ("key_1", [2]), ("value", [[3]])]
    assert build_table([{"a": 1}], [{"a": 2}]).to_pydict() == {"a": [1], "value_a": [2]}
    assert build_table([], [], ["a", "b", "c"]).column_names == ["a", "b", "c"]
    for names, message in [
        ("ab", "2 columns"),
        ([], "2 columns"),
        ([*"abc"], "2 columns"),
        ([*"aa"], "unique"),
    ]:
        with pytest.raises(ConfigError, match=message):
            build_table([1], [2], names)


def test_schema_applies_before_renaming_and_only_files_record_original_types():
    for use, restored in [("file", pa.int64()), ("frame", pa.float64())]:
        types = TableTypes(use, FLOATS)
        for table in (
            build_table([1], [2], ["k", "v"], types),
            items_to_table([2], ["v"], types),
            batches_to_table([[2]], ["v"], types),
            batches_to_table([pack_columns(repeated(2))], ["v"], types),
        ):
            assert (table["v"].type, restored_type(table.field("v"))) == (pa.float64(), restored)


def test_missing_pyarrow_is_explained(monkeypatch):
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(ConfigError, match="to get results as a table"):
        build_table([], [])


def test_error_shows_the_first_result_that_does_not_fit():
    for at in range(7):
        values = [1] * 7
        values[at] = 1j
        with pytest.raises(OutputError, match=f"column 'value' .* It is {at}: 1j") as caught:
            build_table(range(7), values)
        assert ("together with the earlier ones" in str(caught.value)) is (at > 0)
    with pytest.raises(OutputError, match=r"'b' would become b'b'.* It is 1: 'b'"):
        build_table(range(3), [b"a", "b", 1j])


def test_error_for_an_item_has_a_hint_that_works():
    batch = pack_columns(repeated({"n": 0, "a": 1}))
    for value, use, hint in [
        ("x", "frame", "pandas.DataFrame"),
        ("x", "file", "jsonl"),
        (1j, "file", "PIL"),
    ]:
        with pytest.raises(OutputError, match=f"It is {{'a': {value!r}, 'n': 7}}.*{hint}"):
            batches_to_table([batch, [{"n": 7, "a": value}]], None, TableTypes(use))


def test_cell_that_no_column_can_hold_is_rejected_immediately():
    for cell in [
        1j,
        10**76,
        -(10**76),
        *map(Decimal, ["NaN", "Inf", "1E+76", "1E-77", "0." + "1" * 77]),
        time(1, tzinfo=timezone.utc),
        [1, "a"],
        [0.5, 2**53 + 1],
        [1, 10**76],
        ["a", "\ud800"],
        [NOON, NOON.replace(tzinfo=timezone.utc)],
        [[1], ["a"]],
        [(1,), ("a",)],
        [([1],), (["a"],)],
        [(1,), (10**76,)],
        (1, 1j),
        {1: 2},
        {"\ud800": 1},
        {"a": 1, "b": 1j},
    ]:
        with pytest.raises(OutputError, match=r"column 'a_right' cannot hold .* It is \("):
            item_to_table_row(({"a": 1}, {"a": cell}))


def test_result_is_checked_in_key_and_value():
    for value in (1, (2**63, [1])):
        assert check_fits_table("key", value) is value
    for cell in (1j, 10**76, Decimal("Inf"), [1, "a"], (1, 1j)):
        for result in ((cell, 1), (1, cell)):
            with pytest.raises(OutputError, match="a table row"):
                check_fits_table(*result)


def test_cells_are_copied_and_records_become_dicts():
    for cell, expected in [
        (Shape.POINT, {"x": 1, "y": 2}),
        (OrderedDict(a=[Doubled(1)]), {"a": [{"x": 2}]}),
        (({1}, frozenset([2])), ([1], [2])),
        ([bytearray(b"a"), memoryview(b"b")], [b"a", b"b"]),
        (pa.table({"a": [1]}), [{"a": 1}]),
        ([1], [1]),
        (np.ones(2), np.ones(2)),
    ]:
        _, [copy] = item_to_table_row({"a": cell})
        assert repr(copy) == repr(expected)
        assert copy is not cell
    cell = [0]
    assert items_to_table({"a": cell} for cell[0] in (1, 2)).to_pydict() == {"a": [[1], [2]]}
    cell.append(cell)
    with pytest.raises(OutputError, match="contains itself"):
        item_to_table_row({"a": cell})


def test_table_without_items_has_the_columns_of_the_schema_or_the_names():
    for names, expected in [
        (None, {"value": pa.float64()}),
        (["a"], {"a": pa.float64()}),
        (["a", "b"], {"a": pa.null(), "b": pa.null()}),
    ]:
        assert items_to_table([], names, TableTypes("frame", FLOATS)).schema == pa.schema(expected)


def test_arrow_rows_give_the_same_table_as_their_dicts():
    table = pa.table({"b": ["x", "y"], "value": [2, 3]})
    types = TableTypes("frame", FLOATS)
    for names in (None, ["p", "q", "r"]):
        found = items_to_table([1, ArrowRows(table), ArrowRows(table)[1:], {"c": 4}], names, types)
        rows = table.to_pylist()
        assert found == items_to_table([1, *rows, rows[1], {"c": 4}], names, types)
    with pytest.raises(ConfigError, match="unique"):
        items_to_table([ArrowRows(table)], ["a", "a"])


def test_slice_of_arrow_rows_is_serialized_without_the_other_rows():
    rows = ArrowRows(pa.table({"a": range(2000), "b": range(2000)}))
    assert (repr(rows), repr(rows[5:6])) == ("<2,000 rows of a, b>", "<1 row of a, b>")
    load, [data] = rows[5:6].__reduce__()
    assert len(data) < 2000
    assert load(data).table.to_pylist() == [{"a": 5, "b": 5}]


def test_packed_cells_match_their_list_and_the_array_of_pyarrow():
    rng = random.Random(1)
    for values in [
        [True, False],
        [0, 2**63 - 1, -(2**63)],
        [0.1, -0.0, float("inf")],
        ["", "a", "é語"],
        [date.min, date.max],
        [datetime.min, datetime.max],
    ]:
        for length in (1, 7, 8, 9, 17):
            for choices in (values, [*values, None]):
                cells = [*rng.choices(choices, k=length - 1), values[0]]
                packed = pack_cells(cells)
                assert (len(packed), repr([*packed])) == (length, repr(cells))
                assert packed.to_arrow() == pa.array(cells)


def test_cells_stay_a_list_if_packing_would_lose_information(monkeypatch):
    monkeypatch.setattr(packed_cells, "CHARACTERS_MAX", 4)
    assert type(pack_cells(["ab", "cd"])) is PackedCells
    for cells in (
        [],
        [None],
        [1, True],
        [1, 1.0],
        [2**63],
        [b"a"],
        ["\udc80"],
        ["ab", "cde"],
        [NOON, NOON.replace(fold=1)],
        [NOON, NOON.replace(tzinfo=timezone.utc)],
    ):
        assert pack_cells(cells) is cells


def test_chunks_are_joined_into_one_array_only_if_they_have_one_type():
    ints = pack_cells([1, 2])
    assert join_cells([ints, [None, None], ints]).chunks == [pa.array([1, 2, None, None, 1, 2])]
    for chunks in ([[None]], [ints, pack_cells([0.5])], [ints, [None], [None, 2**63]]):
        assert join_cells(chunks) == [*chain(*chunks)]


def test_columnar_batches_give_the_same_items_and_table_as_lists():
    makers = [
        lambda n: n,
        lambda n: None,
        lambda n: {},
        lambda n: {"x": n, "list": [n], "dict": {"a": n}, "tuple": (n,)},
        lambda n: {"y": None, "x": n, "time": timedelta(n), "number": Decimal(n)},
        lambda n: [n, -n],
        lambda n: (n, -n, 0.5),
        lambda n: ((n, -n), None),
        lambda n: ([n], Point(n, -n)),
        lambda n: ((None, Doubled(n)), {"x": np.int8(n)}),
        Doubled,
    ]
    for first, second in zip(makers, makers[1:] + makers[:1], strict=True):
        items = [make(n) for n in range(ROWS_PER_SHAPE_MIN) for make in (first, second)]
        assert pack_columns(items[1:]) is None
        packed = pack_columns(items)
        unpack, fields = packed.__reduce__()
        assert repr(unpack(*fields)) == repr(items)
        assert batches_to_table([packed], None, BY_VALUES) == items_to_table(items)


def test_columnar_batches_can_be_mixed_with_lists():
    lists = [
        [{"a": 1}],
        [{"b": Point(1, 2)}],
        repeated({"c": 3}),
        [],
        repeated({"a": 4}),
        repeated({"d": 5}),
        [{"c": 6}],
    ]
    batches = [pack_columns(items) or items for items in lists]
    assert batches_to_table(batches, None, BY_VALUES) == items_to_table(chain(*lists))


def test_items_that_are_not_plain_data_are_not_packed(monkeypatch):
    extended = Doubled(1)
    vars(extended)["extra"] = 2
    registered = make_dataclass("Registered", ["x"])
    monkeypatch.setitem(copyreg.dispatch_table, registered, repr)
    computed = make_dataclass("Computed", ["x", "y"])(1, 2)
    type(computed).x = property(id)
    customized = namedtuple("Customized", "x")
    customized.__reduce__ = repr
    assert pack_columns(repeated({"a": UUID(int=1), "b": time(1), "c": b"", "d": NOON})) is not None
    for item in (
        extended,
        registered(1),
        computed,
        customized(1),
        type("Child", (Point,), {})(1, 2),
        OrderedDict(a=1),
        {1: 1},
        dict.fromkeys("\ud800\ud801"),
        ("key", (1, 2)),
        *({"a": cell} for cell in (1j, [[1]], (1j,), {"b": 1j}, np.ones((1, 1)))),
    ):
        assert pack_columns(repeated(item, {"a": np.ones(1)}, Doubled(1))) is None, item


def test_dataclass_that_inherits_a_pickling_hook_is_not_packed():
    for hook in (
        "new",
        "reduce",
        "reduce_ex",
        "getnewargs",
        "getnewargs_ex",
        "getstate",
        "setstate",
        "slots",
        "getattr",
        "getattribute",
        "iter",
    ):
        name = f"__{hook}__"
        base = type("Base", (Doubled,), {})
        item = type("Child", (base,), {})(1)
        setattr(base, name, getattr(object, name, object.__getattribute__))
        assert pack_columns(repeated(item)) is None, name


def test_tensor_is_stored_as_a_copy_of_its_array(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", SimpleNamespace(Tensor=SimpleNamespace, bfloat16=0))
    array = np.array([1, 2])
    tensor = SimpleNamespace(dtype="int64", numpy=lambda force: array)
    assert cells_to_array([tensor]).to_pylist() == [[1, 2]]
    _, [cell] = item_to_table_row({"a": tensor})
    array[0] = 9
    assert cell.tolist() == [1, 2]
