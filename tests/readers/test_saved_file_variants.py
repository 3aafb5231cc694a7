"""Files saved by hand, on Windows or by spreadsheets are read correctly, or fail clearly."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from reader_helpers import records

from map_reduce.errors import InputError
from map_reduce.files import Csv, Files, JsonArray, JsonLines, TextRecords, WholeFiles

CLEAN = {
    Csv: 'name,city,amount\nZoé,Köln,"1250,5"\nAnn,Rome,3\n',
    JsonLines: '{"name": "Zoé", "city": "Köln"}\n{"name": "Ann", "tags": [1, null]}\n',
    JsonArray: '[{"name": "Zoé", "city": "Köln"},\n{"name": "Ann", "tags": [1, null]}]\n',
    Files: "Zoé wohnt in Köln\nAnn wohnt in Rom\n",
    TextRecords: ">Zoé\nKöln\n>Ann\nRom\n",
    WholeFiles: "Zoé wohnt in Köln.\n\nAnn wohnt in Rom.\n",
}
HOW: dict[Any, dict[str, Any]] = {TextRecords: {"begin": ">"}}


def values(kind: Any, path: Path, data: bytes, **how: Any) -> list[Any]:
    path.write_bytes(data)
    return [value for _, value in records(kind(path, **HOW.get(kind, {}), **how), path.parent)]


@pytest.mark.parametrize("kind", CLEAN)
def test_other_encodings_give_same_records_or_error_with_hint(tmp_path: Path, kind: Any) -> None:
    text, path = CLEAN[kind], tmp_path / "a"
    expected = values(kind, path, text.encode())
    for marked in ("utf-8-sig", "utf-16", "utf-32"):
        assert values(kind, path, text.encode(marked)) == expected, marked
    for encoding, advice in (
        ("utf-16-le", 'encoding="utf-16-le"'),
        ("utf-16-be", 'encoding="utf-16-be"'),
        ("cp1252", 'encoding="cp1252"'),
        ("cp850", "encoding=.*cp850"),
    ):
        data = text.encode(encoding)
        if kind is Csv and encoding == "cp1252":
            assert values(kind, path, data) == expected
        else:
            with pytest.raises(InputError, match=advice):
                values(kind, path, data)
        assert values(kind, path, data, encoding=encoding) == expected, encoding


@pytest.mark.parametrize("kind", CLEAN)
def test_line_ending_style_does_not_change_records(tmp_path: Path, kind: Any) -> None:
    text, path = CLEAN[kind], tmp_path / "a"
    expected = values(kind, path, text.encode())
    for end in ("\r\n", "\r"):
        assert values(kind, path, text.replace("\n", end).encode()) == expected, repr(end)
    assert values(kind, path, text.replace("\n", "\r\n", 1).encode()) == expected
    if kind is not WholeFiles:
        assert values(kind, path, text.removesuffix("\n").encode()) == expected
    if kind in (Csv, JsonLines, JsonArray):
        assert values(kind, path, f"{text}\n \n\n".encode()) == expected


TABLE = [["name", "city", "amount"], ["Zoé", "Köln", "1250,5"], ["Ann", "Rome", "3"]]


@pytest.mark.parametrize(
    ("start", "separator", "end", "below"),
    [
        ("", ";", "\n", ""),
        ("", "\t", "\r\n", ""),
        ("", "|", "\n", ""),
        ("sep=;\r\n", ";", "\r\n", ""),
        ("", "; ", "\n", ""),
        ("", ";", ";;\n", ";;;;\n\n"),
        ("\n;;\n", ";", "\n", ";;\n"),
    ],
)
def test_csv_dialect_variants_give_same_rows(
    tmp_path: Path, start: str, separator: str, end: str, below: str
) -> None:
    expected = [dict(zip(TABLE[0], row, strict=True)) for row in TABLE[1:]]
    for quote in ("", '"'):
        cells = [[f"{quote}{cell}{quote}" for cell in row] for row in TABLE]
        text = "".join(separator.join(row) + end for row in cells)
        assert values(Csv, tmp_path / "a", f"{start}{text}{below}".encode()) == expected


@pytest.mark.parametrize(
    "above", ["Sales 2024\n\n", "# Exported: 2024-07-08\n# by Ann\n", "```csv\n"]
)
def test_title_is_skipped_automatically_or_with_suggested_skip_lines(
    tmp_path: Path, above: str
) -> None:
    text = CLEAN[Csv]
    with pytest.raises(InputError, match="title") as caught:
        values(Csv, tmp_path / "a", f"{above}{text}".encode(), skip_lines=0)
    advice = re.search(r"skip_lines=(\d+)", str(caught.value))
    assert advice
    found = values(Csv, tmp_path / "a", f"{above}{text}".encode(), skip_lines=int(advice[1]))
    assert found == values(Csv, tmp_path / "a", f"{above}{text}".encode())
    assert found == values(Csv, tmp_path / "a", text.encode())
