"""Warnings about escaped CSV cells, ``top`` of counts, and folders named like other formats."""

import warnings
from pathlib import Path

import pytest
from one_folder import module_folder, working_folder  # noqa: F401  # fixtures

from map_reduce import Csv, Files, Options, reducers
from map_reduce.errors import ConfigError

CONTACTS = [{"id": n % 2, "phone": f"=155501{n:02}"} for n in range(4)]

pytestmark = pytest.mark.usefixtures("working_folder")


def list_warnings(action):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        action()
    return [str(warning.message) for warning in caught]


def start_job(server, **options):
    return server.startup(CONTACTS, lambda _, row: [(row["phone"], row)], reducers.first, **options)


def read_twice(server):
    return server.read(CONTACTS).concat(server.read(CONTACTS))


def save_fetched(server, path, format):
    handle = read_twice(server).start()
    handle.result()
    handle.save(path, format)


SAVES = {
    "folder": lambda server, *target: read_twice(server).save(*target),
    "single": lambda server, *target: read_twice(server).save(*target, single_file=True),
    "partitions": lambda server, *target: read_twice(server).save(*target, partition_by="id"),
    "sorted": lambda server, *target: read_twice(server).sort("id").save(*target),
    "handle": lambda server, *target: read_twice(server).start().save(*target),
    "fetched": save_fetched,
    "save_as": lambda server, path, format: read_twice(server).start(save_as=format).save(path),
    "job": lambda server, *target: start_job(server).save(*target),
    "job by key": lambda server, *target: start_job(server).save(*target, by=str),
    "job save_as": lambda server, path, format: start_job(server, save_as=format).save(path),
}


@pytest.mark.parametrize("workers", [False, pytest.param(True, marks=pytest.mark.workers)])
@pytest.mark.parametrize("how", SAVES)
def test_escaped_cells_cause_one_warning_per_run(server, how, workers):
    for path in "first", "second":
        [warning] = list_warnings(lambda path=path: SAVES[how](server, path, "csv"))
        assert "'=155501" in warning
        assert 'format="csv-raw"' in warning
    assert list_warnings(lambda: SAVES[how](server, "raw", "csv-raw")) == []


@pytest.mark.long
@pytest.mark.workers
def test_cached_run_warns_about_escaped_cells_too(read):
    rows = read(CONTACTS, options=Options(cache=True)).map(dict)
    for path in "a.csv", "b.csv":
        [warning] = list_warnings(lambda path=path: rows.save(path))
        assert "in the column 'phone'" in warning


@pytest.mark.parametrize(
    ("row", "count"),
    [({"@id": 1}, 1), ({"@id": "=1"}, 1), ({"a": "-1.5", "b": -1, "c": "-", "d": "'=1"}, 0)],
)
def test_only_changed_cells_and_names_cause_a_warning(read, row, count):
    assert len(list_warnings(lambda: read([row]).save("a.csv"))) == count


@pytest.mark.parametrize(
    "then", [lambda counts: counts, lambda counts: counts.filter(bool).persist()]
)
def test_top_of_counts_needs_a_key(read, then):
    words = read(["a", "a", "b"])
    counts = then(words.count_by())
    with pytest.raises(ConfigError, match=r"top\(1, key=1\)"):
        counts.top(1)
    assert counts.top(1, key=1) == [("a", 2)]
    swapped = counts.map(lambda pair: pair[::-1])
    assert list_warnings(lambda: (counts.top(1, key=0), swapped.top(1), words.top(1))) == []


@pytest.mark.parametrize("how", ["folder", "handle", "job"])
def test_folder_named_like_another_format_needs_a_format(server, how):
    with pytest.raises(ConfigError, match="pass format="):
        SAVES[how](server, "REPORT.XLSX/", "")
    for path, format in ("report.xlsx", "jsonl"), ("run-1.2", ""), ("a.xlsx/out", ""):
        SAVES[how](server, path, format)
        assert {file.suffix for file in Path(path).iterdir()} == {".jsonl"}


def test_count_rejects_only_a_csv_path_that_is_read_as_lines(read):
    for name in "counted.csv", "counted.txt":
        Path(name).write_text("id,city\n1,Rome\n2,Oslo\n")
    with pytest.raises(ConfigError, match=r"write read\(Csv"):
        read("counted.csv").count()
    inputs = Csv("counted.csv"), Files("counted.csv"), "counted.txt"
    assert [read(data).count() for data in inputs] == [2, 3, 3]
