"""Messy real-world Excel sheets produce the same rows as the clean table."""

import datetime as dt
import random
import struct
import sys
import tracemalloc
import zipfile
from collections import deque

import openpyxl
import pytest
from reader_helpers import records

from map_reduce import Csv, Excel
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import read_file_blocks
from map_reduce.errors import InputUnreadableError, is_missing_package
from map_reduce.readers.excel import sheet_rows, workbook_cells, workbook_parts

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
def test_table_is_found_despite_titles_and_blank_rows(path, rows):
    save(path, Sales=rows)
    assert read(path) == ROWS


@pytest.mark.parametrize(
    "rows",
    [
        [ROME[:2], OSLO, ["Bern", "soon", "a", "b", "c"]],
        [ROME[:2], OSLO, [], [*NAMES, "b", "c"]],
        [["Bern", 3, "a", "b", "c"]],
    ],
)
def test_narrow_rows_above_wider_rows_are_not_skipped_as_title(path, rows):
    save(path, Sales=[NAMES[:2], *rows, *[["Graz", 1, "x", "y", "z"]] * 20])
    with pytest.raises(InputUnreadableError, match=rf"skip_lines=0.*skip_lines={len(rows)}"):
        read(path)
    assert len(read(path, skip_lines=0)) == 20 + sum(map(bool, rows))


def test_rows_keep_their_sheet_row_numbers(path):
    save(path, Sales=[["Sales"], NAMES, ROME, [], OSLO])
    assert records(Excel(path), path.parent) == [(2, ROWS[0]), (4, ROWS[1])]


def test_missing_column_names_do_not_drop_rows(path):
    save(path, Sales=[[None, "city"], [0, "Rome"], [1, "Oslo"]])
    assert read(path) == [{"A": 0, "city": "Rome"}, {"A": 1, "city": "Oslo"}]
    assert read(path, header=["n", "c"], skip_lines=2) == [{"n": 1, "c": "Oslo"}]
    save(path, Sales=[["city"], ["Rome", "a remark"], ["Oslo"], ["Bern"]])
    assert [row["city"] for row in read(path)] == ["Rome", "Oslo", "Bern"]


def test_cell_values_keep_their_types(path):
    times = [dt.date(2024, 2, 29), dt.datetime(2024, 3, 1), dt.time(8, 30), dt.timedelta(hours=30)]
    cells = [1e15, 1.234, "007", "a\nb", True, *times, "#DIV/0!", "=A2*2"]
    save(path, Sales=[[f"c{at}" for at in range(len(cells))], cells])
    assert repr([*read(path)[0].values()]) == repr([10**15, *cells[1:]])


def test_formula_cell_gives_its_cached_value(path):
    save(path, Sales=[["a", "b"], [2, "=A2*2"]])
    with zipfile.ZipFile(path) as book:
        parts = {name: book.read(name) for name in book.namelist()}
    with zipfile.ZipFile(path, "w") as book:
        for name, data in parts.items():
            data = data.replace(b"<v />", b"<v>4</v>").replace(b"<v></v>", b"<v>4</v>")
            book.writestr(name, data.replace(b'ref="A1:B2"', b'ref="A1"'))
    assert read(path) == [{"a": 2, "b": 4}]


def test_sheet_is_selected_by_default_name_or_index(path):
    save(
        path,
        Empty=[],
        Cover=[["Sales"]],
        Hidden=[["x"], [1]],
        March=[NAMES, ROME],
        April=[NAMES, OSLO],
    )
    with pytest.raises(InputUnreadableError, match=r"data: 'March', 'April'.*sheet='March'"):
        read(path)
    assert read(path, sheet="March") == ROWS[:1]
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
def test_non_workbook_files_raise_explanatory_error(path, content, message):
    path.write_bytes(content)
    with pytest.raises(InputUnreadableError, match=message):
        read(path)


def test_cover_pages_notes_and_hidden_sheets_are_skipped(path):
    notes = [[f"Note {number}"] for number in range(10)]
    save(path, Cover=[["Sales"]], Hidden=[NAMES, OSLO], March=[NAMES, ROME], Notes=notes)
    assert read(path) == ROWS[:1]


def test_wrong_reader_and_missing_openpyxl_errors_have_hints(path, monkeypatch):
    save(path, Sales=[NAMES, ROME])
    with pytest.raises(InputUnreadableError, match=r"pass Excel\(…\)"):
        records(Csv(path), path.parent)
    monkeypatch.setitem(sys.modules, "openpyxl", None)
    with pytest.raises(InputUnreadableError, match=r"pip install openpyxl") as raised:
        read(path)
    assert is_missing_package(raised.value)


