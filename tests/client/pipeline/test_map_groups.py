"""``map_groups``, compared with a plain loop over the groups."""

import functools
import os
import random
from collections import defaultdict
from datetime import datetime
from itertools import accumulate
from operator import itemgetter

import pytest
from waiting import take_time

from map_reduce import Cache, Csv, Options
from map_reduce.errors import ConfigError, FunctionError, MapReduceWarning, ReduceError

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")

ROWS = [{"id": n, "city": f"c{n * n % 7}", "amount": n * 37 % 101} for n in range(60)]


def by_id(rows):
    return sorted(rows, key=lambda row: row["id"])


def loop_over_groups(rows, function):
    groups = defaultdict(list)
    for row in rows:
        groups[row["city"]].append(dict(row))
    return by_id(result for group in groups.values() for result in function(group))


def top_two(rows):
    rows.sort(key=lambda row: -row["amount"])
    return rows[:2]


def running_total(rows):
    for row, total in zip(rows, accumulate(row["amount"] for row in rows), strict=True):
        yield {**row, "total": total}


async def top_two_later(rows):
    return top_two(rows)


async def running_total_later(rows):
    for row in running_total(rows):
        yield row


@pytest.fixture
def sales(tmp_path):
    path = tmp_path / "sales.csv"
    path.write_text(
        "id,city,amount\n" + "".join("{id},{city},{amount}\n".format(**r) for r in ROWS)
    )
    return Csv(path, types={"id": int, "amount": int})


@pytest.mark.parametrize("options", [Options(), Options(seed=1), Options(on_bad_record="skip")])
@pytest.mark.parametrize(
    ("function", "plain"),
    [
        (top_two, top_two),
        (running_total, running_total),
        (top_two_later, top_two),
        (running_total_later, running_total),
    ],
)
def test_results_equal_those_of_a_plain_loop(read, function, plain, options):
    rows = read(ROWS[:25], options=options).concat(read(ROWS[25:]))
    assert by_id(rows.map_groups("city", function)) == loop_over_groups(ROWS, plain)


@pytest.mark.parametrize("key", ["city", ["city"], lambda row: row["city"]])
def test_function_gets_columns_that_later_steps_do_not_use(read, sales, key):
    totals = read(sales).map_groups(key, running_total).select("id", "total")
    expected = loop_over_groups(ROWS, running_total)
    assert by_id(totals) == [{"id": row["id"], "total": row["total"]} for row in expected]


def test_empty_input_makes_no_call(read):
    assert read([]).map_groups(0, lambda group: [1 / 0]).collect() == []


def test_map_groups_is_one_step(read):
    pipeline = read(ROWS).map_groups("city", top_two).map(str)
    assert repr(pipeline).splitlines()[2:] == ["  1.  map_groups(top_two)", "  2.  map(str)"]
    assert pipeline.start().progress.stages[0].name.count("map_groups") == 1


@pytest.mark.long
@pytest.mark.parametrize(
    ("format", "function"),
    [
        ("pandas", lambda frame: frame.nlargest(2, "amount")),
        ("polars", lambda frame: frame.top_k(2, by="amount")),
        ("arrow", lambda table: table.sort_by([("amount", "descending")]).slice(0, 2)),
        ("arrow", lambda table: top_two(table.to_pylist())),
    ],
)
def test_function_gets_and_returns_frames(read, sales, format, function):
    pytest.importorskip("pyarrow" if format == "arrow" else format)
    best = read(sales).map_groups("city", function, format=format)
    assert repr(by_id(best)) == repr(loop_over_groups(ROWS, top_two))
    assert by_id(best.to_arrow().to_pylist()) == loop_over_groups(ROWS, top_two)


@pytest.mark.long
def test_dtypes_of_a_group_depend_only_on_its_own_rows(read):
    def describe(frame):
        dtype = str(frame["n"].dtype)
        frame.rename(columns={"n": "old"}, inplace=True)
        frame.loc[0, "dtype"] = dtype
        return frame.head(1)

    cells = {"int64": [1, 2], "Int64": [1, None], "float64": [1, 0.5], "object": [None, None]}
    cells["datetime64[us]"] = [datetime(2026, 1, 1), None]
    rows = [
        {"k": f"{name} {copy}", "n": n} for copy in range(20) for name in cells for n in cells[name]
    ]
    firsts = read(rows).map_groups("k", describe, format="pandas").collect()
    assert sorted(firsts, key=itemgetter("k")) == [
        {"k": row["k"], "old": row["n"], "dtype": row["k"].split()[0]}
        for row in sorted(rows[::2], key=itemgetter("k"))
    ]


