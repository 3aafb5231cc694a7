"""Rows of CSV files and sheets that may not be data raise an error, and its hints work."""

import gzip
import re
import subprocess
import sys
import zipfile

import openpyxl
import pytest
from direct_reading import format_of, parse_values
from openpyxl.worksheet.table import Table
from reader_helpers import records, shrink

from map_reduce import Cache, Csv, Excel, Options, ServerInterface, maps, reducers
from map_reduce.errors import ConfigError, InputUnreadableError

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")


@pytest.fixture(scope="module")
def server():
    with ServerInterface("inline", quiet=True) as interface:
        yield interface


def save_csv(folder, lines):
    (path := folder / "a.csv").write_text("".join(f"{line}\n" for line in lines))
    return path


def save_sheet(folder, lines, merged=(), table=None):
    book = openpyxl.Workbook()
    for line in lines:
        book.active.append([int(one) if one.isdigit() else one or None for one in line.split(",")])
    for cells in merged:
        book.active.merge_cells(cells)
    if table:
        book.active.add_table(table)
    book.save(path := folder / "a.xlsx")
    return path


both_formats = pytest.mark.parametrize(("source", "save"), [(Csv, save_csv), (Excel, save_sheet)])


@both_formats
@pytest.mark.parametrize(
    ("header", "row"),
    [("0,1", "1,0"), ("3,4", "5,6"), ("cat,dog", "cat,cat"), ("Oslo,5", "Oslo,6")],
)
@pytest.mark.sampled
def test_repeated_header_that_could_be_data_raises(server, tmp_path, source, save, header, row):
    path = save(tmp_path, [header, *[row] * 300, header])
    with pytest.raises(InputUnreadableError, match=r"302 of .* equals the header"):
        server.read(source(path, skip_lines=0)).collect()
    assert server.read(source(path, header=header.split(","))).count() == 300
    assert server.read(source(path, header=["a", "b"], skip_lines=1)).count() == 301


def test_column_scanner_rejects_repeated_header_that_could_be_data(server, tmp_path):
    path = save_csv(tmp_path, ["cat,dog", *["cat,cat"] * 300, "cat,dog"])
    with pytest.raises(InputUnreadableError, match="line 302"):
        server.startup(Csv(path), maps.fields("cat"), reducers.count).result()


@both_formats
def test_data_row_below_skipped_header_is_not_taken_for_a_header(tmp_path, source, save):
    path = save(tmp_path, ["0,1", "0,1", "1,1", "1,0"])
    with pytest.raises(InputUnreadableError, match="other names"):
        records(source(path, header=["0", "1"], skip_lines=1), tmp_path)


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
def test_concatenated_exports_are_read(tmp_path, source, save, header, row):
    assert len(records(source(save(tmp_path, [header, row, row] * 3)), tmp_path)) == 6


def test_given_names_that_equal_the_first_line_skip_it(tmp_path):
    path = save_csv(tmp_path, ["0,1", "1,1"])
    assert records(Csv(path, header=["0", "1"]), tmp_path) == [(1, {"0": "1", "1": "1"})]


def test_single_column_sheet_raises_only_if_its_name_could_be_a_value(tmp_path):
    assert len(records(Excel(save_sheet(tmp_path, ["amount", "1"] * 2)), tmp_path)) == 2
    with pytest.raises(InputUnreadableError, match="row 3"):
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
def test_note_used_as_sheet_header_raises(server, tmp_path, notes, table):
    path = save_sheet(tmp_path, f"{notes}/{table}".split("/"))
    skipped = len(notes.split("/"))
    with pytest.raises(InputUnreadableError, match=f"skip_lines={skipped} for the second"):
        server.read(Excel(path)).collect()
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
def test_irregular_sheet_without_notes_is_read(tmp_path, table):
    assert len(records(Excel(save_sheet(tmp_path, table.split("/"))), tmp_path)) >= 3


ROWS = ["Rome,12,3", "Oslo,7,1", "Bonn,,2"]
HEADER = "city,amount,days"
TOTAL = "Total:,19,6"


@both_formats
@pytest.mark.parametrize(
    ("above", "how", "problem", "counts"),
    [
        ([HEADER, ",EUR,"], {}, "units", [3, 4]),
        (["", HEADER, "-,$,[d]"], {}, "units", [3, 4]),
        ([HEADER, "Unit,EUR,"], {}, "units", [3, 4]),
        (["Bath,1,2"], {}, "seem to be data", [3]),
        ([HEADER.upper()], {"header": HEADER.split(",")}, "repeats the names", [3]),
    ],
)
def test_hints_for_doubtful_first_rows_work(tmp_path, source, save, above, how, problem, counts):
    path = save(tmp_path, [*above, *ROWS])
    with pytest.raises(InputUnreadableError, match=problem) as caught:
        records(source(path, **how), tmp_path)
    hints = re.findall(r"(header=\['[^]]*\], )?skip_lines=(\d+)", str(caught.value))
    for (names, lines), count in zip(hints, counts, strict=True):
        header = {"header": HEADER.split(",")} if names else {}
        assert len(records(source(path, skip_lines=int(lines), **header), tmp_path)) == count