SHEET, STRINGS, STYLES = "xl/worksheets/sheet1.xml", "xl/sharedStrings.xml", "xl/styles.xml"


def save_xml(path, rows="", strings="", others=(), method=zipfile.ZIP_DEFLATED):
    """Save a workbook whose parts have this XML."""
    save(path, Sales=[])
    with zipfile.ZipFile(path) as book:
        parts = {name: book.read(name) for name in book.namelist()}
    parts[SHEET] = f"<worksheet><sheetData>{rows}</sheetData></worksheet>"
    parts[STRINGS] = f"<sst>{strings}</sst>"
    with zipfile.ZipFile(path, "w", method) as book:
        for name, data in (parts | dict(others)).items():
            book.writestr(name, data)


def drop_part(path, dropped):
    with zipfile.ZipFile(path) as book:
        parts = {name: book.read(name) for name in book.namelist() if name != dropped}
    with zipfile.ZipFile(path, "w") as book:
        for name, data in parts.items():
            book.writestr(name, data)


def inline(text, place=""):
    return f'<c {place and f"r={place!r}"} t="inlineStr"><is><t>{text}</t></is></c>'


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("a_x000D_\nb_x000d__x0009_c", "a\r\nb\r\tc"),
        ("_x005F_x000D_", "_x000D_"),
        ("_x005F_x005F__x000D_", "_x005F_\r"),
        ("_xD83D__xDE00_", "\N{GRINNING FACE}"),
        ("_xD83D_ _x00D_ max005F_a _X000D_", "_xD83D_ _x00D_ max005F_a _X000D_"),
    ],
)
@pytest.mark.parametrize(
    "cell", ['<c t="s"><v>0</v></c>', inline("%"), '<c t="str"><f>A1</f><v>%</v></c>']
)
@pytest.mark.sampled
def test_escapes_are_decoded_once(path, cell, written, meant):
    cell = cell.replace("%", f"({written})")
    save_xml(
        path, f"<row>{cell}</row><row>{cell}<c><v>1</v></c></row>", f"<si><t>({written})</t></si>"
    )
    assert read(path, skip_lines=0) == [{f"({meant})": f"({meant})", "B": 1}]


def test_cell_xml_variants_of_other_programs_are_read(path):
    runs = "<r><t>a_x00</t></r><r><rPr><b/></rPr><t>0D_</t></r><rPh><t>sound</t></rPh>"
    save_xml(
        path,
        '<row r="2"><c r="B2"><f t="shared" si="0">A2*2</f></c><c r="A2" t="s"><v>0</v></c></row>'
        '<x:row r="3"><x:c r="B3"><x:f t="shared" si="0"/></x:c></x:row>'
        '<row r="3"><c t="d"><v>2024-02-29T08:00:00</v></c><c t="str"><f>""</f><v/></c></row>',
        f"<si>{runs}</si>",
    )
    assert read(path, header=["a", "b"]) == [
        {"a": "a_x000D_", "b": "=A2*2"},
        {"a": None, "b": "=A3*2"},
        {"a": dt.datetime(2024, 2, 29, 8), "b": None},
    ]


def test_workbook_part_names_are_case_insensitive(path):
    strings = {"xl/SharedStrings.xml": "<sst><si><t>Rome</t></si></sst>"}
    save_xml(path, '<row><c t="s"><v>0</v></c></row>', others=strings)
    drop_part(path, STRINGS)
    assert read(path, header=["city"]) == [{"city": "Rome"}]


def test_missing_sheet_part_raises_instead_of_reading_next_sheet(path):
    save(path, Sales=[NAMES, ROME], Returns=[NAMES, OSLO])
    drop_part(path, SHEET)
    with pytest.raises(InputUnreadableError, match=r"is damaged.*sheet1\.xml"):
        read(path)
    assert read(path, sheet=1) == ROWS[1:]


def test_dates_with_1904_epoch_are_read_correctly(path):
    book = openpyxl.Workbook()
    book.epoch = dt.datetime(1904, 1, 1)
    book.active.append([dt.date(2024, 2, 29)])
    book.save(path)
    assert read(path, header=["day"]) == [{"day": dt.date(2024, 2, 29)}]


def test_cells_outside_the_table_raise(path):
    save(path, Sales=[NAMES, *[ROME] * 200, [*ROME, "late"]])
    with pytest.raises(InputUnreadableError, match=r"cell D202 .*skip_lines=1"):
        read(path)
    assert read(path, header=NAMES, skip_lines=1) == ROWS[:1] * 201
    assert read(path, header=[*NAMES, "more"], skip_lines=1)[-1]["more"] == "late"