@pytest.mark.parametrize("is_async", [False, True])
def test_column_without_values_in_a_group_keeps_its_type(read, tmp_path, is_async):
    def find_type(table):
        return [str(table["n"].type)]

    async def find_type_later(table):
        return find_type(table)

    (tmp_path / "a.csv").write_text("k,n\na,1\nb,\n")
    rows = read(Csv(tmp_path / "a.csv", types={"n": int}))
    types = rows.map_groups("k", find_type_later if is_async else find_type, format="arrow")
    assert types.collect() == ["int64", "int64"]


@pytest.mark.parametrize(
    ("format", "function", "message"),
    [
        (None, lambda rows: rows[0], r"a dict, .*\[item\]"),
        (None, lambda rows: rows.reverse(), "None instead of a list"),
        (None, lambda rows: len(rows), "1 instead of a list"),
        (None, lambda rows: [1 / 0], "division by zero"),
        ("pandas", lambda frame: frame.iloc[0], r"a Series, .*\[series.to_dict\(\)\]"),
        ("pandas", lambda frame: frame["id"].cumsum(), r"a Series, .*series.to_frame\(\)"),
    ],
)
def test_error_names_the_step_and_the_key(read, format, function, message):
    with pytest.raises(ReduceError, match=message) as caught:
        read(ROWS[:1]).map_groups("city", function, format=format).collect()
    assert "step 1, map_groups(lambda)" in str(caught.value)
    assert "at key 'c0'" in str(caught.value)


@pytest.mark.parametrize(
    ("call", "error", "message"),
    [
        (lambda rows: rows.map_groups("city", lambda key, group: []), FunctionError, "one argum"),
        (
            lambda rows: rows.group_by("city").map_groups(top_two),
            FunctionError,
            "remove any group_by",
        ),
        (lambda rows: rows.map_groups(top_two, "city"), FunctionError, "needs a function"),
        (lambda rows: rows.map_groups("city", top_two, format="panda"), ConfigError, "pandas"),
    ],
)
def test_wrong_arguments_are_rejected_before_the_run(read, call, error, message):
    with pytest.raises(error, match=message):
        call(read(ROWS))


def test_built_in_and_decorated_functions_are_accepted(read):
    def take(count, items):
        return items[:count]

    numbers = read([3, 1, 2])
    assert numbers.map_groups(bool, sorted).collect() == [1, 2, 3]
    first = functools.wraps(take)(lambda items: take(1, items))
    assert numbers.map_groups(bool, first).collect() == [3]


def test_group_whose_function_fails_is_skipped(read):
    def invert(numbers):
        return [1 / n for n in numbers]

    numbers = read([2, 1, 0], options=Options(on_bad_record="skip"))
    with pytest.warns(MapReduceWarning, match="skipped"):
        assert numbers.map_groups(lambda n: n % 2, invert).collect() == [1.0]


def test_seed_makes_random_choices_repeatable(read):
    rows = read(ROWS, options=Options(seed=1))
    chosen = rows.map_groups("city", lambda group: [random.random()]).sort()
    assert chosen.collect() == chosen.collect()


@pytest.mark.long
@pytest.mark.workers
@pytest.mark.parametrize("format", [None, "arrow"])
def test_cache_is_reused_until_the_function_changes(read, sales, calls, format):
    def run(function):
        rows = read(sales, options=Options(cache=True))
        return sum(rows.map_groups("city", calls.wrap("f", function), format=format).collect())

    assert [run(lambda group: [len(group)]) for _ in range(2)] == [60, 60]
    assert calls.count("f") == 4
    assert run(lambda group: [-len(group)]) == -60


@pytest.mark.long
@pytest.mark.workers
@pytest.mark.parametrize("format", [None, "arrow", "pandas"])
def test_cache_by_item_calls_function_only_for_changed_groups(read, calls, format):
    def slow(group):
        # Only slow calls are cached by item.
        take_time(0.05)
        return top_two(group) if format is None else group[:2]

    function = calls.wrap("f", slow)
    for rows in ROWS, [{"id": 60, "city": "c0", "amount": 200}, *ROWS]:
        cached = read(rows, options=Options(cache=Cache(per_item=True)))
        expected = loop_over_groups(rows, top_two if format is None else lambda group: group[:2])
        assert by_id(cached.map_groups("city", function, format=format)) == expected
    assert calls.count("f") == 4 + 1


@pytest.mark.long
@pytest.mark.workers
def test_slow_groups_are_shared_among_workers(read):
    def find_worker(group):
        take_time(0.3)
        return [os.getpid()]

    assert len({*read(range(8)).map_groups(None, find_worker)}) == 2


@pytest.mark.workers
def test_function_in_plain_python_can_be_deferred_to_other_workers(read):
    groups = read(range(8)).map_groups(None, lambda group: group)
    assert sorted(groups.collect()) == [*range(8)]
    assert "steps on groups" in groups.explain()