@both_formats
def test_first_row_with_words_for_its_numbers_is_data(tmp_path, source, save):
    path = save(tmp_path, [HEADER, "Bath,closed,pending", *ROWS])
    assert len(records(source(path), tmp_path)) == 4


@both_formats
@pytest.mark.parametrize(
    "rows",
    [
        ["a,1", "b,2", "Subtotal,3", "c,4", "d,1", "Subtotal,5"],
        ["a,1", "b,2", "North Total,3", "c,4", "South Total,4", "Grand Total,7"],
        ["a,1", "b,2", "North Total,3", "c,4", "d,5", "South Total,9"],
        ["a,1", "b,2", "Total North,3", "c,4", "Total South,4", "Total,7"],
    ],
)
def test_subtotals_raise_until_they_are_confirmed(tmp_path, source, save, rows):
    path = save(tmp_path, ["city,Total", *rows])
    with pytest.raises(InputUnreadableError, match=r"totals of other rows.*skip_last=0.*filter"):
        records(source(path), tmp_path)
    assert len(records(source(path, skip_last=0), tmp_path)) == 6


def test_hints_for_group_names_above_the_header_work(tmp_path):
    path = save_csv(tmp_path, ["Place,,X", HEADER, *ROWS])
    with pytest.raises(InputUnreadableError, match=r"group names.*skip_lines=1.*skip_lines=0"):
        records(Csv(path), tmp_path)
    assert [len(records(Csv(path, skip_lines=lines), tmp_path)) for lines in (1, 0)] == [3, 4]


@both_formats
@pytest.mark.parametrize(
    ("below", "skipped"),
    [([TOTAL], 1), (["", "SUMME,19,", ",,", ""], 1), ([TOTAL, "Source: our shops,,"], 2)],
)
def test_total_row_raises_until_it_is_skipped_or_kept(tmp_path, source, save, below, skipped):
    path = save(tmp_path, [HEADER, *ROWS, *below])
    with pytest.raises(InputUnreadableError, match=f"total of the others.*skip_last={skipped}"):
        records(source(path), tmp_path)
    assert len(records(source(path, skip_last=skipped), tmp_path)) == 3
    assert len(records(source(path, skip_last=0), tmp_path)) == 3 + skipped
    assert records(source(path, skip_last=9), tmp_path) == []


