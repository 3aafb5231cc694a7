"""The C extension rearranges CSV columns exactly as the Python fallback does."""

from __future__ import annotations

import csv
import gzip
import io
import random

import pytest

from map_reduce.execution.outputs import csv_files
from map_reduce.util.native import compiled
from map_reduce.writers.columns import columns_from_names
from map_reduce.writers.csv_results import FileColumns

pytestmark = pytest.mark.skipif(compiled is None, reason="needs the C extension")

ALPHABETS = ("ab", '"', 'a ,"\r\n;\t|', "é\udcff\U0001f600")
SPECIAL = bytes(byte in b',"\r\n' for byte in range(256))


def rewrite(path, data, format, runs, names):
    path.write_bytes(gzip.compress(data) if format.endswith("gz") else data)
    written = FileColumns(map(columns_from_names, ("abc", "ca")), runs)
    columns = columns_from_names(names)
    part = csv_files.rewrite_csv(path, format, written, columns, names, has_header=False)
    return part.records, path.read_bytes()


@pytest.mark.parametrize("format", ["csv", "tsv", "csv.gz"])
@pytest.mark.parametrize("names", [[*"abc"], [*"dcab"], ["b"], ["a;"]])
def test_files_match_the_fallback(monkeypatch, tmp_path, format, names):
    monkeypatch.setattr(csv_files, "BATCH_ROWS", 16)
    rng = random.Random(0)
    cells = ["".join(rng.choices(one, k=length)) for one in ALPHABETS for length in (0, 1, 2, 9)]
    rows = [rng.choices(cells, k=rng.randrange(4)) for _ in range(300)] + [["\ufeff"]]
    separator = "\t" if format == "tsv" else ","
    lines = []
    for row in rows:
        csv.writer(line := io.StringIO(), delimiter=separator).writerow(row)
        lines.append(line.getvalue().removesuffix("\r\n") + "\n")
    data = "".join(lines).encode("utf-8", "surrogateescape")
    arguments = tmp_path / "part", data, format, [0, 1, 1, 40, 0, 260], names
    count, saved = rewrite(*arguments)
    monkeypatch.setattr(csv_files, "compiled", None)
    assert (count, saved) == rewrite(*arguments)

    text = (gzip.decompress(saved) if "gz" in format else saved).decode("utf-8", "surrogateescape")
    layouts = ["abc", *["ca"] * 40, *["abc"] * 260]
    records = [dict(zip(*pair, strict=False)) for pair in zip(layouts, rows, strict=True)]
    expected = [[record.get(name, "") for name in names] for record in records]
    assert [*csv.reader(io.StringIO(text, newline=""), delimiter=separator)] == [names, *expected]


def test_plain_rows_do_not_need_the_fallback():
    data = b'"a",b\n"x,""\n",\n\n'
    expected = b'b,,a,\n,,"x,""\n",\n,,,\n'
    assert compiled.select_csv_cells(data, (1, -1, 0, 1 << 62), b",", SPECIAL) == (3, expected)


@pytest.mark.parametrize(
    "data", [b"", b"a", b"a\r\n", b'"a\n', b'"\n', b'""a\n', b'a"b\n', b'"""\n']
)
def test_other_rows_are_left_to_the_fallback(data):
    assert compiled.select_csv_cells(data, (0,), b",", SPECIAL) is None
