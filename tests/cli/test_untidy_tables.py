"""The CLI reads messy tables: units in column names, empty cells, numeric strings and formulas."""

from __future__ import annotations

from pathlib import Path

import pytest

from map_reduce.cli.query_steps import NumeralsInOrder

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _files(working_folder):
    Path("units.csv").write_text('city,"Price ($, net)",km/h,2023-24\nA,10,1,7\nA,5,1,8\n')
    Path("months.csv").write_text("month,n\n10,9\n2,100\n2,N/A\n10,?\n1,3\n")
    Path("calls.jsonl").write_text('{"ms": 30, "user": {"id": 1}}\n{"ms": 9, "user": {}}\n{}\n')
    Path("days.csv").write_text("day,n\n2026-01-02,0.10\n2026-02-03,0.20\n2026-03-04,\n")
    Path("formulas.csv").write_text("=k,n\n=1+1,-4\na;=2,-inf\n")


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("units.csv --key city,km/h --value 'Price ($, net)' --reduce sum", "A\t1\t15\n"),
        ("units.csv --value 2023-24 --reduce sum", "15\n"),
        ("units.csv --key '\"all\"' --value km/h --reduce sum", "all\t2\n"),
        (
            "months.csv --key month --value 'row[\"n\"]' --reduce max --sort",
            "1\t3\n2\t100\n10\t9\n",
        ),
        ("months.csv --key 'str(row[\"month\"])' --sort", "1\n10\n10\n2\n2\n"),
        ("months.csv --types infer --missing 'N/A,?' --head 1 --json", '{"month": 10, "n": 9}\n'),
        (
            "days.csv --types day=date,n=Decimal -g 'row[\"day\"].year' --value n --reduce sum",
            "2026\t0.30\n",
        ),
        ("days.csv --types n=float --value n --reduce count,max", "2\t0.2\n"),
        ("calls.jsonl --where 'row.get(\"ms\") > 15' --reduce count", "1\n"),
    ],
)
def test_query_prints_expected_output(shell, arguments, expected):
    assert shell(arguments) == expected


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ("units.csv --key 'len(city)'", 'For a column write row["city"]'),
        ("units.csv --key 'row[\"city\"'", "not a Python expression"),
        ("calls.jsonl --where 'row[\"ms\"] > 15'", 'write row.get("ms")'),
        ('calls.jsonl --key \'row["user"]["id"]\'', "write row['user'].get(\"id\")"),
        ("calls.jsonl --key '{}[row[\"ms\"]]'", "KeyError: 30"),
    ],
)
def test_error_messages_suggest_correction(shell, arguments, says):
    assert says in shell(arguments, 1)


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ("days.csv --types n=money", "The types are int, "),
        ("days.csv --missing x --key n", "add --types infer"),
        (
            "calls.jsonl --input-format jsonl --types infer",
            "cannot be used with --input-format jsonl",
        ),
    ],
)
def test_invalid_arguments_are_usage_errors(shell, arguments, says):
    assert says in shell(arguments, 2)


def test_numeric_strings_sort_by_value_among_other_strings():
    texts = ["", "-", "007", "01", "-10", "-9.5", "0", "9", "9.5", "10", "9" * 20]
    texts += ["1" + "0" * 20, "a"]
    assert sorted(set(texts), key=NumeralsInOrder(".", False)) == texts
    pairs = [(("a", "9,5"), 2), (("a", "10"), 1), (("b", "1"), 0)]
    assert sorted(set(pairs), key=NumeralsInOrder(",", True)) == pairs


def test_csv_output_reports_number_of_escaped_formula_cells(shell):
    assert shell("formulas.csv --csv") == '"\'=k","n"\n\'=1+1,-4\n"a;=2",\'-inf\n'
    assert "changed 3 of the cells" in shell.messages
    assert "such as '=1+1'" in shell.messages
    shell("months.csv --csv")
    assert "csv-raw" not in shell.messages


@pytest.mark.parametrize(("format", "cell"), [("csv", "\n'=1+1,"), ("csv-raw", "\n=1+1,")])
def test_printed_csv_equals_saved_csv(shell, format, cell):
    query = f"formulas.csv --key =k --value n --reduce min --sort --format {format}"
    shell(f"{query} --output saved")
    printed = shell(f"{query} --csv")
    assert cell in printed
    assert ("csv-raw" in shell.messages) == (format == "csv")
    assert printed == "".join(path.read_text() for path in Path("saved").glob("part-*"))
