"""An error about a row or a pair has the hint for that mistake, once, and no other hint."""

import random
import traceback

import pytest

from map_reduce import Csv, reducers
from map_reduce.errors import ConfigError, UserCodeError

ROWS = [
    {"city": "Rome", "amount": 5},
    {"city": "Rome", "amount": 2},
    {"city": "Rome", "amount": 1},
]

MISTAKES = {
    "index": lambda pairs: pairs.filter(lambda row: row["amount"]),
    "get": lambda pairs: pairs.map(lambda row: row.get("amount")),
    "unpack": lambda pairs: pairs.map(lambda row: {**row}),
    "batch": lambda pairs: pairs.map_batches(lambda rows: [row["amount"] for row in rows]),
    "call": lambda pairs: pairs.map(lambda row: row["amount"], concurrency=2),
    "assign": lambda pairs: pairs.assign(size=len),
    "key": lambda pairs: pairs.sort("amount"),
}


def print_error(pipeline):
    """Return the text that a script prints if it runs the pipeline."""
    with pytest.raises(UserCodeError) as caught:
        list(pipeline)
    return "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("mistake", [name for name in MISTAKES if name != "key"])
def test_pair_of_a_join_used_as_a_row_suggests_merge(read, mistake):
    rows, other = read(ROWS), read([{"city": "Rome"}])
    text = print_error(MISTAKES[mistake](rows.join(other, on="city")))
    assert text.count("pass merge=True to join") == 1
    assert "Csv" not in text
    assert MISTAKES[mistake](rows.join(other, on="city", merge=True)).count() == 3


@pytest.mark.parametrize("mistake", MISTAKES)
@pytest.mark.parametrize(
    ("step", "suggestions"),
    [
        (
            "group_by",
            {
                'aggregate(key, total=("amount", reducers.sum))': [{"city": "Rome", "total": 8}],
                "map_groups(key, lambda rows: rows[:2])": ROWS[:2],
                "map_values(len)": [("Rome", 3)],
            },
        ),
        (
            "count_by",
            {
                "aggregate(key, count=reducers.count)": [{"city": "Rome", "count": 3}],
                "sort(key=1)": [("Rome", 3)],
                "map(lambda pair: pair[1])": [3],
            },
        ),
    ],
)
def test_keyed_pair_used_as_a_row_suggests_working_code(read, mistake, step, suggestions):
    pairs = getattr(read(ROWS), step)("city")
    text = print_error(MISTAKES[mistake](pairs))
    assert "Csv" not in text
    assert "merge" not in text
    for code, expected in suggestions.items():
        assert text.count(code) == 1
        # Code that takes the key replaces the step.
        scope = {"start": read(ROWS) if "(key, " in code else pairs, "reducers": reducers}
        assert eval(f"start.{code}", {**scope, "key": "city"}).collect() == expected


def test_step_of_two_arguments_after_group_by_gets_only_the_hint_for_steps(read):
    def count(key, rows):
        return len(rows)

    groups = read(ROWS).group_by("city")
    text = print_error(groups.map(count))
    assert "reduce is called" not in text
    code = text.partition("for a pair, write ")[2].splitlines()[0]
    assert groups.map(eval(code, {"function": count})).collect() == [3]
    assert "for a pair" not in print_error(read(ROWS).map(count))
    assert "reduce is called" in print_error(groups.reduce_by_key(lambda values: 0))


@pytest.mark.parametrize(
    ("add_step", "has_default", "has_constant"),
    [
        (lambda rows: rows.aggregate("citi", n=reducers.count), False, False),
        (lambda rows: rows.assign(town="citi"), False, False),
        (lambda rows: rows.join(rows, on="city").sort("web"), False, False),
        (lambda rows: rows.sort("web"), True, False),
        (lambda rows: rows.drop("web"), True, False),
        (lambda rows: rows.select("web"), True, False),
        (lambda rows: rows.with_column("size", bool, "web"), True, False),
        (lambda rows: rows.select(source="web"), True, True),
        (lambda rows: rows.assign(source="web"), True, True),
    ],
)
def test_missing_column_gets_only_applicable_hints(read, add_step, has_default, has_constant):
    text = print_error(add_step(read(ROWS)))
    assert text.count("to assign a constant") == has_constant
    assert text.count("if only some rows have it") == has_default
    if has_default:
        code = text.partition("have it, write ")[2].partition(" before ")[0]
        assert add_step(eval(f"rows.{code}", {"rows": read(ROWS)})).count() == 3


def is_large(row):
    return row["amount"] > 3


@pytest.mark.parametrize(
    ("run", "remark"),
    [
        (lambda rows: rows.filter(is_large).count(), "id, city"),
        (lambda rows: rows.map(is_large).take(2), "id, city"),
        (lambda rows: rows.map(is_large, retry=1).collect(), "id, city"),
        (lambda rows: list(rows.sort("city").map(is_large)), "id"),
        (lambda rows: rows.filter(is_large).collect(), ""),
    ],
)
def test_error_names_the_unread_columns_of_its_row(read, tmp_path, run, remark):
    path = tmp_path / "rows.csv"
    path.write_text("id,city,amount\n1,Rome,5\n2,Oslo,\n")
    with pytest.raises(TypeError) as caught:
        run(read(Csv(path, types={"amount": float})))
    location = str(caught.value).splitlines()[1]
    assert location.endswith(f"}} (this run omits unused columns: {remark})" if remark else "}")


def test_missing_value_in_a_comparison_suggests_a_test_for_none(read):
    rows = read([*ROWS, {"city": "Oslo", "amount": None}])
    text = print_error(rows.filter(lambda row: row["amount"] > 1))
    assert text.count("as in row['amount'] is not None") == 1
    assert rows.filter(lambda row: row["amount"] is not None and row["amount"] > 1).count() == 2


def test_none_that_is_not_in_the_row_gets_no_hint(read):
    text = print_error(read(ROWS).map(lambda row: row.get("tax") + 1))
    assert "missing value" not in text


def test_rename_with_the_keyword_of_pandas_suggests_the_plain_dict(read):
    with pytest.raises(ConfigError) as caught:
        read(ROWS).rename(columns={"city": "town"})
    code = str(caught.value).partition("; write ")[2]
    assert eval(f"read(ROWS).{code}").take(1) == [{"town": "Rome", "amount": 5}]


@pytest.mark.parametrize("keywords", [{"single_file": True}, {"format": "xlsx"}])
def test_saving_a_workbook_suggests_pandas(read, tmp_path, keywords):
    with pytest.raises(ConfigError, match=r"write to_pandas\(\)\.to_excel\("):
        read(ROWS).save(tmp_path / "out.xlsx", **keywords)


def test_sample_with_a_count_suggests_an_exact_sample(read):
    numbers = read(range(100))
    with pytest.raises(ConfigError) as caught:
        numbers.sample(10)
    code = str(caught.value).partition(" and write ")[2]
    assert len({*eval(f"numbers.{code}", {"numbers": numbers, "random": random})}) == 10
