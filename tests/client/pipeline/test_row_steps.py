"""``select``, ``assign``, ``aggregate``, and ``sort`` with a direction for each column."""

import math
import random
import threading
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from itertools import product

import pytest

from map_reduce import Cache, Options, reducers
from map_reduce.errors import (
    BadKeyError,
    ConfigError,
    FunctionError,
    MapError,
    ReduceError,
)
from map_reduce.execution.shuffle.disk_list import DiskValuesBuilder
from map_reduce.execution.shuffle.value_file import ValueFile
from map_reduce.reducers.figures import ROWS_PER_PART_MAX, Figure, FiguresReducer
from map_reduce.util.descending import descending
from map_reduce.util.mirror_images import unmirror_key
from map_reduce.util.ordering import less

SALES = [
    {"city": "Rome", "year": 2025, "amount": 5},
    {"city": "Oslo", "year": 2026, "amount": None},
    {"city": "Rome", "year": 2026, "amount": 8},
    {"city": "Rome", "year": 2026, "amount": None},
]


@pytest.fixture
def table(tmp_path):
    path = tmp_path / "sales.csv"
    path.write_text("city,amount\nRome,5\nOslo,7\nRome,3\n")
    return path


def test_select_resolves_columns_in_pairs_and_nested_dicts(read):
    pair = ({"id": 1, "user": {"name": "Ann"}}, {"city": "Rome"})
    selected = read([pair]).select("city", "id", name="user.name", right=1).collect()
    assert [list(row.items()) for row in selected] == [
        [("city", "Rome"), ("id", 1), ("name", "Ann"), ("right", {"city": "Rome"})]
    ]
    assert read([pair]).select("city", "id").collect() == [{"city": "Rome", "id": 1}]


def test_assign_sees_earlier_columns_and_does_not_mutate_rows(read):
    def twice(_):
        row = {"a": 1, "b": 2}
        return [row, row]

    rows = read([0]).flat_map(twice).assign(a=lambda row: row["a"] + 1, self="a").collect()
    assert [list(row.items()) for row in rows] == [[("a", 2), ("b", 2), ("self", 2)]] * 2


def test_assign_rejects_items_that_are_not_dicts(read):
    with pytest.raises(MapError, match=r"(?s)merge=True.*assign\('a'\) at test_row_") as raised:
        read([({}, {})]).assign(a=len).collect()
    assert "two arguments" not in str(raised.value)


@pytest.mark.long
def test_using_column_names_reads_bare_path_as_table(read, table):
    sales = read(table)
    assert sales.select("city").take(1) == [{"city": "Rome"}]
    assert sales.assign(a="city", b="a").take(1)[0]["b"] == "Rome"
    assert sales.aggregate(n=("city", reducers.count_distinct)).collect() == [{"n": 2}]
    assert sales.sort(["city", "amount"], [True, False]).take(1) == [
        {"city": "Rome", "amount": "3"}
    ]


def test_aggregates_receive_whole_rows_or_non_none_column_values(read):
    groups = read(SALES).aggregate(
        "city",
        rows=reducers.count,
        paid=("amount", reducers.count),
        total=("amount", reducers.sum),
        median=("amount", reducers.median),
        years=lambda city, rows: (row["year"] for row in rows),
        own=("amount", lambda city, amounts: (city, amounts)),
    )
    assert [list(row.values()) for row in groups.sort("city").collect()] == [
        ["Oslo", 1, 0, None, None, [2026], None],
        ["Rome", 3, 2, 13, 6.5, [2025, 2026, 2026], ("Rome", [5, 8])],
    ]


@pytest.mark.parametrize(
    ("by", "row"),
    [
        (["year", "city"], {"year": 2025, "city": "Rome"}),
        (["city"], {"city": "Rome"}),
        (lambda sale: sale["year"], {"key": 2025}),
        ({"place": "city", "size": len}, {"place": "Rome", "size": 3}),
    ],
)
def test_aggregate_outputs_expected_key_columns(read, by, row):
    assert read(SALES[:1] * 2).aggregate(by).collect() == [row]


def test_aggregate_without_key_returns_one_row_for_empty_input(read):
    figures = {
        "rows": reducers.count,
        "different": ("a", reducers.count_distinct),
        "total": ("a", reducers.sum),
        "own": lambda key, rows: 1 / 0,
    }
    expected = {"rows": 0, "different": 0, "total": None, "own": None}
    assert read([]).aggregate(**figures).collect() == [expected]
    assert read([]).aggregate("a", **figures).collect() == []