@both_formats
@pytest.mark.parametrize(
    "lines",
    [
        [HEADER, "Rome,n/a,", *ROWS],
        [HEADER, ",-,n/a", *ROWS],
        [HEADER, "Rome,pending,3", *ROWS],
        [HEADER, *ROWS, "Total,,"],
        [HEADER, *ROWS, "Total Wine,19,7"],
        [HEADER, *ROWS, "total,4,1"],
        ["year,eclipse", "2021,annular", "2023,hybrid", "2024,Total"],
        ["name,text", "ann,x", "bob,y", "cid,total"],
        ["city,2023,2024", *ROWS],
        ["city,1,sum", *ROWS],
        ["city,1,2,3", "Rome,4,5,6", "Oslo,7,8,9"],
        ["2024-01,2024-02", "5,6", "7,8", "9,1"],
        [",score", "Ann,NA", "Bob,1", "Cy,2"],
    ],
)
def test_ordinary_rows_are_read(tmp_path, source, save, lines):
    assert len(records(source(save(tmp_path, [*lines, ""])), tmp_path)) == len(lines) - 1


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("split_bytes", [9, 70_000])
def test_last_rows_do_not_depend_on_split_boundaries(tmp_path, monkeypatch, encoding, split_bytes):
    count = 20 if split_bytes < 100 else 6000
    lines = [HEADER, *['"Rome\nItaly,\n",2,1'] * count, f"Total,{2 * count},", *[""] * 30]
    (path := tmp_path / "a.csv").write_text("\n".join(lines), encoding)
    shrink(monkeypatch, split_bytes, split_bytes // 2)
    with pytest.raises(InputUnreadableError, match="skip_last=1"):
        records(Csv(path), tmp_path)
    assert len(records(Csv(path, skip_last=3), tmp_path)) == count - 2


@pytest.mark.workers
@pytest.mark.parametrize("name", ["d.csv", "d.csv.gz", "d.zip"])
def test_total_row_of_any_file_cannot_be_skipped_as_a_bad_record(tmp_path, name):
    paths = [tmp_path / one for one in ("a.csv", "b.csv", "c.csv", name)]
    data = "\n".join([HEADER, *ROWS, ""]).encode()
    for path in paths:
        path.write_bytes(data)
    data += TOTAL.encode()
    paths[-1].write_bytes(gzip.compress(data) if name.endswith(".gz") else data)
    if name.endswith(".zip"):
        with zipfile.ZipFile(paths[-1], "w") as archive:
            archive.writestr("d.csv", data)
    with ServerInterface("embedded", slots=1, quiet=True) as workers:
        rows = workers.read(Csv(*paths, types="infer"), options=Options(on_bad_record="skip"))
        with pytest.raises(InputUnreadableError, match=r"d\.csv.* total of the others"):
            rows.aggregate(n=("amount", reducers.sum)).collect()


def test_skipped_total_affects_neither_types_nor_cached_runs(server, tmp_path):
    path = save_csv(tmp_path, ["id,amount", *["1000,2"] * 200_000, "Total,400000"])
    options = Options(cache=Cache())

    def add(column, **how):
        rows = server.read(Csv(path, **how), options=options)
        return rows.aggregate(n=(column, reducers.sum)).collect()[0]["n"]

    assert add("id", types="infer", skip_last=1) == 200_000_000
    assert add("amount", types={"amount": int}, skip_last=0) == 800_000
    assert add("amount", types={"amount": int}, skip_last=1) == 400_000
    with pytest.raises(InputUnreadableError, match="skip_last=1"):
        add("amount", types={"amount": int})


@pytest.mark.parametrize("source", [Csv, Excel])
def test_invalid_skip_last_is_rejected(source):
    with pytest.raises(ConfigError, match="skip_last must be a number"):
        source("a", skip_last=True)


@pytest.mark.parametrize("last", ["Bern,5", "Bern"])
def test_short_row_is_a_bad_record_unless_it_is_padded(tmp_path, last):
    path = save_csv(tmp_path, [HEADER, *ROWS, last])
    with pytest.raises(InputUnreadableError, match=r"line 5 .*pad_rows=True"):
        records(Csv(path), tmp_path)
    assert records(Csv(path, pad_rows=True), tmp_path)[-1][1]["days"] == ""


def test_dataset_that_was_stored_without_checks_stays_readable():
    rows = parse_values('a,b,c\n1,2\n1,"x,y\n2,z",3\n', format_of("csv", confirmed=None))
    assert [row["c"] for row in rows] == ["", "3"]


@pytest.mark.long
def test_shell_flags_confirm_rows(tmp_path):
    path = save_csv(tmp_path, [HEADER, *ROWS, "Bern,5", 'Graz,"1,1', 'Linz,1",1', "Total,24,7"])
    flags = ["--skip-last", "1", "--pad-rows", "--quotes", "--key", "city", "--reduce", "count"]
    command = [sys.executable, "-m", "map_reduce", "run", str(path), *flags]
    printed = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert {*re.findall("[A-Z][a-z]+", printed)} == {"Bern", "Bonn", "Graz", "Oslo", "Rome"}


@pytest.mark.parametrize(("skip_last", "count"), [(None, 3), (1, 3), (0, 4)])
def test_declared_total_row_of_a_sheet_is_skipped(tmp_path, skip_last, count):
    table = Table(displayName="Sales", ref="A1:C5", totalsRowCount=1)
    path = save_sheet(tmp_path, [HEADER, *ROWS, "Yhteensä,19,6"], table=table)
    assert len(records(Excel(path, skip_last=skip_last), tmp_path)) == count


def test_merged_labels_are_repeated_but_merged_amounts_are_not(tmp_path):
    lines = ["Sales", "year,land,city,fee", "2026,Italy,Rome,5", ",,Bari,", ",,Oslo,1"]
    path = save_sheet(tmp_path, lines, merged=["A1:D1", "A3:A5", "B3:B4", "D3:D4"])
    assert [[*row.values()] for _, row in records(Excel(path), tmp_path)] == [
        [2026, "Italy", "Rome", 5],
        [2026, "Italy", "Bari", None],
        [2026, None, "Oslo", 1],
    ]


@pytest.mark.parametrize(
    ("text", "is_doubtful"),
    [
        ("name,n\na,1\nb,2\nTotal sales,3\n", True),
        ("name,n\na,1\nb,2\n,3\n", True),
        ("name,n\na,1\nb,2\nTotal,3\nAverage,1.5\n", True),
        ("name,n\na,1\nb,2\nTotal Wine,40\n", False),
        ("name,n\n,1\nb,2\n,3\n", False),
        ("company,change\nShell,-1.2\nBP,0.4\nTotal,0.3\n", False),
        ("id,brand,litres\n1,Shell,40\n2,BP,30\n3,Total,35\n", False),
        ("name,year\nAl,2020\nSuma,2021\n", False),
        ("model,38,40,42\na,10,20,35\nb,11,12,13\n", False),
        ("item,202601,202602\na,5,6\nb,1,2\n", False),
    ],
)
def test_totals_and_numeric_names_need_evidence(server, tmp_path, text, is_doubtful):
    (tmp_path / "a.csv").write_text(text)
    rows = server.read(Csv(tmp_path / "a.csv"))
    if is_doubtful:
        with pytest.raises(InputUnreadableError, match=r"skip_last=.*applies to every file"):
            rows.count()
    else:
        assert rows.count() == text.count("\n") - 1
