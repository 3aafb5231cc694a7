"""The CLI calculates with numerals, and rejects what can be both a number and text."""

from __future__ import annotations

import json
import math
import pickle
from pathlib import Path

import pytest

from map_reduce.cli.expressions import Inline, Notation
from map_reduce.errors import FunctionError

ROW = {"a": "9", "b": "10", "c": "9.0", "de": "10,5", "code": "009", "none": "", "int": 9}
ROW |= {"from": "2024-01-05", "to": "2024-11-02", "first": "Nan", "last": "Inf"}


def evaluate(text, record=ROW, flag="map", decimal=None):
    """Evaluate an expression after a pickle round trip."""
    return pickle.loads(pickle.dumps(Inline(text, flag, (), Notation(None, decimal))))(record)


@pytest.mark.parametrize(
    ("text", "result"),
    [
        ('row["a"] + row["b"]', 19),
        ('(row["a"] + row["b"] + row["c"]) / 2', 14),
        ('row["int"] + row["b"]', 19),
        ('row["a"] > row["b"]', False),
        ('row["a"] > row["none"]', False),
        ('row["code"] < row["b"]', True),
        ('row["a"] <= row["c"] <= row["b"]', True),
        ('row["int"] == row["c"]', True),
        ('row["int"] not in (row["b"], row["c"])', False),
        ('row["int"] == "9"', True),
        ('row["from"].split("-")[0] == 2024', True),
        ('row["from"][:4] in (2023, 2024)', True),
        ('row["from"][:4] * 2', 4048),
        ('max(row["a"], row["b"], row["none"]) - 1', 9),
        ('min(row[name] for name in ("none", "b", "code"))', "009"),
        ('sorted([*f[1:3], "-"][::-1])', ["9", "10", "-"]),
    ],
)
def test_numerals_are_numbers(text, result):
    assert evaluate(text) == result


def test_sum_with_a_missing_value_is_missing():
    for cells in ("9,", "NA,9", "-,-"):
        assert math.isnan(evaluate("f[1] + f[2]", cells.split(",")))


def test_sum_needs_the_decimal_mark():
    assert evaluate('row["a"] + row["de"]', decimal=",") == 19.5
    with pytest.raises(ValueError, match="--decimal"):
        evaluate('row["a"] + row["de"]')


@pytest.mark.parametrize(
    ("template", "number", "text"),
    [
        ('{0}(row["code"]) + {0}(row["b"])', 19, "00910"),
        ('{0}(row["a"]) >= {0}("10")', False, True),
        ('{0}(row["a"]) != {0}(row["c"])', False, True),
        ('{0}(row["a"]) in ({0}(row["b"]), {0}(row["c"]))', True, False),
        ('lambda r: {0}(r["a"]) + {0}(r["b"])', 19, "910"),
        ('lambda r: max({0}(r["a"]), {0}(r["b"]))', 10, "9"),
    ],
)
def test_ambiguous_operation_is_rejected_until_it_is_confirmed(template, number, text):
    with pytest.raises(FunctionError, match=r"num\(…\).*str\(…\)"):
        evaluate(template.format(""))
    assert evaluate(template.format("num")) == number
    assert evaluate(template.format("str")) == text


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
        ('row["a"] + row["b"] + "x", row["a"] + row["b"] + row["last"]', ("910x", "910Inf")),
        ('row["first"] + row["none"], row["de"] == row["a"]', ("Nan", False)),
        (
            'lambda r: (r["a"] + r["none"], r["a"] < r["b"] + "x", r["b"] > r["none"])',
            ("9", False, True),
        ),
        ('row["a"] + "." + row["b"]', "9.10"),
        ('row["from"][:4] + row["from"][5:7]', "202401"),
        ('"2024" <= row["from"] < row["to"]', True),
        ('max(row["from"], row["to"])', "2024-11-02"),
        ('row["a"] != row["b"]', True),
        ('row["a"] == row["code"]', False),
        ('row["c"] == "9"', False),
        ('"0" * len(row["b"])', "00"),
        ("max([], default=1)", 1),
        ('"".join(sorted(row["from"])), min(row["from"])', ("--00012245", "-")),
        ('row["to"] < row["from"] < row["absent"]', False),
        ('type(row["int"]) in (int, float)', True),
        ('str.strip(row["a"])', "9"),
        ("[choose(1, 2) for choose in (min, max)]", [1, 2]),
    ],
)
def test_other_operations_have_their_usual_result(text, result):
    assert evaluate(text) == result


