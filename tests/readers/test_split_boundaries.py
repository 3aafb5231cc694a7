"""A file's records do not depend on its size, its compression or its split boundaries."""

from __future__ import annotations

import csv
import gzip
import io
import json
import random
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from reader_helpers import blocks, records_of, shrink

from map_reduce import Csv, Files, JsonArray, JsonLines, TextRecords
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits, read_file_blocks
from map_reduce.readers.csv import batches as csv_batches
from map_reduce.readers.storage.local import OpenFile
from map_reduce.readers.text import line_endings
from map_reduce.readers.text.code_pages import SAMPLE_BYTES_PER_POSITION, SAMPLE_POSITIONS
from map_reduce.readers.text.lines import Undecodable


def read_splits(splits: Any, **how: Any) -> list[tuple[int, Any]]:
    """Read the splits. Drop the messages of bad records, which depend on the preceding rows."""
    return [
        (number, Undecodable(value.data, "") if type(value) is Undecodable else value)
        for number, value in records_of(splits, **how)
    ]


def read(files: Files, **how: Any) -> list[tuple[int, Any]]:
    plan = plan_file_splits(describe_input(files), 3)
    return read_splits(((split, None) for split in plan.splits), **how)


def check_cuts(
    draw: random.Random, path: Path, data: bytes, files: Files, expected: Any, **how: Any
) -> None:
    """Read the file whole and in tiny splits and blocks, plain and compressed."""
    for content in (data, gzip.compress(data)):
        path.write_bytes(content)
        assert read(files, **how) == expected, data
        with pytest.MonkeyPatch.context() as patch:
            shrink(patch, draw.randint(4, 60), draw.randint(1, 50))
            patch.setattr(line_endings, "BACKWARDS_BYTES_MIN", draw.choice([4, 16, 64]))
            patch.setattr(csv_batches, "BATCH_LINES", draw.randint(1, 9))
            assert read(files, **how) == expected, data
            assert read_splits(blocks(describe_input(files), path.parent), **how) == expected, data


def hostile_cell(draw: random.Random, separator: str) -> str:
    if draw.random() < 0.5:
        return draw.choice(["", "a", '32"', 'a""', 'a "b" c', 'x"""', ' "a', "ポ", 'ポ"'])
    parts = draw.choices(["a", '""', "\n", "\n", separator, " ", "ポ"], k=draw.randint(0, 5))
    return f'"{"".join(parts)}"'


@pytest.mark.parametrize("seed", range(60))
def test_csv_rows_match_csv_module_for_any_split_boundaries(tmp_path: Path, seed: int) -> None:
    draw = random.Random(seed)
    separator = draw.choice([",", ";", "\t", "|", ", "])
    # In cp932, the last byte of ポ is the same as "|".
    encoding = draw.choice(["utf-8", "utf-8-sig", "utf-16", "cp932"])
    table = [[hostile_cell(draw, separator) for _ in range(3)] for _ in range(25)]
    # With this separator, a quote after the space would start a quoted field.
    if separator == ", ":
        table = [[cell.replace(' "a', 'b "a', cell[:1] == " ") for cell in row] for row in table]
    text = "".join(separator.join(row) + "\n" for row in [["x", "y", "z"], *table])
    text = text.replace("\n", draw.choice(["\n", "\r\n"]))
    reader = csv.reader(
        io.StringIO(text), delimiter=separator[0], skipinitialspace=separator == ", "
    )
    ends = [(reader.line_num, row) for row in reader]
    expected = [
        (start, dict(zip("xyz", row, strict=True)))
        for (start, _), (_, row) in pairwise(ends)
        if any(row)
    ]
    data = text.encode(encoding)
    path = tmp_path / "a.csv"
    check_cuts(draw, path, data, Csv(path, encoding=encoding, quotes=True), expected)


