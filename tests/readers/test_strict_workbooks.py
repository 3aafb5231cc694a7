"""A Strict Open XML workbook has the same values as an ordinary workbook."""

import zipfile
from datetime import date, datetime, time, timedelta

import openpyxl
import pytest
from reader_helpers import records

from map_reduce import Excel

STRICT_NAMESPACES = {
    "schemas.openxmlformats.org/spreadsheetml/2006": "purl.oclc.org/ooxml/spreadsheetml",
    "schemas.openxmlformats.org/officeDocument/2006": "purl.oclc.org/ooxml/officeDocument",
}


@pytest.mark.parametrize(
    ("written", "value"),
    [
        ("2024-02-29", date(2024, 2, 29)),
        ("2024-02-29", datetime(2024, 2, 29)),
        ("2024-02-29T08:29:59.99999979045242400", datetime(2024, 2, 29, 8, 30)),
        ("2024-02-29T08:30:00.25Z", datetime(2024, 2, 29, 8, 30, 0, 250_000)),
        ("14:29:59.9999999999968050", time(14, 30)),
        ("06:00:00.000", timedelta(hours=6)),
        ("PT27H0M29.99999999S", timedelta(hours=27, seconds=30)),
        ("-P1DT12H", timedelta(hours=-36)),
    ],
)
def test_strict_workbook_has_same_values_as_ordinary_workbook(tmp_path, written, value):
    book = openpyxl.Workbook()
    book.active.append(["city", "amount", "when"])
    book.active.append(["Rome", 7.5, value])
    book.save(ordinary := tmp_path / "ordinary.xlsx")
    with zipfile.ZipFile(ordinary) as old, zipfile.ZipFile(tmp_path / "strict.xlsx", "w") as new:
        for name in old.namelist():
            xml = old.read(name).decode().replace("<workbook ", '<workbook conformance="strict" ')
            for namespaces in STRICT_NAMESPACES.items():
                xml = xml.replace(*namespaces)
            if name.endswith("sheet1.xml"):
                before, after = xml.split('<c r="C2"')
                xml = f'{before}<c r="C2" s="1" t="d"><v>{written}</v>{after.partition("</v>")[2]}'
            new.writestr(name, xml)
    row = {"city": "Rome", "amount": 7.5, "when": value}
    assert (
        records(Excel(new.filename), tmp_path) == records(Excel(ordinary), tmp_path) == [(1, row)]
    )