def test_slices_are_added_in_a_value():
    assert evaluate("line[:2] + line[2:]", "1020", "value") == 30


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


@pytest.fixture
def _files(working_folder):
    Path("seats.csv").write_text("Line,row,line no,time,n\nA,1,7,am,9\nA,2,7,am,5\nB,2,8,pm,10\n")
    Path("seats.jsonl").write_text('{"n": 1, "line": "A"}\n')
    Path("gaps.csv").write_text("k,n\na,\na,007\na,NA\na,5\na,5\n")
    Path("keys.csv").write_text("k,n\na,1\na,1.0\nb,\nb,NA\n")
    Path("nulls.jsonl").write_text('{"n": null}\n{"n": "N/A"}\n' * 20)
    Path("lands.csv").write_text("c\nNA\nDE\nDE\n")
    Path("de.csv").write_text("a;b\n1,5;2,25\n1.200;0,5\n")
    Path("money.csv").write_text("k,n\na,$10\nb,USD 5\na,€10\n", encoding="utf-8")
    Path("prose.txt").write_text("a line of text\nline\n")


@pytest.mark.long
@pytest.mark.usefixtures("_files")
@pytest.mark.parametrize(
    ("arguments", "expected", "says"),
    [
        ('seats.csv --value \'row["row"] + row["n"]\' --reduce max', "12\n", ""),
        ('de.csv --value \'row["a"] + row["b"]\' --reduce sum', "1204.25\n", ""),
        ('seats.csv --where \'row["n"] > row["row"]\' --key n --head 5', "9\n5\n10\n", ""),
        ("seats.jsonl --where '\"A\" in line' --map 'len(line)'", "21\n", ""),
        ("lands.csv --value 'str(row[\"c\"])' --reduce count,count_distinct", "3\t2\n", ""),
        ('lands.csv --value c --where \'row["c"] != "NA"\' --reduce count', "2\n", ""),
        ("seats.csv --where 'f[0] == \"A\"'", "", ""),
        ("prose.txt --key line", "a line of text\nline\n", ""),
        ("seats.csv --key line --value n --reduce sum --sort", "A\t14\nB\t10\n", ""),
        ("seats.csv --key line,time --reduce count --top 1", "A\tam\t2\n", ""),
        ("seats.csv --key 'line no' --value row --reduce sum --top 1", "7\t3\n", ""),
        ("seats.csv --key row --reduce count --top 1", "2\t2\n", ""),
        ("seats.csv --key time --value n --reduce last --top 1", "pm\t10\n", ""),
        ("gaps.csv --value 'num(row[\"n\"])' --reduce count,count_distinct", "3\t2\n", ": 2\n"),
        ("gaps.csv --value n --reduce count,count_distinct,max", "3\t2\t7\n", "in 'n': 2\n"),
        ("keys.csv --key k --value n --reduce count_distinct,sum", "a\t2\t2.0\n", "in 'n': 2\n"),
        ("keys.csv --value n --reduce 'p50,count_distinct,len(values)'", "1.0\t2\t2\n", "'n': 2\n"),
        (
            "seats.csv --map 'fields(\"row\", value=\"n\")' --reduce 'max(values, key=str)' --sort",
            "1\t9\n2\t5\n",
            "",
        ),
        (
            'seats.csv --map \'fields("time", value="n")\' --reduce max --sort',
            "am\t9\npm\t10\n",
            "",
        ),
        ('gaps.csv --map \'row["k"], str(row["n"])\' --reduce count', "a\t4\n", "a value: 1\n"),
        (
            "gaps.csv --value 'str(row[\"n\"])' --reduce 'first,count,len(values)'",
            "\t4\t5\n",
            ": 1\n",
        ),
        ('seats.csv --map \'fields("time", value="n")\' --reduce first --top 1', "pm\t10\n", ""),
        ("gaps.csv --where 'row[\"n\"]' --value n --reduce first,max", "007\t7\n", ": 1\n"),
        (
            "gaps.csv --where 'row[\"n\"]' --key k --value n --reduce first --top 1",
            "a\t007\n",
            ": 1\n",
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
        ("money.csv --value 'num(row[\"n\"])' --reduce sum", "25\n", ""),
        ('money.csv --where \'"€" not in row["n"]\' --value n --reduce sum', "15\n", ""),
        ("gaps.csv --value n --reduce first,sum", "\t17\n", ": 2\n"),
    ],
)
def test_commands_print_expected_output_and_warnings(shell, arguments, expected, says):
    assert shell(arguments) == expected
    messages = [line for line in shell.messages.splitlines(True) if ": inferred " not in line]
    assert says in "".join(messages) if says else not messages


@pytest.mark.long
@pytest.mark.usefixtures("_files")
@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ("seats.csv --key line --reduce count", 'row["line"]'),
        ("seats.csv --where 'row == \"2\"' --reduce count", 'row["row"]'),
        ("seats.jsonl --where 'line == \"A\"'", 'row["line"]'),
        ("lands.csv --value c --reduce count_distinct", "str("),
        ("money.csv --value n --reduce sum", "different currencies"),
        ("money.csv --value 'row[\"n\"]' --reduce max", "different currencies"),
        ('money.csv --map \'fields("k", number="n")\' --reduce sum', "different currencies"),
        ('seats.csv --key \'row["row"] + row["n"]\' --reduce count', "num("),
        ('seats.csv --map \'fields("row", value="n")\' --reduce max', "number="),
        ('seats.csv --map \'fields("row", value="n")\' --reduce count,max', "number="),
    ],
)
def test_ambiguous_command_fails_even_if_bad_records_are_skipped(shell, arguments, says):
    assert says in shell(f"{arguments} --on-bad-record skip", status=1)