@pytest.fixture
def low_limits(monkeypatch):
    monkeypatch.setattr(workbook_parts, "ALWAYS_UNPACKED_BYTES", 1 << 20)
    monkeypatch.setattr(workbook_parts, "TEXT_BYTES_MAX", 1 << 17)
    monkeypatch.setattr(workbook_cells, "TEXT_BYTES_MAX", 1 << 17)
    monkeypatch.setattr(workbook_cells, "SHARED_STRINGS_BYTES_MAX", 1 << 19)
    monkeypatch.setattr(workbook_parts, "ALWAYS_READ_TAGS", 1 << 15)
    monkeypatch.setattr(sheet_rows, "ALWAYS_WRITTEN_BYTES", 1 << 20)


def assert_refused_in_little_memory(path, message):
    tracemalloc.start()
    try:
        with pytest.raises(InputUnreadableError, match=message):
            deque(read_file_blocks(describe_input(Excel(path)), 1), maxlen=0)
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()


LONG, SHARED = f"<si><t>{'x' * 30_000}</t></si>", '<c t="s"><v>0</v></c>'
NOISE = random.Random(1).randbytes(100_000)
FORMULA = f'<row><c r="A1"><f t="shared" si="0">"{"x" * 8000}"</f></c></row>'
TOO_LARGE = {
    "strings": ({"strings": "<si><t>ab</t></si>" * 200_000}, "100 times as much"),
    "rows": ({"rows": "<row><c><v>1</v></c></row>" * 200_000}, "100 times as much"),
    "styles": ({"others": {STYLES: "<xf/>" * 800_000}}, "100 times as much"),
    "padded": ({"rows": "<row/>" * 800_000, "others": {"a.png": NOISE}}, "100 times as much"),
    "all strings": ({"strings": LONG * 20}, "shared strings unpack"),
    "many styles": ({"others": {STYLES: f"<cellXfs>{'<xf/>' * 40_000}</cellXfs>"}}, "XML tags"),
    "empty rows": ({"rows": "<row/>" * 40_000}, "32,768 XML tags"),
    "cell": ({"rows": f"<row>{inline('x' * 500_000)}</row>"}, "has a string longer than"),
    "long row": ({"rows": f"<row>{SHARED * 900}</row>", "strings": LONG}, "a row has more"),
    "wide row": ({"rows": f"<row>{'<c/>' * 20_000}</row>"}, "18,278 columns"),
    "far row": ({"rows": '<row r="2000000000"/>'}, "4,194,304 rows"),
    "repeated": (
        {"rows": f"<row>{inline('a')}</row>" + f"<row>{SHARED}</row>" * 600, "strings": LONG},
        "its rows take more",
    ),
    "formulas": (
        {"rows": FORMULA + '<row><c r="A2"><f t="shared" si="0"/></c></row>' * 200},
        "its formulas take",
    ),
    "deep": ({"rows": "<a>" * 200}, "levels deep"),
    "entities": ({"others": {SHEET: '<!DOCTYPE a [<!ENTITY b "c">]><a>&b;</a>'}}, "DOCTYPE"),
    "bzip2": ({"method": zipfile.ZIP_BZIP2}, "not compressed with deflate"),
}


@pytest.mark.parametrize("shape", TOO_LARGE)
def test_workbooks_exceeding_size_limits_are_rejected(path, low_limits, shape):
    arguments, message = TOO_LARGE[shape]
    save_xml(path, **arguments)
    assert_refused_in_little_memory(path, message)


@pytest.mark.long
def test_forged_zip_size_does_not_bypass_size_limit(path):
    save_xml(path, others={STYLES: "<a>" + " " * (20 << 20)})
    data = bytearray(path.read_bytes())
    struct.pack_into("<I", data, data.rindex(STYLES.encode()) - 22, 1000)
    path.write_bytes(data)
    assert_refused_in_little_memory(path, "is damaged")


@pytest.mark.long
def test_large_workbook_with_normal_compression_ratio_is_read(path, low_limits):
    texts = [f"{number:x>300}" for number in range(4000)]
    save_xml(
        path, "".join(f"<row>{inline(text, f'A{at + 1}')}</row>" for at, text in enumerate(texts))
    )
    assert [row["a"] for row in read(path, header=["a"])] == texts


@pytest.mark.long
def test_cells_in_last_row_and_column_are_read(path):
    save_xml(
        path, f'<row>{inline("a", "XFD1")}</row><row r="1048576">{inline("b", "XFD1048576")}</row>'
    )
    assert records(Excel(path), path.parent) == [(1_048_575, {"a": "b"})]
