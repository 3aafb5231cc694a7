"""Sheets as people save them give the rows of the clean table."""

import datetime as dt
import sys
import zipfile

import openpyxl
import pytest
from reader_helpers import records

from map_reduce import Csv, Excel
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.table_warnings import warn_of_non_data_rows
from map_reduce.errors import InputUnreadableError, is_missing_package

NAMES, ROME, OSLO = ["city", "amount", "note"], ["Rome", 10, "x"], ["Oslo", 7.5]
ROWS = [{"city": "Rome", "amount": 10, "note": "x"}, {"city": "Oslo", "amount": 7.5, "note": None}]


@pytest.fixture
def path(tmp_path):
    return tmp_path / "a.xlsx"


def save(path, **sheets):
    book = openpyxl.Workbook()
    book.remove(book.active)
    for name, rows in sheets.items():
        sheet = book.create_sheet(name)
        sheet.sheet_state = "hidden" if name == "Hidden" else "visible"
        for row in rows:
            sheet.append(row)
    book.save(path)


def read(path, **arguments):
    return [row for _, row in records(Excel(path, **arguments), path.parent)]


@pytest.mark.parametrize(
    "rows",
    [
        [NAMES, ROME, OSLO],
        [["Sales"], ["in euros"], NAMES, ROME, OSLO],
        [["Place", "Values"], NAMES, ROME, OSLO],
        [["Made by", "Ann"], [], NAMES, ROME, OSLO],
        [[], NAMES, [], ROME, [" "], NAMES, OSLO, []],
        [[None, *row] for row in ([], NAMES, ROME, OSLO)],
        [[" city ", "amount ", "note"], ROME, OSLO],
    ],
)
def test_layouts(path, rows):
    save(path, Sales=rows)
    assert read(path) == ROWS


def test_rows_keep_their_numbers(path):
    save(path, Sales=[["Sales"], NAMES, ROME, [], OSLO])
    assert records(Excel(path), path.parent) == [(2, ROWS[0]), (4, ROWS[1])]


def test_missing_names_lose_no_row(path):
    save(path, Sales=[[None, "city"], [0, "Rome"], [1, "Oslo"]])
    assert read(path) == [{"A": 0, "city": "Rome"}, {"A": 1, "city": "Oslo"}]
    assert read(path, header=["n", "c"], skip_lines=2) == [{"n": 1, "c": "Oslo"}]
    save(path, Sales=[["city"], ["Rome", "a remark"], ["Oslo"], ["Bern"]])
    assert [row["city"] for row in read(path)] == ["Rome", "Oslo", "Bern"]


def test_types_of_cells(path):
    times = [dt.date(2024, 2, 29), dt.datetime(2024, 3, 1), dt.time(8, 30), dt.timedelta(hours=30)]
    cells = [1e15, 1.234, "007", "a\nb", True, *times, "#DIV/0!", "=A2*2"]
    save(path, Sales=[[f"c{at}" for at in range(len(cells))], cells])
    assert repr([*read(path)[0].values()]) == repr([10**15, *cells[1:]])


def test_formulas_give_saved_values_whatever_size_the_sheet_declares(path):
    save(path, Sales=[["a", "b"], [2, "=A2*2"]])
    with zipfile.ZipFile(path) as book:
        parts = {name: book.read(name) for name in book.namelist()}
    with zipfile.ZipFile(path, "w") as book:
        for name, data in parts.items():
            data = data.replace(b"<v />", b"<v>4</v>").replace(b"<v></v>", b"<v>4</v>")
            book.writestr(name, data.replace(b'ref="A1:B2"', b'ref="A1"'))
    assert read(path) == [{"a": 2, "b": 4}]


def test_the_choice_of_a_sheet(path):
    save(
        path,
        Empty=[],
        Cover=[["Sales"]],
        Hidden=[["x"], [1]],
        March=[NAMES, ROME],
        April=[NAMES, OSLO],
    )
    assert read(path) == ROWS[:1]
    assert read(path, sheet="april") == read(path, sheet=4) == ROWS[1:]
    assert read(path, sheet="Empty") == []
    for sheet in ("May", 5):
        with pytest.raises(InputUnreadableError, match=r"no sheet .*'March', 'April'"):
            read(path, sheet=sheet)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1" + bytes(600), r"old Excel file .* save it as \.xlsx"),
        (b"city,amount\n", "--input-format csv"),
        (b"PK\3\4 cut off", "is damaged"),
    ],
)
def test_other_files_are_explained(path, content, message):
    path.write_bytes(content)
    with pytest.raises(InputUnreadableError, match=message):
        read(path)


def test_a_row_of_totals_is_warned_of(path):
    save(path, Sales=[NAMES, ROME, OSLO, ["Total", 17.5]])
    with pytest.warns(UserWarning, match="seems to be the total"):
        warn_of_non_data_rows(describe_input(Excel(path)))


def test_advice(path, monkeypatch):
    save(path, Sales=[["a", "a"], [1, 2]])
    with pytest.raises(InputUnreadableError, match=r"row 1 .* several columns 'a'"):
        read(path)
    with pytest.raises(InputUnreadableError, match=r"pass Excel\(…\)"):
        records(Csv(path), path.parent)
    monkeypatch.setitem(sys.modules, "openpyxl", None)
    with pytest.raises(InputUnreadableError, match=r"pip install openpyxl") as raised:
        read(path)
    assert is_missing_package(raised.value)
