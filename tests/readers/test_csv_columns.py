"""Separators, column names and stray quotes in CSV never cause silent data loss."""

from __future__ import annotations

import csv
from pathlib import Path
from typing import Any

import pytest

from map_reduce import Csv, Options, ServerInterface, reducers
from map_reduce.errors import InputUnreadableError
from map_reduce.testing import sequential


def rows_of(folder: Path, text: str, **how: Any) -> list[Any]:
    path = folder / "a.csv"
    path.write_text(text, encoding="utf-8")
    found = sequential(Csv(path, **how), lambda number, row: [(0, row)], reducers.collect)
    return found.get(0, [])


@pytest.mark.parametrize(
    ("text", "how", "first"),
    [
        ("town;cost (net, EUR, 2020)\nGraz;1,5\nLinz;2\n", {}, ["Graz", "1,5"]),
        ("town;cost [net,EUR]\nGraz;1,5\nLinz;2,5\n", {}, ["Graz", "1,5"]),
        ("town;cost, net\nGraz;1,5\nLinz;2,5\n", {}, ["Graz", "1,5"]),
        ("a,b,c\td\nx\ty\nz\tw\n", {}, ["x", "y"]),
        ("id,a|b|c\n1,2\n3,4\n", {}, ["1", "2"]),
        ("id;name;lat,lon\n1;x;3,4\n", {}, ["1", "x", "3,4"]),
        ('a,"b;c;d"\n1,"2;3;4"\n', {}, ["1", "2;3;4"]),
        ("a,b,c;d\n1,2\n3,4\n", {"pad_rows": True}, ["1", "2", ""]),
        ("x,y,z;1\nu;2\nv;3\nw;4\n", {"header": False}, ["x,y,z", "1"]),
        ("red\nred|blue\ngreen|blue\nred|green\n", {"header": False}, ["red"]),
        ("1,a\n" + "2,b;c\n" * 20, {"header": False}, ["1", "a"]),
        ("1,5;2,5\n3,5;4,5\n", {"header": ["a", "b"]}, ["1,5", "2,5"]),
    ],
)
def test_separator_is_detected_from_rows(
    tmp_path: Path, text: str, how: dict[str, Any], first: list[str]
) -> None:
    row = rows_of(tmp_path, text, **how)[0]
    assert (list(row.values()) if isinstance(row, dict) else row) == first


@pytest.mark.parametrize(
    ("text", "how"),
    [
        ("a;b,c\n1;2,3\n", {}),
        ("1,5;2,5\n3,5;4,5\n", {"header": False}),
        ("x\n1;2\n3;4\n5;6\n", {"header": ["a", "b"]}),
    ],
)
@pytest.mark.filterwarnings("ignore:the columns from line")
def test_ambiguous_separator_is_rejected(tmp_path: Path, text: str, how: Any) -> None:
    with pytest.raises(InputUnreadableError, match=r"may be separated by .*separator="):
        rows_of(tmp_path, text, **how)


@pytest.mark.parametrize("sign", ";|\t")
@pytest.mark.parametrize(
    ("text", "header"),
    [
        ("id,name,tags a|b\n1,Ann,x|y\n2,Bob,z|w\n", True),
        ("id,low|high,n\n1,3|4,2\n5,6|7,8\n", True),
        ("1,Ann,x|y\n2,Bob,z|w\n", False),
        ('1,"TV 32""",x|y\n2,Radio,z|w\n', False),
    ],
)
def test_two_separators_that_fit_raise(tmp_path: Path, text: str, header: bool, sign: str) -> None:
    text = text.replace("|", sign)
    with pytest.raises(InputUnreadableError, match=r"may be separated by .*separator="):
        rows_of(tmp_path, text, header=header)
    found = rows_of(tmp_path, text, header=header, separator=",")
    assert found == [*(csv.DictReader if header else csv.reader)(text.splitlines())]


def test_ragged_rows_that_fit_another_separator_raise(tmp_path: Path) -> None:
    text = "Ann,a|b,tea,jam\nBob,c|d\nCy,e|f,tea\n"
    with pytest.raises(InputUnreadableError, match="separator="):
        rows_of(tmp_path, text, header=False)
    assert rows_of(tmp_path, text, header=False, separator=",") == [*csv.reader(text.splitlines())]


