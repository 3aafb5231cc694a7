"""Names that end with ``.json`` and ``.tsv`` get those formats."""

import csv
import gzip
import json
import math
from decimal import Decimal

import pytest

from map_reduce import Csv, JsonArray, JsonLines, reducers
from map_reduce.errors import ConfigError, MapReduceError
from map_reduce.writers.formats import item_encoder

TEXTS = ["a,b;c", 'x\t"y",\n]', "+47 22 00 00 00", "+1 (555) 010-0100", "-1 200,50 €", "+5", ""]
ROWS = [{"id": str(n % 2), "text": text} for n, text in enumerate(TEXTS)]


def load(paths):
    """Read the files with the standard library."""
    rows = []
    for path in paths:
        opener = gzip.open if path.suffix == ".gz" else open
        with opener(path, "rt", encoding="utf-8", newline="") as file:
            rows += (
                json.load(file) if ".json" in path.name else csv.DictReader(file, delimiter="\t")
            )
    return rows


@pytest.mark.parametrize("workers", [False, pytest.param(True, marks=pytest.mark.workers)])
@pytest.mark.parametrize("name", ["a.json", "a.json.gz", "a.tsv", "a.tsv.gz"])
def test_rows_can_be_read_back(server, tmp_path, name, workers):
    reader = JsonArray if "json" in name else Csv
    rows = server.read(ROWS[:3]).concat(server.read(ROWS[3:]))
    for number, options in enumerate([{"single_file": True}, {"rows_per_file": 2}, {}]):
        path = tmp_path / f"{number}{name}"
        assert load(rows.save(path, **options)) == ROWS
        assert server.read(reader(path)).collect() == ROWS
    more = [{"text": "a\tb", "id": "2"}]
    assert load(server.read(more).save(path, mode="append")) == more
    assert server.read(reader(path)).collect() == ROWS + more


def test_empty_result_is_an_empty_array(server, tmp_path):
    assert load(server.read([]).save(tmp_path / "a.json", single_file=True)) == []
    server.read([]).save(tmp_path / "b.json")
    server.read(ROWS).save(tmp_path / "b.json", mode="append")
    assert load(sorted((tmp_path / "b.json").iterdir())) == ROWS


@pytest.mark.parametrize("in_tasks", [False, True])
def test_job_saves_both_formats(server, tmp_path, in_tasks):
    for format, expected in ("json", [["k", {"n": 1}]]), ("tsv", [{"key": "k", "n": "1"}]):
        save_as = format if in_tasks else ""
        job = server.startup([1], lambda _, n: [("k", {"n": n})], reducers.first, save_as=save_as)
        assert load(job.save(tmp_path / f"a.{format}", single_file=True)) == expected


@pytest.mark.parametrize("name", ["a.json", "a.tsv", "a.xlsx"])
def test_folder_of_an_earlier_release_keeps_its_json_lines(server, tmp_path, name):
    (folder := tmp_path / name).mkdir()
    (folder / "part-00000.jsonl").write_text('{"id":"old"}\n')
    server.read(ROWS).save(folder, mode="append")
    assert server.read(JsonLines(folder)).collect() == [{"id": "old"}, *ROWS]


def test_single_file_must_not_contradict_its_format(server, tmp_path):
    with pytest.raises(ConfigError, match=r"ends with \.csv"):
        server.read(ROWS).save(tmp_path / "a.tsv", "csv", single_file=True)
    [path] = server.read([1, 2]).save(tmp_path / "a.json", "jsonl", single_file=True)
    assert path.read_text() == "1\n2\n"


@pytest.mark.parametrize("text", ["=1", "+A1", "-1+cmd|a!b", "+1(SUM(A1))", "@x", "+1\n=1"])
def test_formula_is_still_escaped(text):
    assert item_encoder("tsv")({"a": text})[1] == [f"'{text}"]
    assert item_encoder("tsv-raw")({"a": text})[1] == [text]


@pytest.mark.parametrize(
    ("value", "format", "message"),
    [
        (math.inf, "jsonl", "no infinity"),
        ([Decimal("-Infinity")], "json", "no infinity"),
        ("a\udcff", "parquet", "not valid Unicode"),
    ],
)
def test_value_that_would_change_is_rejected(server, tmp_path, value, format, message):
    with pytest.raises(MapReduceError, match=message):
        server.read([{"a": value}]).save(tmp_path / "out", format)
