"""Readers warn if a skipped header row could be data, or if a sheet's header seems to be a note."""

import openpyxl
import pytest
from reader_helpers import records

from map_reduce import Csv, Excel, ServerInterface, maps, reducers
from map_reduce.errors import MapReduceWarning

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")


@pytest.fixture(scope="module")
def server():
    with ServerInterface("inline", quiet=True) as interface:
        yield interface


def save_csv(folder, lines):
    (path := folder / "a.csv").write_text("".join(f"{line}\n" for line in lines))
    return path


def save_sheet(folder, lines):
    book = openpyxl.Workbook()
    for line in lines:
        book.active.append([int(one) if one.isdigit() else one or None for one in line.split(",")])
    book.save(path := folder / "a.xlsx")
    return path


both_formats = pytest.mark.parametrize(("source", "save"), [(Csv, save_csv), (Excel, save_sheet)])


@both_formats
@pytest.mark.parametrize(
    ("header", "row"),
    [("0,1", "1,0"), ("3,4", "5,6"), ("cat,dog", "cat,cat"), ("Oslo,5", "Oslo,6")],
)
@pytest.mark.sampled
def test_skipped_row_that_could_be_data_warns_once(server, tmp_path, source, save, header, row):
    path = save(tmp_path, [header, *[row] * 300, header])
    with pytest.warns(MapReduceWarning, match="equal.* are skipped") as caught:
        assert len(server.read(source(path)).collect()) == 300
    assert len(caught) == 1
    assert server.read(source(path, header=["a", "b"], skip_lines=1)).count() == 301


def test_column_scanner_warns_about_skipped_row(server, tmp_path):
    path = save_csv(tmp_path, ["cat,dog", *["cat,cat"] * 300, "cat,dog"])
    with pytest.warns(MapReduceWarning, match="such as line 302"):
        counts = server.startup(Csv(path), maps.fields("cat"), reducers.count).result()
    assert counts == {"cat": 300}


@both_formats
@pytest.mark.parametrize(
    ("header", "row"),
    [
        ("city,country", "Oslo,Norway"),
        ("word,count", "word,5"),
        ("city,2025,2026", "Oslo,1,2"),
        (",0,1", "0,0,1"),
        ("0,1", "Oslo,5"),
    ],
)
def test_concatenated_exports_do_not_warn(tmp_path, source, save, header, row):
    assert len(records(source(save(tmp_path, [header, row, row] * 3)), tmp_path)) == 6


def test_given_names_that_equal_the_first_line_do_not_warn(tmp_path):
    path = save_csv(tmp_path, ["0,1", "1,1"])
    assert records(Csv(path, header=["0", "1"]), tmp_path) == [(1, {"0": "1", "1": "1"})]


def test_single_column_sheet_warns_only_if_its_name_could_be_a_value(tmp_path):
    assert len(records(Excel(save_sheet(tmp_path, ["amount", "1"] * 2)), tmp_path)) == 2
    with pytest.warns(MapReduceWarning, match="such as row 3"):
        records(Excel(save_sheet(tmp_path, ["word", "a", "word"])), tmp_path)


@pytest.mark.parametrize(
    ("notes", "table"),
    [
        ("Report,Sales/Author,Ann/Unit,EUR", "city,amount/Rome,1/Oslo,2"),
        ("Report,Sales/Year,2026/", "city,amount/Rome,1/Oslo,2"),
        ("Report,Sales/Author,Ann/Version,3", "city,amount/Rome,1/Oslo,2"),
        ("Sales report/Author,Ann", "city,amount/Rome,1/Oslo,2"),
        ("Sales report/Author,Ann/Unit,EUR", "city,amount,note/Rome,1,a/Oslo,2,b"),
        ("Author,Ann/Unit,EUR", "city,2025,2026/Rome,1,2/Oslo,2,3"),
        ("Author,Ann/Status,draft", "city,country,note/Rome,Italy,a/Oslo,Norway,b"),
        ("Author:,Ann/Status:,draft/", "city,country/Rome,Italy/Oslo,Norway"),
        ("Sales report/by,Ann,draft/in euros/", "city,amount,note/Rome,1,a/Oslo,2,b"),
        ("Sales report/in euros/", "amount/1/2"),
    ],
)
def test_note_used_as_sheet_header_warns_once(server, tmp_path, notes, table):
    path = save_sheet(tmp_path, f"{notes}/{table}".split("/"))
    skipped = len(notes.split("/"))
    with pytest.warns(MapReduceWarning, match=rf"Excel\(…, skip_lines={skipped}\)") as caught:
        server.read(Excel(path)).collect()
    assert len(caught) == 1
    assert len(records(Excel(path, skip_lines=skipped), tmp_path)) == 2
    assert len(records(Excel(path, skip_lines=0), tmp_path)) > 2


@pytest.mark.parametrize(
    "table",
    [
        "name,score/Ann,absent/Bob,absent/Cy,1/Di,2",
        "name,score/Ann,1/Bob,absent/Cy,1/Di,2",
        "name,score/Ann,1//name,score/Cy,1/Di,2",
        "name,score/Ann,1//Group B/Cy,1/Di,2",
        "name,score//Ann,absent//Cy,1//Di,2",
        "Cities/city,country//Rome,Italy/Oslo,Norway/Bern,Switzerland",
        "#,city/1,Rome/2,Oslo/3,Bern",
        ",city/a,Rome/b,Oslo/c,Bern",
        "city,amount/Rome,1/Oslo,2/Bern,3//statistic,value/mean,2/max,3",
    ],
)
def test_irregular_sheet_without_notes_does_not_warn(tmp_path, table):
    assert len(records(Excel(save_sheet(tmp_path, table.split("/"))), tmp_path)) >= 3
