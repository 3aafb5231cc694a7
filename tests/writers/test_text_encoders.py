"""The exact lines of the text formats, including CSV, and of tables in a terminal."""

import enum
import random
import sys
from collections import namedtuple
from datetime import datetime
from decimal import Decimal

import pytest

from map_reduce.errors import OutputError
from map_reduce.writers import aligned, csv_results, text
from map_reduce.writers.csv_cells import csv_row_formatter, protect_formula
from map_reduce.writers.csv_results import FileColumns
from map_reduce.writers.formats import item_encoder, result_encoder

Point = namedtuple("Point", "x y")
Code = enum.Enum("Code", {"FORMULA": "=1", "ZERO": 0})
KEY = ("key", "key")


class Name(str):
    pass


@pytest.mark.filterwarnings("ignore:CSV cells such as")
def test_results_are_encoded_exactly():
    for format, key, value, line in [
        ("jsonl", "a", {"b": 1}, '["a", {"b": 1}]\n'),
        ("text", "a", "b\tc", "a\tb\tc\n"),
        ("text", (1,), None, "(1,)\tNone\n"),
        ("lines", 0, "ab", "ab\n"),
        ("lines", 0, ("a", ""), "a\n\n"),
        ("lines", 0, [], ""),
        ("csv", "=a", float("-inf"), "'=a,-inf\n"),
        ("csv-raw", "=a", Code.FORMULA, "=a,=1\n"),
        ("csv", (0, False), [None, Code.ZERO, Code.FORMULA], "0,False,,0,'=1\n"),
        ("csv", datetime(2020, 1, 2), {"a": [1, None]}, '2020-01-02 00:00:00,"[1, null]"\n'),
        ("csv", "a;b", "c\td", '"a;b","c\td"\n'),
    ]:
        assert result_encoder(format)(key, value) == line


@pytest.mark.filterwarnings("ignore:CSV cells such as")
def test_items_are_encoded_exactly():
    for format, item, encoded in [
        ("jsonl", {"é": (1, None)}, '{"é":[1,null]}'.encode()),
        ("jsonl", {"a": [Decimal("1.0"), 2]}, b'{"a":[1.0,2]}'),
        ("jsonl", ["\ud800", 1], rb'["\ud800",1]'),
        ("text", " a\t", " a\t\n"),
        ("lines", Name("a"), "a\n"),
        ("lines", Decimal("1.0"), "1.0\n"),
        ("csv", {"a": "=1"}, ((("0", "a"),), ["'=1"])),
        ("csv-raw", {"a": "=1"}, ((("0", "a"),), ["=1"])),
    ]:
        assert item_encoder(format)(item) == encoded
    item = [1, 2]
    item_encoder("csv")(item)
    assert item == [1, 2]


def test_unwritable_results_are_shown_with_the_reason(monkeypatch):
    monkeypatch.setattr(csv_results, "_READS_NUL", False)
    for format, key, value, reason in [
        ("jsonl", 1, 1j, "JSON: Object of type complex"),
        ("text", "a\n", 1, "line break"),
        ("text", 1, "a\r", "line break"),
        ("text", "a\tb", 1, "key contains a tab"),
        ("lines", 1, {"a"}, "of type set"),
        ("lines", 1, ["a", 1], "neither a str nor a list"),
        ("lines", 1, ["a\n"], "line break"),
        ("lines", 1, "a\r", "line break"),
        ("csv", 1, b"a", "CSV row: Object of type bytes"),
        ("csv", 1, "\0", "NUL"),
        ("csv", 1, {1: 1, "1": 1}, "several columns"),
    ]:
        with pytest.raises(OutputError, match=reason) as caught:
            result_encoder(format)(key, value)
        assert f"It is {key!r}: {value!r}." in str(caught.value)


def test_unwritable_items_are_shown_with_the_reason(monkeypatch):
    assert csv_results._READS_NUL is (sys.version_info >= (3, 11))
    monkeypatch.setattr(csv_results, "_READS_NUL", False)
    cycle = []
    cycle.append(cycle)
    for format, item, reason in [
        ("jsonl", [b"a"], r"type bytes .* It is \[b'a'\]. Convert the value"),
        ("jsonl", cycle, "as JSON"),
        ("lines", "a\n", "line break"),
        ("lines", "a\r", "line break"),
        ("lines", None, "of type NoneType"),
        ("lines", 10**5000, "digits"),
        ("csv", {"a": 1j}, "It is {'a': 1j}. Convert the value"),
        ("csv", {"\0": 1}, "NUL"),
    ]:
        with pytest.raises(OutputError, match=reason):
            item_encoder(format)(item)


