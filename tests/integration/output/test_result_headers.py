"""Named, nested and empty results, as CSV and as tables."""

from __future__ import annotations

import gzip
from dataclasses import dataclass
from typing import NamedTuple

import pandas as pd
import pytest
from pyarrow import parquet

from map_reduce import ServerInterface, reducers
from map_reduce.cli import main
from map_reduce.client.results.alignment import align_parts
from map_reduce.errors import ConfigError, OutputError
from map_reduce.execution.outputs.file_writers import open_file_writer
from map_reduce.writers.arrow_table import build_table
from map_reduce.writers.columns import JOB
from map_reduce.writers.formats import result_encoder
from map_reduce.writers.items import items_to_table


@dataclass(frozen=True)
class Sale:
    amount: int
    product: str


class Place(NamedTuple):
    city: str
    year: int


@pytest.fixture(scope="module")
def server():
    with ServerInterface("inline", quiet=True) as server:
        yield server


def start(server, results, save_as=""):
    return server.startup(
        results, lambda *pair: [pair], lambda _, values: values[0], sort=True, save_as=save_as
    )


def text_of(paths):
    return "".join(
        (gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()).decode()
        for path in paths
    )


@pytest.mark.parametrize("save_as", ["", "csv.gz"])
@pytest.mark.parametrize(
    ("results", "header", "text"),
    [
        (
            {"a": None, "b": {"n": 1, "key": "=x"}, "c": {"tags": [1], "n": "2\n3"}},
            None,
            'key,n,value_key,tags\na,,,\nb,1,\'=x,\nc,"2\n3",,[1]\n',
        ),
        ({"a": Sale(1, "tea")}, None, "key,amount,product\na,1,tea\n"),
        ({"a": Sale(1, "tea")}, False, "a,1,tea\n"),
        ({Place("a", 1): 2}, None, "a,1,2\n"),
        ({Place("a", 1): 2}, True, "city,year,value\na,1,2\n"),
        ({"a": [1], "b": [2, 3]}, None, "a,1\nb,2,3\n"),
        ({"a": [1], "b": [2, 3]}, ["x", "y", "z"], "x,y,z\na,1,\nb,2,3\n"),
        ({"a": [(1, "x")]}, None, 'a,"[1, ""x""]"\n'),
        ({}, ["x", "y", "z"], "x,y,z\n"),
        ({}, True, "key,value\n"),
    ],
)
@pytest.mark.sampled
def test_job_saves_csv_with_expected_header(server, tmp_path, save_as, results, header, text):
    job = start(server, results, save_as)
    assert text_of(job.save(tmp_path / "out", save_as or "csv", header=header)) == text


def test_empty_result_is_saved_with_csv_header(server, tmp_path):
    assert text_of(start(server, {}, "csv").save(tmp_path, header=["x", "y"])) == "x,y\n"


def test_per_key_files_each_have_all_columns(server, tmp_path):
    paths = start(server, {"a": {"x": 1}, "b": {"y": 2}}).save(tmp_path, "csv", by=str)
    assert [path.read_text() for path in paths] == ["key,x,y\na,1,\n", "key,x,y\nb,,2\n"]


def test_files_from_different_tasks_get_same_columns(tmp_path):
    def write(name, *values):
        writer, path = open_file_writer("csv", JOB, tmp_path / name, digests=False), tmp_path / name
        writer.keys += [name] * len(values)
        writer.values += [result_encoder("csv")(name, value) for value in values]
        part = writer.finish()
        path.write_bytes(part.inline)
        return path, part

    files = dict([write("a", None), write("b", {"x": 1}), write("c", {"y": 2, "x": 3})])
    align_parts(files, "csv", None, JOB)
    assert text_of(files) == "key,x,y\na,,\nkey,x,y\nb,1,\nkey,x,y\nc,3,2\n"
    with pytest.raises(OutputError, match="without save_as"):
        align_parts(dict([write("d", 1, (2, 3))]), "csv", True, JOB)


def test_invalid_header_is_rejected_and_results_are_kept(server, tmp_path):
    job = start(server, {"a": 1})
    for format, header, why in [
        ("csv", ["x"], "2 columns"),
        ("csv", "x,y", "a list of names"),
        ("csv", ["x", "x"], "must be unique"),
        ("jsonl", True, "only CSV"),
    ]:
        with pytest.raises(ConfigError, match=why):
            job.save(tmp_path, format, header=header)
    assert text_of(job.save(tmp_path, "csv", header=["x", "y"])) == "x,y\na,1\n"


@pytest.mark.parametrize(
    ("items", "header", "text"),
    [
        ([("a", 1)], True, "key,value\na,1\n"),
        ([("a", 1)], ["x", "y"], "x,y\na,1\n"),
        ([("a", 1)], False, "a,1\n"),
        ([], ["x", "y"], "x,y\n"),
    ],
)
def test_pipeline_saves_csv_with_expected_header(server, tmp_path, items, header, text):
    pipeline = server.read(items)
    assert text_of(pipeline.save(tmp_path / "tasks", "csv", header=header)) == text
    assert text_of(pipeline.start().save(tmp_path / "here", "csv", header=header)) == text


@pytest.mark.long
def test_cli_writes_header(tmp_path):
    (tmp_path / "a.txt").write_text("a a\n")
    command = ["run", str(tmp_path / "a.txt"), "--map", "words", "--reduce", "sum"]
    assert main([*command, "--output", str(tmp_path / "out"), "--write-header", "word,n"]) == 0
    assert text_of((tmp_path / "out").glob("part-*")) == "word,n\na,2\n"


@pytest.mark.parametrize("save_as", ["", "parquet"])
def test_top_tuples_are_saved_as_parquet_structs(server, tmp_path, save_as):
    sales = [("a", (1, "x")), ("a", (3, "y")), ("a", (2, "z"))]
    job = server.startup(sales, lambda _, pair: [pair], reducers.top(2), save_as=save_as)
    job.save(tmp_path / "top", "parquet")
    best = [{"field_0": 3, "field_1": "y"}, {"field_0": 2, "field_1": "z"}]
    assert parquet.read_table(tmp_path / "top").to_pylist() == [{"key": "a", "value": best}]


def test_empty_result_gives_dataframe_with_given_columns(server):
    frame = start(server, {}).to_pandas(["x", "y", "z"])
    assert ([*frame.columns], len(frame)) == (["x", "y", "z"], 0)


@pytest.mark.parametrize(
    ("values", "columns"),
    [
        ([Sale(1, "x"), None], {"amount": [1, None], "product": ["x", None]}),
        ([[Sale(1, "x")], []], {"value": [[{"amount": 1, "product": "x"}], []]}),
        ([[Place("x", 1)], []], {"value": [[{"city": "x", "year": 1}], []]}),
        ([[(1, "x")], []], {"value": [[{"field_0": 1, "field_1": "x"}], []]}),
        ([[(1, 2)], []], {"value": [[[1, 2]], []]}),
        ([1, pd.NA], {"value": [1, None]}),
        ([pd.NaT, pd.Timestamp(2024, 1, 2)], {"value": [None, pd.Timestamp(2024, 1, 2)]}),
        ([-1, 2**64 + 1], {"value": [-1, 2**64 + 1]}),
    ],
)
def test_jobs_and_pipelines_build_same_table_columns(values, columns):
    expected = {"key": [0, 1], **columns}
    assert build_table([0, 1], values).to_pydict() == expected
    assert items_to_table(enumerate(values)).to_pydict() == expected