@pytest.mark.long
@pytest.mark.usefixtures("_files")
@pytest.mark.parametrize("flags", ["", "--where NF", "--retry 2", "--sort-values value"])
def test_numerals_of_a_map_function_are_sorted_by_value(shell, flags):
    command = f"seats.csv --map 'fields(\"n\")' --reduce count --sort {flags}"
    assert shell(command) == "5\t1\n9\t1\n10\t1\n"
    shell(f"{command} --output out.jsonl --single-file --mode overwrite")
    assert [json.loads(line)[0] for line in Path("out.jsonl").read_text().splitlines()] == [
        "5",
        "9",
        "10",
    ]


@pytest.mark.long
@pytest.mark.usefixtures("_files")
def test_sort_with_by_rejects_only_numerals_in_another_order(shell):
    flags = "--reduce count --sort --by 'key[:0] + \"all\"' --output by"
    assert "as text" in shell(f"seats.csv --map 'fields(\"n\")' {flags}", status=1)
    shell(f"seats.csv --map 'fields(\"row\")' {flags}")
    assert [path.read_text() for path in Path("by").glob("all*")] == ['["1", 1]\n["2", 2]\n']


@pytest.mark.parametrize(("text", "flag"), [("{}", "key"), ("1, {}", "key"), ("{}, 1", "map")])
def test_sum_of_numerals_in_a_key_needs_num_or_str(text, flag):
    with pytest.raises(FunctionError, match=r"num.*str"):
        evaluate(text.format('row["a"] + row["b"]'), flag=flag)
    for wrap, key in (("num", "19"), ("str", "'910'")):
        result = evaluate(text.format(f'{wrap}(row["a"]) + {wrap}(row["b"])'), flag=flag)
        assert key in repr(result)
    assert evaluate('row["a"] + row["b"] > 18', flag=flag) is True


@pytest.mark.long
def test_error_of_a_function_has_no_escape_codes(shell, working_folder):
    Path("codes.txt").write_text("a\x1b[2J\n")
    message = shell("codes.txt --map 'getattr(line, line)'", status=1)
    assert r"attribute 'a\x1b[2J'" in message
    assert "\x1b" not in message