def test_escaped_bytes_are_restored_and_other_surrogates_are_replaced():
    assert text.encode_lines(["é\n", "\udc80"]) == "é\n".encode() + b"\x80"
    encoded = text.encode_lines(["\ud800\udc7f\udd00\udfff", "\udc80\udcff"])
    assert encoded == 4 * "\ufffd".encode() + b"\x80\xff"
    assert text.replace_invalid_unicode("é\udcff\ud800") == "é\ufffd\ufffd"
    assert type(text.replace_invalid_unicode(Name("a"))) is str


def test_only_possible_formulas_are_protected():
    for cell in (*"=@\uff1d\uff0b\uff0d\uff20", "+a", "-a", " \t=1", "-1+2", "-1e", "--1"):
        assert protect_formula(cell, cell) == "'" + cell
    for cell in ("", " ", "+", "-", "a=1", "-1,000.5", "-1e-10", "-1E+5", "-1e5", "-5%"):
        assert protect_formula(cell, cell) == cell


def test_exactly_the_cells_with_special_characters_are_quoted():
    rng = random.Random(1)
    choices = ["", "a", " b", *',"\r\n;\t^', 'x"y"']
    for also, quote_all in [("", False), (";\t", False), (",^", False), ("", True)]:
        format_row = csv_row_formatter(also, quote_all=quote_all)
        assert [*map(format_row, [[], [None], [""]])] == ["\n", '""\n', '""\n']
        for _ in range(200):
            cells = rng.choices(choices, k=rng.randint(2, 3))
            expected = [
                '"' + cell.replace('"', '""') + '"'
                if quote_all or {*cell} & {*',"\r\n', *also}
                else cell
                for cell in cells
            ]
            assert format_row(cells) == ",".join(expected) + "\n"


def record_columns(*batches):
    columns = FileColumns()
    for batch in batches:
        columns.add([result_encoder("csv")(*result) for result in batch])
    return columns


def test_file_columns_record_runs_of_layouts_and_survive_encoding():
    columns = record_columns([(1, 0), (2, 2), (3, None)], [(4, {"a": 1}), (5, 5)])
    assert columns.encode().endswith(b"]\n")
    for one in (columns, FileColumns.decode(columns.encode())):
        assert one.layouts == [(KEY, ("value", "value")), (KEY,), (KEY, ("value", "a"))]
        assert [*one.runs()] == [(0, 2), (1, 1), (2, 1), (0, 1)]
    columns.add(["1,2\n"] * 70_000)
    assert [*columns.runs()][-1] == (0, 70_000)


def test_common_layout_must_start_with_all_others():
    assert record_columns().find_common_layout() == ()
    assert record_columns([(1, None), (1, {"a": 1})]).find_common_layout() == (KEY, ("value", "a"))
    assert record_columns([(1, {"b": 1}), (1, {"a": 1, "b": 1})]).find_common_layout() == ()
    assert record_columns([(1, ())]).find_common_layout() == (KEY,)


def test_header_is_needed_for_dicts_but_not_for_named_tuples():
    assert not record_columns([(1, 1), (Point(1, 2), [1]), (1, Decimal(1))]).has_names
    for result in (({"a": 1}, 1), (1, {})):
        assert record_columns([(1, 1), result], [(1, 1)]).has_names


def test_column_is_right_aligned_only_while_all_cells_are_numbers():
    column = aligned.TableColumn("語語")
    column.fit([])
    assert column.pad("語") == "  語"
    column.fit(["-12.", "+1e-05", "1.25e3", "nan", "inf", "-inf", ""])
    assert column.pad("1") == "     1"
    column.fit(["1", "1x"])
    column.fit(["1"], are_numbers=True)
    assert aligned.join_aligned([column, column], [" a", "b"]) == " a      b"
    column.fit(["語" * 31])
    assert column.width == 60
    for cell, are_numbers, padded in [("1", False, "1 "), ("x", True, " x")]:
        column = aligned.TableColumn("ab")
        column.fit([cell], are_numbers)
        assert column.pad(cell) == padded


def test_cells_are_displayed_readably():
    for cell, shown in [
        (None, ""),
        (0, "0"),
        (1.0, "1.0"),
        (-1234.567891, "-1234.5679"),
        (0.00123456, "0.001235"),
        ("é\n\x1b", r"é\n\x1b"),
        ([None, b"a"], """[null, "b'a'"]"""),
        ({"a": True}, '{"a": true}'),
        (("a",), "('a',)"),
        ({1: 1, "1": 2}, "{1: 1, '1': 2}"),
    ]:
        assert aligned.readable_text(cell) == shown
    assert [*map(aligned.text_width, ["ab", "é", "e\u0301", "語\uff21"])] == [2, 1, 1, 4]