@pytest.mark.parametrize("reducer", [reducers.sum, reducers.median])
def test_numeric_aggregate_of_strings_raises_with_types_hint(read, table, reducer):
    with pytest.raises(ReduceError, match=r"""aggregate 'x'.*types=\{"amount": float\}"""):
        read(table).aggregate(x=("amount", reducer)).collect()


def test_count_aggregate_does_not_serialize_rows(read):
    rows = read(range(3)).map(lambda n: {"n": n, "no pickle": threading.Lock()})
    totals = rows.aggregate(rows=reducers.count, median=("n", reducers.median))
    assert totals.collect() == [{"rows": 3, "median": 1}]


def make_reducer(*parts):
    """Return a reducer that counts rows, and applies each of ``parts`` to their only column."""
    figures = (Figure(str(at), part, 0, True, "") for at, part in enumerate(parts))
    return FiguresReducer((Figure("rows", reducers.count, None, False, ""), *figures))


def test_combining_sum_and_median_produces_parts_of_bounded_size():
    reducer = make_reducer(reducers.sum, reducers.median)
    parts = reducer.combine("key", reducer.combine("key", [(1,)] * 20 * ROWS_PER_PART_MAX))
    assert [list(map(len, part.content)) for part in parts] == [[1, 1, ROWS_PER_PART_MAX]] * 20


def test_aggregate_does_not_load_on_disk_values_into_memory(tmp_path):
    file = ValueFile(tmp_path)
    values = DiskValuesBuilder(file)
    values.extend(({"n": n},) for n in range(20_000))

    def add(key, rows):
        return type(rows) is not list, sum(row["n"] for row in rows)

    assert make_reducer(add)("key", values.view()) == {"rows": 20_000, "0": (True, 199_990_000)}
    assert not file.cache.flush(), "rows are kept in memory"


@pytest.mark.long
def test_seed_applies_to_assign_and_aggregate_functions(read):
    rows = read(SALES, options=Options(seed=1)).assign(drawn=lambda row: random.random())
    totals = rows.aggregate(sum=("drawn", reducers.sum), own=lambda key, rows: random.random())
    assert totals.collect() == totals.collect()


@pytest.mark.long
@pytest.mark.parametrize("cache", [True, Cache(version="select and aggregate")])
def test_cache_distinguishes_select_and_aggregate_arguments(read, calls, table, cache):
    def run(function, name, reducer):
        rows = read(table, options=Options(cache=cache)).select("city", x=function)
        return rows.aggregate(**{name: ("x", reducer)}).collect()

    amount = calls.wrap("amount", lambda row: int(row["amount"]))
    assert run(amount, "a", reducers.sum) == run(amount, "a", reducers.sum) == [{"a": 15}]
    assert calls.count("amount") == 3
    assert run(amount, "a", reducers.max) == [{"a": 7}]
    assert run(amount, "b", reducers.max) == [{"b": 7}]
    assert run(len, "b", reducers.max) == [{"b": 2}]


@pytest.mark.parametrize("seed", [None, 1])
def test_sort_applies_separate_direction_to_each_column(read, seed):
    early, late = date(2025, 1, 1), date(2026, 1, 1)
    ordered = [
        ("b", early, math.inf, 1),
        ("ab", None, 0, 2),
        ("ab", early, math.nan, 3),
        ("ab", early, 2, 5),
        ("ab", early, 2, 4),
        ("ab", early, None, 6),
        ("ab", late, 9, 7),
        (None, early, 0, 8),
    ]
    items = read([ordered[at] for at in (7, 3, 5, 0, 4, 6, 2, 1)], options=Options(seed=seed))
    numbers = [item[3] for item in ordered]
    by_columns = items.sort([0, 1, 2], reverse=[True, False, True])
    assert [item[3] for item in by_columns.take(5)] == numbers[:5]
    by_function = items.sort(lambda item: item[:3], reverse=(True, False, True))
    assert [item[3] for item in by_function.collect()] == numbers


def test_sort_key_length_must_match_number_of_directions(read):
    with pytest.raises(MapError, match="must be a tuple of 2 values, not 'ab'"):
        read(["ab"]).sort(str, reverse=[True, False]).collect()


