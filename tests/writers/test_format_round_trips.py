"""Every output format returns the saved rows, even if the script rewrites the tasks' files."""

import csv
import json
import pickle

import pytest
from pyarrow import parquet
from shared_servers import inline_server, server  # noqa: F401

from map_reduce import reducers
from map_reduce.writers.formats import FORMATS, TASK_FORMATS

# The values contain every common delimiter, and later rows bring new columns.
FIRST = [{"id": "a", "text": 'x,y;z|"q"\tü'}, {"id": "b"}]
SECOND = [{"id": "c", "note": "two\nlines"}, {"text": "p, q", "id": "d"}]
THIRD = [{"note": "r,\ts", "id": "e"}, {"text": "t"}]


def read_csv(path, delimiter=","):
    with open(path, newline="", encoding="utf-8") as file:
        names, *rows = csv.reader(file, delimiter=delimiter)
    return [dict(zip(names, row, strict=True)) for row in rows]


def read_lines(path):
    return path.read_text(encoding="utf-8").splitlines()


def read_pickles(path):
    with open(path, "rb") as file:
        while file.peek():
            yield from dict(pickle.load(file)).items()


READERS = {
    "jsonl": lambda path: map(json.loads, read_lines(path)),
    "text": read_lines,
    "lines": read_lines,
    "csv": read_csv,
    "csv-raw": read_csv,
    "tsv": lambda path: read_csv(path, "\t"),
    "tsv-raw": lambda path: read_csv(path, "\t"),
    "json": lambda path: json.loads(path.read_bytes()),
    "parquet": lambda path: parquet.read_table(path).to_pylist(),
    "pickle": read_pickles,
}
"""A reader for each format, which uses none of the library's code."""


def without_empty_cells(row):
    return {name: cell for name, cell in row.items() if cell} if isinstance(row, dict) else row


def read_saved(target, format):
    paths = [target] if target.is_file() else sorted(target.glob("part-*"))
    return [without_empty_cells(row) for path in paths for row in READERS[format](path)]


def as_items(rows, format):
    return [*map(repr, rows)] if FORMATS[format].takes_only_lines else rows


@pytest.fixture
def read_two_tasks(server):  # noqa: F811
    def read(format):
        return server.read(as_items(FIRST, format)).concat(server.read(as_items(SECOND, format)))

    return read


@pytest.mark.parametrize("single_file", [False, True])
@pytest.mark.parametrize("format", TASK_FORMATS)
def test_ragged_rows_survive_a_save(format, single_file, read_two_tasks, tmp_path):
    paths = read_two_tasks(format).save(tmp_path / "out", format, single_file=single_file)
    assert len(paths) == (1 if single_file else 2)
    assert read_saved(tmp_path / "out", format) == as_items(FIRST + SECOND, format)


@pytest.mark.parametrize("format", TASK_FORMATS)
def test_append_with_reordered_columns_keeps_all_rows(format, server, read_two_tasks, tmp_path):  # noqa: F811
    read_two_tasks(format).save(tmp_path, format)
    server.read(as_items(THIRD, format)).save(tmp_path, format, mode="append")
    assert read_saved(tmp_path, format) == as_items(FIRST + SECOND + THIRD, format)


@pytest.mark.parametrize("format", [name for name in TASK_FORMATS if FORMATS[name].has_header])
def test_header_renames_the_columns_of_ragged_rows(format, read_two_tasks, tmp_path):
    names = {"id": "a,b", "text": "c\td", "note": "e"}
    read_two_tasks(format).save(tmp_path, format, header=[*names.values()])
    expected = [{names[name]: cell for name, cell in row.items()} for row in FIRST + SECOND]
    assert read_saved(tmp_path, format) == expected


RESULT_FORMS = {
    "jsonl": lambda key, value: [key, value],
    "json": lambda key, value: [key, value],
    "text": "{}\t{}".format,
    "lines": lambda key, value: value,
    "pickle": lambda key, value: (key, value),
}


@pytest.mark.parametrize("format", FORMATS)
def test_job_results_survive_a_header_an_append_and_a_single_file(format, server, tmp_path):  # noqa: F811
    pairs = [("a,b", 'x;"y"'), ("c", "ü|z")]
    form = RESULT_FORMS.get(format, lambda key, value: {"key": key, "value": value})
    expected = [form(key, value) for key, value in pairs]
    header = ["key", "value"] if FORMATS[format].has_header else None
    job = server.startup(pairs, lambda _, pair: [pair], reducers.first, sort=True)
    job.save(tmp_path / "file", format, header=header, single_file=True)
    assert read_saved(tmp_path / "file", format) == expected
    for _ in range(2):
        job.save(tmp_path / "folder", format, header=header, mode="append")
    assert read_saved(tmp_path / "folder", format) == expected * 2
