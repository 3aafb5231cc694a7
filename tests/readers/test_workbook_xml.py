"""Cells, sheets and limits of small hand-written workbooks."""

import io
import zipfile
from datetime import date, datetime, time, timedelta

import pytest
from direct_reading import NO_WARNINGS, chunked, format_of, make_zip, parse, raises

from map_reduce.errors import InputUnreadableError
from map_reduce.readers.excel import sheet_rows, workbook_cells, workbook_parts
from map_reduce.readers.excel.iso_times import read_iso_time
from map_reduce.readers.excel.workbooks import Sheet
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.text.lines import Lines

pytestmark = NO_WARNINGS

STYLES = (
    '<s><numFmts><numFmt numFmtId="200" formatCode="YYYY-MM-DD"/></numFmts>'
    '<dxf><numFmt numFmtId="200" formatCode="0"/></dxf><cellStyleXfs><xf/></cellStyleXfs>'
    '<cellXfs><xf/><xf numFmtId="200"/><xf numFmtId="22"/><xf numFmtId="21"/><xf numFmtId="46"/>'
    "</cellXfs></s>"
)
RICH_TEXT = "<r><t>a</t></r> <r> <t>_x000D_</t></r><rPh><t>sound</t></rPh>"


def relationships(*targets):
    entries = (
        f'<Relationship Id="{target}" Type="a/b/{kind}" Target="{target}"/>'
        for kind, target in targets
    )
    return f"<r>{''.join(entries)}</r>"


def workbook(properties="", method=zipfile.ZIP_STORED, **sheets):
    """Return a workbook with the given rows. The sheet names "hidden" and "chart" are special."""
    states = {"hidden": 'state="veryHidden"'}
    listed = "".join(
        f'<x:sheet name="{name}" r:id="{name}" {states.get(name, "")}/>' for name in sheets
    )
    targets = [("chartsheet" if name == "chart" else "worksheet", name) for name in sheets]
    parts = {
        "_rels/.rels": relationships(("officeDocument", "b/main")),
        "b/main": f"<w><workbookPr {properties}/><x:sheets>{listed}</x:sheets></w>",
        "b/_rels/main.rels": relationships(
            *targets, ("styles", "/Styles"), ("sharedStrings", "../Strings")
        ),
        "STYLES": STYLES,
        "strings": f"<s><si><t>first</t></si><si/><si>{RICH_TEXT}</si></s>",
    }
    return make_zip(
        parts | {f"b/{name}": f"<sheetData>{rows}</sheetData>" for name, rows in sheets.items()},
        method,
    )


def cell(value, kind="n", style=0):
    return f'<c t="{kind}" s="{style}"><v>{value}</v></c>'


def grid(*lines):
    rows = (
        "".join(cell(one, "n" if one.isdigit() else "str") for one in line.split(","))
        for line in lines
    )
    return "".join(f"<row>{row}</row>" for row in rows)


def read(data, skip=-1, **options):
    return parse(data, format_of("workbook", skip=skip, **options), 500)


def test_cell_type_depends_on_value_and_style():
    cells = {
        cell("2.0"): 2,
        cell("1E-1"): 0.1,
        cell("1e2"): 100,
        cell("-1e20"): -1e20,
        cell(f"{2**53}.0"): 2**53,
        cell(2**53 + 1): 2**53 + 1,
        cell(0): 0,
        cell(0, "b"): False,
        cell(1, "b"): True,
        cell(2, "s"): "a\r",
        cell("#N/A", "e"): "#N/A",
        cell("_x005F_x000D_ _xD83D__xDE00_ _xD800_", "str"): "_x000D_ 😀 _xD800_",
        f'<c t="inlineStr"><is>{RICH_TEXT}</is></c>': "a\r",
        '<c t="inlineStr"><is><t>b</t></is></c>': "b",
        cell(46024, style=1): date(2026, 1, 2),
        cell(46024.5, style=1): datetime(2026, 1, 2, 12),
        cell(46024, style=2): datetime(2026, 1, 2),
        cell(0.5, style=3): time(12),
        cell(1.5, style=4): timedelta(1.5),
        cell(1e9, style=1): "#VALUE!",
        cell("2026-01-02T00:00:00", "d", 1): date(2026, 1, 2),
        cell("2026-01-02", "d", 2): datetime(2026, 1, 2),
        "<c><f>1+1</f><v>2</v></c>": 2,
        "<c><f>1+1</f></c>": "=1+1",
    }
    data = workbook(s="".join(f"<row>{one}</row>" for one in cells))
    assert [repr(row["a"]) for _, row in read(data, columns=("a",))] == [*map(repr, cells.values())]
    for flag, year in [("1", 2030), ("true", 2030), ("0", 2026)]:
        data = workbook(f'date1904="{flag}"', s=f"<row>{cell(46024, style=1)}</row>")
        assert read(data, columns=("a",))[0][1]["a"].year == year