@pytest.mark.parametrize(
    ("step", "message"),
    [
        (lambda rows: rows.select(), "at least one column"),
        (lambda rows: rows.select(["a", "b"]), r"select\(\*names\)"),
        (lambda rows: rows.select("a", a=len), "two columns the name 'a'"),
        (lambda rows: rows.assign(), "at least one column"),
        (lambda rows: rows.assign(year=2026), "lambda row: 2026"),
        (lambda rows: rows.aggregate(), "a key or a reducer"),
        (lambda rows: rows.aggregate("a", a=reducers.count), "two columns the name 'a'"),
        (lambda rows: rows.aggregate(by=("a", reducers.sum)), "a name other than by"),
        (lambda rows: rows.aggregate(["a", len]), "needs a name for its column"),
        (lambda rows: rows.aggregate(x=(reducers.sum, "a")), r"a \(column, reducer\) pair"),
        (lambda rows: rows.aggregate(x=("a", sum)), "write reducers.sum"),
        (lambda rows: rows.aggregate(x=("a", "sum")), "such as reducers.sum"),
        (lambda rows: rows.sort(["a", "b"], reverse=[True]), "one direction for each column"),
        (lambda rows: rows.sort("a", reverse=[True, False]), "one direction for each column"),
        (lambda rows: rows.sort(["a"], reverse=["desc"]), "must be True, False"),
    ],
)
def test_invalid_arguments_are_rejected_when_step_is_defined(read, step, message):
    with pytest.raises((ConfigError, FunctionError), match=message):
        step(read(SALES))


def test_descending_key_reverses_comparison_order():
    noon = datetime(2026, 1, 1, 12)
    east = timezone(timedelta(hours=2))
    for values in (
        [
            None,
            math.nan,
            -math.inf,
            0,
            True,
            1.0,
            2**70,
            Fraction(1, 3),
            Decimal("1." + "0" * 40 + "1"),
        ],
        [None, "", "\0", "a", "a\0", "ab", "é", "\ud800", "\uffff", "😀"],
        [None, date.min, date.max, noon.date()],
        [datetime.min, datetime.max, noon],
        [
            noon.replace(tzinfo=east),
            noon.replace(tzinfo=timezone.utc),
            noon.replace(hour=14, tzinfo=east),
        ],
        [None, (), (1, None), (1, "a"), (2,)],
    ):
        for one, other in product(values, repeat=2):
            assert less(descending(one), descending(other)) == less(other, one), (one, other)
            assert one != one or unmirror_key(descending(one)) == (one,)


def test_mixed_direction_sort_uses_one_shuffle_and_reports_original_keys(read):
    rows = read([{"a": 1, "b": "9"}, {"a": 1, "b": "100"}])
    ordered = rows.sort(["a", "b"], reverse=[False, True])
    assert ordered.explain().count("shuffle") == 1
    assert "store the top 1 item of" in ordered.limit(1).explain()
    with pytest.raises(BadKeyError, match=r"""'9' ranks above '100'.*"b": int"""):
        ordered.collect()
    with pytest.raises(BadKeyError, match=r"\('x', 1\)"):
        read([("x", 1), (5, 1)]).sort(reverse=[True, False]).collect()


def test_each_method_call_counts_as_one_numbered_step(read):
    rows = read(SALES)
    merged = rows.join(rows.aggregate("city", n=reducers.count), on="city", merge=True)
    failing = merged.aggregate(n=reducers.count).limit(1).map(lambda row: 1 / 0)
    assert [line.split()[0] for line in repr(failing).splitlines()[2:]] == [
        "1.",
        "2.",
        "3.",
        "4.",
        "5.",
    ]
    with pytest.raises(MapError, match="step 5, map"):
        failing.collect()


@pytest.mark.long
def test_row_steps_read_bare_path_as_table_even_without_column_names(read, table, tmp_path):
    def city(row):
        return row["city"]

    rows = read(table)
    assert rows.aggregate(n=reducers.count).collect() == [{"n": 3}]
    assert rows.select(c=city).take(1) == [{"c": "Rome"}]
    assert rows.assign(c=city).take(1) == [{"city": "Rome", "amount": "5", "c": "Rome"}]
    assert rows.join(rows, on=city, merge=True).count() == 5
    for text in ("one\ntwo\nthree\n", "Well, it is late.\nGo home now.\nYes, yes, I will.\n"):
        (tmp_path / "lines.txt").write_text(text)
        assert read(tmp_path / "lines.txt").aggregate(n=reducers.count).collect() == [{"n": 3}]


@pytest.mark.parametrize("reducer", [reducers.sum, reducers.max, reducers.median])
def test_error_in_global_aggregate_mentions_no_key(read, reducer):
    with pytest.raises(ReduceError, match="at the group without a key") as info:
        read([{"a": "x"}, {"a": 1}]).aggregate(total=("a", reducer)).collect()
    assert "key ()" not in str(info.value)
