"""The CLI reports numbers that are treated as strings, and missing columns."""

from __future__ import annotations

import base64
import pickle
from pathlib import Path

import pytest

from map_reduce.cli.expressions import Inline, Notation
from map_reduce.cli.query import Query
from map_reduce.errors import FunctionError
from map_reduce.util.user_warnings import logged_warnings

ROW = {"a": "9", "b": "10", "c": "9.0", "de": "10,5", "code": "009", "none": "", "int": 9}
ROW |= {"from": "2024-01-05", "to": "2024-11-02", "first": "Nan", "last": "Inf"}


def evaluate(text, record=ROW, flag="map"):
    """Evaluate an expression after a pickle round trip, and return its result and warnings."""
    function = pickle.loads(pickle.dumps(Inline(text, flag, (), Notation())))
    with logged_warnings(raises=False) as log:
        return function(record), [text for _, text in log.as_tuple()]


@pytest.mark.parametrize(
    ("text", "result"),
    [
        ('row["a"] + row["b"]', "910"),
        ('row.get("a") + row["de"].strip()', "910,5"),
        ('row["a"] > row["b"]', True),
        ('row["a"] < row["de"]', False),
        ('row["a"] >= "10"', True),
        ('row["a"] <= row["c"] <= row["b"]', False),
        ('row["a"] == row["c"]', False),
        ('row["a"] not in (row["b"], row["c"])', True),
        ('row["int"] == "9"', False),
        ('row["from"].split("-")[0] == 2024', False),
        ('row["from"][:4] in (2023, 2024)', False),
        ('row["from"][:4] * 2', "20242024"),
        ('max(row["a"], row["b"], row["none"])', "9"),
        ('min(row[name] for name in "ab")', "10"),
        ("sorted(f[1:3], reverse=True)", ["9", "10"]),
        ('lambda r: r["a"] + r["b"]', "910"),
    ],
)
def test_numbers_treated_as_strings_trigger_warning(text, result):
    got, (warning,) = evaluate(text)
    assert got == result
    assert repr(text) in warning
    assert "num(" in warning


@pytest.mark.parametrize(
    ("text", "result"),
    [
        ('num(row["a"]) + num(row["b"])', 19),
        ('row.get("a") * 2', 18),
        ('(row["none"] or 4) * row["a"].strip()', 36),
        ('row.get("a") == 9', True),
        ('str(row["a"]) + row["b"]', "910"),
        ('str(row["a"]) > row["b"]', True),
        ('max(row["a"], row["b"], key=str)', "9"),
        ('row["first"] + row["last"]', "NanInf"),
        ('row["a"] + "." + row["b"]', "9.10"),
        ('row["from"][:4] + row["from"][5:7]', "202401"),
        ('"2024" <= row["from"] < row["to"]', True),
        ('max(row["from"], row["to"])', "2024-11-02"),
        ('row["a"] != row["b"]', True),
        ('row["a"] == row["code"]', False),
        ('row["c"] == "9"', False),
        ('"0" * len(row["b"])', "00"),
        ("max([], default=1)", 1),
        ('row["to"] < row["from"] < row["absent"]', False),
        ('type(row["int"]) in (int, float)', True),
        ('str.strip(row["a"])', "9"),
        ("[choose(1, 2) for choose in (min, max)]", [1, 2]),
    ],
)
def test_unambiguous_expressions_trigger_no_warning(text, result):
    assert evaluate(text) == (result, [])


def test_concatenating_line_slices_as_value_triggers_warning():
    assert evaluate("line[:2] + line[2:]", "1020", "value")[1]


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ('type == "car"', "type"),
        ("id in (1, 2)", "id"),
        ('row["a"] != max', "max"),
        ("f[1], time", "time"),
        ("num == 5", "num"),
    ],
)
def test_function_or_module_name_used_as_column_is_rejected(text, name):
    with pytest.raises(FunctionError, match=rf'row\["{name}"\]'):
        evaluate(text)


def test_old_pickled_number_conversion_still_works():
    stored = base64.b64decode(
        "gASVmwAAAAAAAACMGm1hcF9yZWR1Y2UuY2xpLnF1ZXJ5X3N0ZXBzlIwKV2l0aE51bWJlcpSTlCmBlH2UjAdjb252"
        "ZXJ0lIwIYnVpbHRpbnOUjAdnZXRhdHRylJOUjBptYXBfcmVkdWNlLmNsaS5leHByZXNzaW9uc5SMCE5vdGF0aW9u"
        "lJOUTowBLJSMAJSHlIGUjAl0b19udW1iZXKUhpRSlHNiLg=="
    )
    with_number = pickle.loads(stored)
    assert with_number(("k", "7,5")) == [("k", 7.5)]
    assert with_number(("k", "NA")) == []