def test_cells_are_placed_by_address_or_order():
    rows = (
        '<row r="3"><c r="B3"><f t="shared" si="0">A3+$A$1</f><v>1</v></c><c/><c><v>2</v></c></row>'
        '<row/><row><c><v>3</v></c><c r="B5"><f t="shared" si="0"/></c><c t="str"><f>A1</f></c>'
        '</row><row r="2.0"><c r="$AA$10"><f t="shared" si="0">Z1</f></c></row>'
    )
    assert [*Sheet(workbook(s=rows), "f", "").rows()] == [
        (2, {1: 1, 3: 2}),
        (4, {0: 3, 1: "=A5+$A$1"}),
        (5, {26: "=Z1"}),
    ]


def test_iso_times_are_rounded_to_milliseconds():
    for text, kind, expected in [
        ("-P1DT2H3M4.5006S", None, -timedelta(1, 7384.501)),
        ("PT1M", None, timedelta(minutes=1)),
        ("14:29:59.99999", "time", time(14, 30)),
        ("01:00:00.5", "timedelta", timedelta(seconds=3600.5)),
        ("2026-01-01T23:59:59.9999", None, datetime(2026, 1, 2)),
        ("2026-01-02", None, date(2026, 1, 2)),
        ("2026-01-02", "time", datetime(2026, 1, 2)),
    ]:
        assert read_iso_time(text, kind) == expected


def test_first_visible_table_is_the_default_sheet():
    table = grid("a,b")
    cover = grid(*"abcde")
    for sheets, name, others in [
        ({"chart": table, "hidden": table, "a": cover, "b": table}, "b", ["a"]),
        ({"a": grid(*"abcdef"), "b": table}, "a", ["b"]),
        ({"a": "", "b": cover, "c": grid(*"fghij")}, "b", ["a", "c"]),
        ({"hidden": ""}, "hidden", []),
        ({"a_x0020_": "", "b": ""}, "a ", ["b"]),
    ]:
        sheet = Sheet(workbook(**sheets), "f", "")
        assert (sheet.name, sheet.others) == (name, others)


def test_sheet_is_selected_by_name_or_position():
    data = workbook(hidden="", Ab_x0020_="", ab=grid("a", "1"))
    assert [Sheet(data, "f", wanted).name for wanted in ("/0", "/2", "ab", " AB")] == [
        "hidden",
        "ab",
        "ab",
        "Ab ",
    ]
    for wanted, message in [("/3", "position 3"), ("z", "no sheet 'z'")]:
        with raises(message, "'hidden', 'Ab ', 'ab'"):
            read(data, part=wanted)
    for part, findings in [("", ["the sheet 'ab', not 'Ab ' (sheet=)"]), ("ab", [])]:
        format = format_of("workbook", part=part)
        _, text = get_record_kind(format).unwrap_container(Lines("f", format), chunked(data, 500))
        assert text.findings == findings
        assert [progress for _, progress in text] == [len(data)]