@pytest.mark.parametrize(
    ("text", "how", "expected"),
    [
        ("k ,n,n \n1,2,3\n", {}, {"k": "1", "n": "2", "n ": "3"}),
        (",a, \n1,2,3\n", {}, {"": "1", "a": "2", " ": "3"}),
        ("\ufeff\ufeffa,a\n1,2\n", {}, {"a": "1", "a.1": "2"}),
        ("a ,b\n1,2\na ,b\n", {}, {"a": "1", "b": "2"}),
        (
            "1,2,3,4\n",
            {"header": ["_", "_.1", "_", "x"]},
            {"_.2": "1", "_.1": "2", "_": "3", "x": "4"},
        ),
    ],
)
def test_every_column_gets_a_unique_name(
    tmp_path: Path, text: str, how: Any, expected: dict[str, str]
) -> None:
    assert rows_of(tmp_path, text, **how) == [expected]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a,b,\n1,2,\n1,2,5,\n", "different number of columns"),
        ('a,"b\n1,2\n3,4\n', "quoted field that does not end"),
        ('a,"b\n1,2\n3,4"\n5,6\n', "quoted name that seems to contain rows"),
        (",".join(f"column{n}" for n in range(30_000)) + "\n1,2\n", "do not end within"),
    ],
    ids=["shifted", "open", "closed later", "long"],
)
def test_header_is_rejected_if_cells_would_be_lost(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(InputUnreadableError, match=message):
        rows_of(tmp_path, text)


def test_an_inch_mark_does_not_hide_escaped_quotes(tmp_path: Path) -> None:
    found = rows_of(tmp_path, 'a,b\n5",x\\\\y\n6,"c:\\\\ \\"d\\""\n', escape="\\")
    assert found == [{"a": '5"', "b": "x\\\\y"}, {"a": "6", "b": 'c:\\ "d"'}]


@pytest.mark.parametrize("separator", ["\t", ",", ";"])
@pytest.mark.parametrize("header", [True, False])
@pytest.mark.parametrize(
    "lines",
    [
        ['1,"Help,x', "2,b,x", "3,c", '4,Disc 7",x'],
        ['1,"Help,x', '2,Disc 7",x'],
        ['1,"Help,x', "2,b,x", '3,c,7"'],
        ['1,"Help,x', "2,b", "3,c", "4,d", "5,e", '6,7",x'],
        ['1,a,"', '2,b,"'],
    ],
)
@pytest.mark.sampled
def test_rows_between_stray_quotes_are_reported(
    tmp_path: Path, separator: str, header: bool, lines: list[str]
) -> None:
    text = "\n".join(["n,title,shop", "0,a,x", *lines, "9,z,x"]).replace(",", separator)
    place = f"lines 3 to {len(lines) + 2} of .*quotes=False"
    with pytest.raises(InputUnreadableError, match=place):
        rows_of(tmp_path, text, header=header)
    assert len(rows_of(tmp_path, text, header=header, quotes=True, pad_rows=True)) == 3 + (
        not header
    )
    assert len(rows_of(tmp_path, text, quotes=False, pad_rows=True)) == len(lines) + 2


@pytest.mark.parametrize("dialect", ["excel", "excel-tab"])
def test_multiline_cells_are_not_taken_for_stray_quotes(tmp_path: Path, dialect: str) -> None:
    cells = [
        "1 High Street\nYork, UK",
        '{\n"a": 1,\n"b": 2,\n"c": 3\n}',
        "a,b\nc,d",
        "x\n1,000 men\ny",
        "a\tb\nc\td",
    ]
    path = tmp_path / "written"
    with path.open("w", newline="") as file:
        csv.writer(file, dialect).writerows([("n", "text"), *enumerate(cells)])
    assert [row["text"] for row in rows_of(tmp_path, path.read_text())] == cells


def test_row_broken_by_stray_quotes_suggests_disabling_quoting(tmp_path: Path) -> None:
    for last in ('3,7"', '3,"c, d"'):
        with pytest.raises(InputUnreadableError, match=r"lines 2 to 4.*quotes=False"):
            rows_of(tmp_path, f'n,title\n"1,Help\n2,b\n{last}\n')


@pytest.mark.long
def test_a_job_cannot_skip_stray_quotes_deep_in_a_large_file(tmp_path: Path) -> None:
    path = tmp_path / "a.tsv"
    filler = f"1\t{'x' * 100}\n" * 12_000
    path.write_text(f'n\ttitle\n{filler}2\t"Help\n3\tb\n4\tDisc 7"\n{filler}')
    with ServerInterface(quiet=True) as server:
        rows = server.read(Csv(path), options=Options(on_bad_record="skip"))
        with pytest.raises(InputUnreadableError, match="lines 12002 to 12004"):
            rows.count()
