"""The standard readers of each format read saved results correctly."""

from __future__ import annotations

import csv
import dataclasses
import datetime
import decimal
import enum
import fractions
import io
import json
import math
import uuid
from collections import Counter, namedtuple
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.cli.output import write_results
from map_reduce.errors import OutputError
from map_reduce.writers.formats import result_encoder
from map_reduce.writers.text import encode_lines
from map_reduce.writers.values import json_encoder


def read_csv(text: str) -> list[list[str]]:
    return list(csv.reader(io.StringIO(text, newline="")))


@pytest.mark.long
@given(st.lists(st.lists(st.text(alphabet="a,;\"'\r\n\t =é"), min_size=1), min_size=1))
def test_csv_round_trips(rows: list[list[str]]) -> None:
    line = result_encoder("csv-raw")
    assert read_csv("".join(line(row[0], row[1:]) for row in rows)) == rows


@pytest.mark.parametrize(
    "text",
    [
        '=HYPERLINK("http://127.0.0.1/","x")',
        "@SUM(1,2)",
        "-2+3+cmd|' /C calc'!A0",
        "- a list item",
        " =1+1",
        "\t=1+1",
        "\r\n=1",
        "＝1+1",
        "-inf",
    ],
)
@pytest.mark.filterwarnings("ignore:CSV cells such as")
def test_formula_like_strings_are_escaped_in_csv_but_not_in_raw_csv(text: str) -> None:
    [[key, value]] = read_csv(result_encoder("csv")(text, 1))
    assert (key, value) == (f"'{text}", "1")
    assert read_csv(result_encoder("csv-raw")(text, 1)) == [[text, "1"]]


@pytest.mark.parametrize(
    "value",
    [-5, -2.5, -1e-9, "-5", "-1,5", "-12.5%", "-1.5e+7", "-", "+", "a=b", "x@y.org", "", "'=1"],
)
def test_numbers_and_ordinary_strings_are_not_escaped(value: Any) -> None:
    assert read_csv(result_encoder("csv")("key", value)) == [["key", str(value)]]


def test_semicolons_are_quoted() -> None:
    """In locales with a decimal comma, spreadsheets treat semicolons as column separators."""
    assert result_encoder("csv")("a;=1+1", 1) == '"a;=1+1",1\n'


def test_a_key_that_is_a_list_gets_a_column_for_each_element() -> None:
    class Route(list[str]):
        def __hash__(self) -> int:
            return hash(tuple(self))

    assert result_encoder("csv")(Route(["Oslo", "Rome"]), 3) == "Oslo,Rome,3\n"


class Colour(enum.Enum):
    RED = "red"


@dataclasses.dataclass
class Point:
    x: int
    y: Any


class Int64:
    """A stand-in for ``numpy.int64``, so that these tests do not need NumPy."""

    ndim = 0

    def __init__(self, value: Any) -> None:
        self.value = value

    def item(self) -> Any:
        return self.value


class Array:
    ndim = 1

    def item(self) -> Any:
        raise ValueError("can only convert an array of size 1 to a Python scalar")

    def tolist(self) -> list[Any]:
        return [1, 2.5]


DAY = datetime.date(2024, 1, 31)
NOON = datetime.datetime(2024, 1, 31, 12, tzinfo=datetime.timezone.utc)
ID = uuid.UUID(int=1)


@pytest.mark.parametrize(
    ("value", "as_json", "as_csv"),
    [
        (DAY, "2024-01-31", "2024-01-31"),
        (NOON, "2024-01-31T12:00:00+00:00", "2024-01-31 12:00:00+00:00"),
        (decimal.Decimal("12.30"), 12.3, "12.30"),
        (decimal.Decimal("-7"), -7, "-7"),
        (decimal.Decimal(10) ** 30, 10**30, "1" + "0" * 30),
        (decimal.Decimal("NaN"), None, "NaN"),
        (fractions.Fraction(1, 3), "1/3", "1/3"),
        (Int64(3), 3, "3"),
        (Int64(-2.5), -2.5, "-2.5"),
        (Int64(math.nan), None, "nan"),
        (Colour.RED, "red", "red"),
        (Path("a/b"), "a/b", "a/b"),
        (ID, str(ID), str(ID)),
        ({3, 1}, [1, 3], None),
        (Array(), [1, 2.5], None),
        (Point(1, DAY), {"x": 1, "y": "2024-01-31"}, None),
        (Counter({"a": 1}), {"a": 1}, None),
        ({("a", 1): 2, 3: 4, DAY: 5, None: 6, Int64(7): 8}, None, None),
        (namedtuple("P", "x y")(1, (2, 3)), [1, [2, 3]], None),
    ],
)
def test_values_are_encoded_as_expected_in_json_and_csv(
    value: Any, as_json: Any, as_csv: str | None
) -> None:
    if type(value) is dict:
        as_json = {"('a', 1)": 2, "3": 4, "2024-01-31": 5, "null": 6, "7": 8}
    for nested, expected in ((value, as_json), ([1, {"a": value}], [1, {"a": as_json}])):
        text = result_encoder("jsonl")("key", nested)
        assert json.loads(text, parse_constant=pytest.fail) == ["key", expected]
        assert text.endswith("\n")
    if as_csv is not None:
        assert read_csv(result_encoder("csv")("key", value)) == [["key", as_csv]]