def test_rows_keep_their_sheet_numbers_across_chunks(monkeypatch):
    monkeypatch.setattr(sheet_rows, "CHUNK_BYTES", 12)
    data = workbook(s=grid("Title", "", ",a,b", ",1,2", " ", ",a,b", ",3,,x", ",5,6"))
    expected = [
        (3, {"a": 1, "b": 2, "D": None}),
        (6, {"a": 3, "b": None, "D": "x"}),
        (7, {"a": 5, "b": 6, "D": None}),
    ]
    assert read(data) == read(data, skip=2) == expected
    assert read(data, skip=0)[0][1]["B"] == "a"
    assert read(data, skip=6, columns=("x",)) == [(6, {"x": 3}), (7, {"x": 5})]
    assert read(data, any_spelling=True)[0][1]["A"] == 1
    assert read(b"") == read(workbook(s=""), columns=("a",)) == []


def test_skipped_cells_and_ambiguous_repeated_headers_raise(monkeypatch):
    monkeypatch.setattr(sheet_rows, "SAMPLE_ROWS", 2)
    with raises("cell C4"):
        read(workbook(s=grid("a,b", "1,2", "1,2, ", "1,2,3,4", "1,2,3")))
    with raises("row 3", "equals the header"):
        read(workbook(s=grid("0,1", "2,3", "0,1", "0,1")))


def test_each_limit_accepts_its_boundary_and_rejects_more(monkeypatch):
    rows = grid(*["abc,de"] * 9)
    data = workbook(s=rows)
    unpacked = sum(part.file_size for part in zipfile.ZipFile(io.BytesIO(data)).infolist())
    monkeypatch.setattr(workbook_parts, "UNPACKED_RATIO_MAX", 0)
    monkeypatch.setattr(workbook_parts, "TAGS_PER_BYTE_MAX", 0)
    monkeypatch.setattr(sheet_rows, "LINES_RATIO_MAX", 0)
    for module, name, boundary in [
        (workbook_cells, "ROWS_MAX", 9),
        (workbook_cells, "COLUMNS_MAX", 2),
        (workbook_cells, "TEXT_BYTES_MAX", 5),
        (workbook_cells, "SHARED_STRINGS_BYTES_MAX", 42 + len(RICH_TEXT)),
        (workbook_parts, "ALWAYS_UNPACKED_BYTES", unpacked),
        (workbook_parts, "ALWAYS_READ_TAGS", rows.count("<") + 2),
        (workbook_parts, "DEPTH_MAX", 4),
        (sheet_rows, "ALWAYS_WRITTEN_BYTES", 9 * len('["abc"]')),
    ]:
        monkeypatch.setattr(module, name, boundary - 1)
        with pytest.raises(InputUnreadableError, match=r"^'f' exceeds the limit|levels deep"):
            read(data, columns=("a",))
        monkeypatch.setattr(module, name, boundary)
        assert len(read(data, columns=("a",))) == 9


def test_long_strings_and_expanded_formulas_are_limited(monkeypatch):
    monkeypatch.setattr(workbook_parts, "_CHUNK_BYTES", 64)
    monkeypatch.setattr(workbook_parts, "TEXT_BYTES_MAX", 300)
    assert len(read(workbook(s=grid("a", *["x" * 150] * 9)))) == 9
    with raises("string longer than"):
        read(workbook(s=grid("x" * 600)))
    sheet = Sheet(
        workbook(
            s='<row><c r="A1"><f t="shared" si="0">1+1</f></c>'
            + '<c r="B1"><f si="0"/></c>' * 3
            + "</row>"
        ),
        "f",
        "",
    )
    sheet.parts.bytes_max = 11
    with raises("formulas take over"):
        list(sheet.rows())


def test_other_files_are_diagnosed():
    for data, message in [
        (b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1", "old Excel"),
        (b"a,b", "begins with b'a,b'"),
        (b"PK", "damaged"),
        (workbook(s="<!--"), "ExpatError"),
        (workbook(method=zipfile.ZIP_BZIP2, s=""), "deflate"),
        (make_zip({"xl/workbook.xml": "<!DOCTYPE a><a/>"}), "DOCTYPE"),
    ]:
        with raises(message):
            read(data)