@pytest.fixture
def _files(working_folder):
    Path("seats.csv").write_text("Line,row,line no,time,n\nA,1,7,am,9\nA,2,7,am,5\nB,2,8,pm,10\n")
    Path("seats.jsonl").write_text('{"n": 1, "line": "A"}\n')
    Path("gaps.csv").write_text("k,n\na,\na,007\na,NA\na,5\na,5\n")
    Path("keys.csv").write_text("k,n\na,1\na,1.0\nb,\nb,NA\n")
    Path("nulls.jsonl").write_text('{"n": null}\n{"n": "N/A"}\n' * 20)
    Path("prose.txt").write_text("a line of text\nline\n")


@pytest.mark.long
@pytest.mark.usefixtures("_files")
@pytest.mark.parametrize(
    ("arguments", "expected", "says"),
    [
        ('seats.csv --value \'row["row"] + row["n"]\' --reduce max', "210\n", "num("),
        ('seats.csv --where \'row["n"] > row["row"]\' --key n --head 5', "9\n5\n", "num("),
        ("seats.csv --key line --reduce count --top 1", "A,1,7,am,9\t1\n", 'row["line"]'),
        ("seats.csv --where 'row == \"2\"' --reduce count", "0\n", 'row["row"]'),
        ("seats.jsonl --where 'line == \"A\"'", "", 'row["line"]'),
        ("seats.csv --where 'f[0] == \"A\"'", "", ""),
        ("prose.txt --key line", "a line of text\nline\n", ""),
        ("seats.csv --key line --value n --reduce sum --sort", "A\t14\nB\t10\n", ""),
        ("seats.csv --key line,time --reduce count --top 1", "A\tam\t2\n", ""),
        ("seats.csv --key 'line no' --value row --reduce sum --top 1", "7\t3\n", ""),
        ("seats.csv --key row --reduce count --top 1", "2\t2\n", ""),
        ("seats.csv --key time --value n --reduce last --top 1", "pm\t10\n", ""),
        ("gaps.csv --value n --reduce count", "3\n", "without a value in 'n': 2\n"),
        ("gaps.csv --value n --reduce count,count_distinct", "3\t2\n", "in 'n': 2\n"),
        ("gaps.csv --value n --reduce count,count_distinct,max", "3\t2\t7\n", "in 'n': 2\n"),
        ("keys.csv --key k --value n --reduce count_distinct", "a\t2\n", "in 'n': 2\n"),
        ("keys.csv --key k --value n --reduce count_distinct,sum", "a\t2\t2.0\n", "in 'n': 2\n"),
        ("keys.csv --value n --reduce 'p50,count_distinct,len(values)'", "1.0\t2\t2\n", "'n': 2\n"),
        (
            'seats.csv --map \'fields("row", value="n")\' --reduce max --sort',
            "1\t9\n2\t5\n",
            "number=",
        ),
        (
            'seats.csv --map \'fields("time", value="n")\' --reduce max --sort',
            "am\t9\npm\t10\n",
            "",
        ),
        ('gaps.csv --map \'row["k"], row["n"]\' --reduce count', "a\t3\n", "a value: 2\n"),
        ("gaps.csv --key n --value n --reduce count --sort --head 1", "007\t1\n", "in 'n': 2\n"),
        ("gaps.csv --value n --reduce 'first,count,len(values)'", "\t3\t5\n", "in 'n': 2\n"),
        (
            'seats.csv --map \'fields("time", value="n")\' --reduce first --top 1',
            "am\t9\n",
            "--top: ",
        ),
        (
            "nulls.jsonl --value n --reduce first,count --json",
            '{"first": null, "count": 20}\n',
            "20",
        ),
        (
            "gaps.csv --map 'row[\"n\"]' --reduce 'max(values)' --combine 'max(values)'",
            "7\n",
            ": 2",
        ),
        ("gaps.csv --value n --reduce first,sum", "7\t17\n", "first does not receive the missing"),
    ],
)
def test_commands_print_expected_output_and_warnings(shell, arguments, expected, says):
    assert shell(arguments) == expected
    messages = [line for line in shell.messages.splitlines(True) if ": inferred " not in line]
    assert says in "".join(messages) if says else not messages


@pytest.mark.long
@pytest.mark.usefixtures("_files")
@pytest.mark.parametrize(("column", "reduce"), [("k", "max"), ("n", "count,max")])
def test_ranking_check_does_not_change_cache_keys(shell, monkeypatch, column, reduce):
    command = f'gaps.csv --map \'fields("k", value="{column}")\' --reduce {reduce} --cache'
    with monkeypatch.context() as without_check:
        without_check.setattr(Query, "_check_rankings", lambda *_: None)
        stored = shell(command)
    assert shell(command) == stored
    assert "mapped nothing" in shell.messages