def test_float32_is_written_with_shortest_representation() -> None:
    numpy = pytest.importorskip("numpy")
    value = numpy.float32(0.1)
    rows = numpy.array([[0.1, 2], [3, math.nan]], "float32")
    assert result_encoder("jsonl")("a", value) == '["a", 0.1]\n'
    assert result_encoder("jsonl")(value, rows) == "[0.1, [[0.1, 2.0], [3.0, null]]]\n"
    assert result_encoder("csv")("a", value) == "a,0.1\n"


@pytest.mark.parametrize(
    "digits", ["12345678901234567890.123", "12.30", "-0.1", "-7", "1E+60", "1.5E-70"]
)
def test_decimals_keep_all_digits(digits: str) -> None:
    value = decimal.Decimal(digits)
    line = result_encoder("jsonl")("key", {"a": [value, math.nan], value: "é"})
    assert line == f'["key", {{"a": [{digits}, null], "{digits}": "é"}}]\n'
    out = io.TextIOWrapper(io.BytesIO(), "ascii")
    write_results([("ü", value)], out, as_json=True)
    out.seek(0)
    assert out.read() == f'["\\u00fc", {digits}]\n'


def test_an_unsupported_value_is_reported_with_its_key() -> None:
    for format in ("jsonl", "csv"):
        for value in (b"bytes", 1j, object()):
            with pytest.raises(OutputError, match="'key'"):
                result_encoder(format)("key", value)


@pytest.mark.parametrize("half", ["\ud83d", "nice \ud83d", "\ude00 nice"])
@pytest.mark.parametrize("format", ["jsonl", "text", "csv", "csv-raw", "lines"])
def test_a_lone_surrogate_is_preserved(half: str, format: str) -> None:
    line = result_encoder(format)
    data = encode_lines([line("a", "first"), line("b", half), line("c", "é")]).decode()
    assert len(data.splitlines()) == 3
    if format == "jsonl":
        assert json.loads(data.splitlines()[1]) == ["b", half]
    else:
        assert half.translate({0xD83D: 0xFFFD, 0xDE00: 0xFFFD}) in data


def test_surrogate_escaped_bytes_are_written_as_original_bytes() -> None:
    text = b"caf\xe9".decode("utf-8", "surrogateescape")
    assert encode_lines([result_encoder("lines")("key", text)]) == b"caf\xe9\n"


JSON = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(alphabet=st.characters()),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=20,
)


@pytest.mark.long
@given(JSON)
def test_json_round_trips(value: Any) -> None:
    text = json_encoder()(value)
    assert json.loads(text.encode()) == value
    assert "\n" not in text


def test_results_print_to_stdout_in_any_encoding() -> None:
    results = [("é", Int64(3)), (object, math.nan), ("\ud83d", {1: b"x"})]
    for encoding in ("utf-8", "ascii"):
        out = io.TextIOWrapper(io.BytesIO(), encoding)
        write_results(results, out, as_json=True)
        out.seek(0)
        lines = [json.loads(line, parse_constant=pytest.fail) for line in out]
        assert lines == [["é", 3], ["<class 'object'>", None], ["\ud83d", {"1": "b'x'"}]]
    out = io.TextIOWrapper(io.BytesIO(), "ascii")
    write_results([("é", 1), ("\ud83d", 2)], out, as_json=False)
    out.seek(0)
    assert out.read() == "\\xe9\t1\n\\ud83d\t2\n"