@pytest.mark.parametrize("seed", range(70))
@pytest.mark.long
def test_bad_rows_do_not_depend_on_split_boundaries(tmp_path: Path, seed: int) -> None:
    draw = random.Random(seed)
    pieces = [b"a", b'"', b'"', b",", b",", b"\n", b"\n", b"\r", b"\xff", b" ", b"\xef\xbb\xbf"]
    data = b"x,y\n" + b"".join(draw.choices(pieces, k=150)) + b'\nend"\n1,2\n'
    path = tmp_path / "a.csv"
    path.write_bytes(data)
    files = Csv(path, separator=",", quotes=True, skip_lines=0)
    expected = read(files, keep_bad=True)
    assert expected[-1][1] == {"x": "1", "y": "2"}
    assert any(type(row) is Undecodable for _, row in expected)
    check_cuts(draw, path, data, files, expected, keep_bad=True)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
def test_text_and_json_records_do_not_depend_on_split_boundaries(tmp_path: Path, seed: int) -> None:
    draw = random.Random(seed)
    path = tmp_path / "a"
    pieces = ["a", "é", "\n", "\n", "\r\n", "\r", "\n>", "\n//\n", "|", "\u2028", "\ufeff"]
    encoding = draw.choice(["utf-8", "utf-16"])
    text = "a\n" + "".join(draw.choices(pieces, k=120)) + "z"
    data = text.encode(encoding)
    lines = list(enumerate(text.replace("\r\n", "\n").split("\n")))
    check_cuts(draw, path, data, Files(path), lines)
    for how in ({"begin": ">"}, {"separator": "\n\n"}, {"separator": "\n//\n"}, {"separator": "|"}):
        path.write_bytes(data)
        check_cuts(draw, path, data, TextRecords(path, **how), read(TextRecords(path, **how)))
    texts = ['"],["', "1e400", "-0.0", str(2**70), str(-(2**63) - 1), "1.10e2", '{"a":1,"a":[2]}']
    values = draw.choices([*texts, '"\\ud83d"', '"\u2028"', "[{}]"], k=40)
    expected = list(enumerate(map(json.loads, values)))
    check_cuts(draw, path, "\n".join(values).encode(encoding), JsonLines(path), expected)
    array = "[" + draw.choice([",", " ,\n"]).join(values) + "]"
    check_cuts(draw, path, array.encode(encoding), JsonArray(path), expected)


def test_ignored_invalid_bytes_do_not_shift_record_boundaries(tmp_path: Path) -> None:
    path = tmp_path / "a"
    files = TextRecords(path, begin="[^ ]", errors="ignore")
    expected = [(2 * number, "a\n b") for number in range(30)]
    check_cuts(random.Random(0), path, b"a\n\xff b\n" * 30, files, expected)


def test_a_sample_ends_with_a_whole_row(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("x,y\n" + '1,"a\nb"\n' * 5)
    [block] = read_file_blocks(describe_input(Csv(path)), 1)
    for size_bytes in range(1, 30):
        assert block.records(size_bytes)[-1][1] == {"x": "1", "y": "a\nb"}


@pytest.mark.parametrize("row", ["1,radio\n", '1,"Main Street\nRome"\n', '"1",""\n'])
def test_planning_splits_reads_ordinary_file_only_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, row: str
) -> None:
    path = tmp_path / "a.csv"
    path.write_text("x,y\n" + row * (4_000_000 // len(row)))
    shrink(monkeypatch, 500_000, 4096)
    sizes: list[int] = []
    read_at = OpenFile.read_at

    def counted(file: OpenFile, offset: int, size: int) -> bytes:
        sizes.append(size)
        return read_at(file, offset, size)

    monkeypatch.setattr(OpenFile, "read_at", counted)
    assert len(plan_file_splits(describe_input(Csv(path)), 2).splits) >= 8
    assert (
        sum(sizes) < 4_500_000 + SAMPLE_POSITIONS * SAMPLE_BYTES_PER_POSITION
    )  # encoding detection reads an additional sample
