"""Tests the helper functions of ``map-reduce run``, and its expressions, on plain values."""

import math
import random

import pytest

from map_reduce.cli import query_steps as steps
from map_reduce.cli.expressions import Inline, Notation
from map_reduce.cli.functions import load_exception, load_function, split_reducers
from map_reduce.errors import FunctionError

PLAIN = Notation()


def expression(text, notation=PLAIN):
    return Inline(text, "map", (), notation)


def test_numerals_sort_by_value_and_other_keys_sort_as_usual():
    rng = random.Random(0)
    numbers = {rng.randint(-99_999, 99_999) / rng.choice((1, 100, 10_000)) for _ in range(200)}
    texts = [f"{number:f}" for number in sorted({0, *numbers})]
    texts += ["9" * 20, "1" + "0" * 20, "1" + "0" * 19 + "1"]
    for mark in ".,":
        keys = ["", "007", "09", *(text.replace(".", mark) for text in texts), "1x", "a"]
        shuffled = rng.sample(keys, len(keys))
        assert sorted(shuffled, key=steps.NumeralsInOrder(mark, False)) == keys
        pairs = [((1, key), rng.random()) for key in shuffled]
        assert [key for (_, key), _ in sorted(pairs, key=steps.NumeralsInOrder(mark, True))] == keys


def test_only_none_produces_no_item():
    for keeps_none in (False, True):
        items_of = steps.ItemsOf(lambda record: record, keeps_none)
        for value in (0, False, "", (), {}, (1, 2), "ab"):
            assert items_of(value) == [value]
        assert items_of(None) == [None] * keeps_none
        assert items_of([]) == []
        assert items_of([1, 2]) == [*items_of(iter([1, 2]))] == [1, 2]


def test_last_element_of_a_tuple_is_the_value():
    for convert in (steps.counted_pair, steps.summed_pair):
        assert convert((1, 2)) == (1, 2)
        assert convert((1, 2, 3)) == ((1, 2), 3)
    for single in (5, (5,), "ab"):
        assert steps.counted_pair(single) == (single, 1)
        assert steps.summed_pair(single) == (steps.NO_KEY, single)
    assert steps.KeyAndValue(list, None)("ab") == [("a", 1), ("b", 1)]
    assert steps.KeyAndValue(list, lambda _: [7, 8])("a") == [("a", 7), ("a", 8)]


def test_values_are_converted_and_missing_values_are_counted(monkeypatch):
    counted = []
    counter = type("Counter", (), {"add": lambda _: counted.append(1)})
    monkeypatch.setattr(steps, "counter", lambda _: counter())
    convert = PLAIN.to_number_or_text
    for value, number in (("0", 0), (0, 0), ("007", 7), ("x", "x")):
        assert steps.WithNumber(convert)(("k", value)) == [("k", number)]
        assert steps.WithNumber(convert, for_aggregate=True)(("k", value)) == [("k", number, value)]
    assert not counted
    for value in (None, math.nan, "", " - ", "?", "n.a."):
        assert steps.WithNumber(convert)(("k", value)) == []
    keeping = {"for_aggregate": True, "keeps_missing": True}
    assert steps.WithNumber(None, **keeping)(("k", "-")) == [("k", "-", None)]
    assert len(counted) == 7
    with_original = steps.WithNumber(convert, text_reducer="last", **keeping)
    assert with_original(("k", "007")) == [("k", 7, "007", "007")]
    assert with_original(("k", "-")) == [("k", None, None, "-")]


def test_fields_are_numbered_as_in_awk():
    for text, expected in {
        "f[0], f[1], f[3], f[4], f[-1], f[-4], NF": ("a b c", "a", "c", "", "c", "", 3),
        "f[1:2], f[2:], f[:3], f[-2:], f[0:-1]": (["a"], *[["b", "c"], ["a", "b"]] * 2),
    }.items():
        assert expression(text)("a b c") == expected
    assert expression("NF, f[2]", Notation(";"))("a b;;c") == (3, "")
    assert expression("NF", Notation(";"))("") == 0
    assert expression("f[2]")({"x": 1, "y": 2}) == 2


def test_fields_become_numbers_only_next_to_numbers():
    row = {"N": "10", "m": "4", "name": "x", "none": "-"}
    for text, expected in {
        'row["n"] > 9, row["n"] <= 9, 9 < row["n"] < 11': (True, False, True),
        'row["n"] == 10, row["name"] == 10, row["n"] in (9, 10)': (True, False, True),
        'row["m"] in ("4", 5), row["name"] in ("x",), row["m"] in ()': (True, True, False),
        'row["n"] - row["m"], row["n"] + 1, -row["m"], +row["m"]': (6, 11, -4, 4),
        'row["name"] + row["m"], row["n"][:1] + "-"': ("x4", "1-"),
        'row.get("n") * 2, (row["m"].strip() or 0) * 2, row["m"] > len("abc")': (20, 8, True),
        'row["none"] > 0, row["none"] <= 0, "n" in row, "z" not in row': (False, False, True, True),
    }.items():
        assert expression(text)(row) == expected, text
    assert expression("f[1] * 2", Notation(None, ",", "."))("1,5") == 3
    with pytest.raises(ValueError, match="'x' is not a number"):
        expression('row["name"] >= 1')(row)
    with pytest.raises(ValueError, match="did you mean 'name'"):
        expression('row["nmae"]')(row)


def test_expression_reports_its_columns_and_numeric_fields():
    function = expression('[(row["a"], f[2], f[3] * 2, row["b"].strip())]')
    assert function.result_column_names() == ("a", "f2", "f[3] * 2", "row['b'].strip()")
    assert function.list_numeric_fields(with_value=False, with_operands=False) == [3]
    assert function.list_numeric_fields(with_value=True, with_operands=True) == [3, "b"]
    for text in ("row", "lambda row: 1", 'lambda n, r: r["a"]'):
        assert expression(text).uses_column_names
    for text in ("f[1]", "lambda r: r[0]", 'lambda n, r: n["a"]'):
        assert not expression(text).uses_column_names


def test_reducers_and_exceptions_are_loaded_by_name():
    assert split_reducers("a, b(1, 2),c[1,2],')',d") == ["a", "b(1, 2)", "c[1,2]", "')'", "d"]
    assert split_reducers("lambda k, v: 1") == ["lambda k, v: 1"]
    for text, expected in {"p50": 50, "p2.5": 2.5, "p100": 100, "top(2)": [100, 99]}.items():
        assert load_function(text, "reduce")("k", [*range(101)]) == expected
    commas = Notation(";", ",")
    assert [*load_function("fields(1, number=2)", "map", commas)(0, "a;1,500")] == [("a", 1.5)]
    assert [*load_function("fields(1, '|')", "map", commas)(0, "a;b|c")] == [("a;b", 1)]
    assert load_exception("OSError") is OSError
    for text in ("int", "Nothing"):
        with pytest.raises(FunctionError, match="expected an exception class"):
            load_exception(text)
    for text in ("$1", "line +"):
        with pytest.raises(FunctionError, match="not a Python expression"):
            load_function(text, "map")
    with pytest.raises(FunctionError, match="must start with lambda key, values"):
        load_function("lambda values: 1", "reduce")
