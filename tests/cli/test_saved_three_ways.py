"""Compares the files that a job, a pipeline and the CLI save for the same data."""

from __future__ import annotations

import gzip
from pathlib import Path
from typing import get_args, get_type_hints

import pytest
from pyarrow import parquet

from map_reduce import Csv, maps, reducers
from map_reduce.messages import OutputPart
from map_reduce.writers.formats import FORMATS, TASK_FORMATS

pytestmark = pytest.mark.long

SUMS = "sales.csv --map \"fields('city', number='amount')\" --sort"


@pytest.fixture(autouse=True)
def sales(working_folder):
    Path("sales.csv").write_text("city,amount\nRome,10\nOslo,20\nRome,5\n")


def read(path):
    if path.suffix == ".parquet":
        return [str(row) for row in parquet.read_table(path).to_pylist()]
    data = path.read_bytes()
    return (gzip.decompress(data) if path.suffix == ".gz" else data).decode().splitlines()


def saved(folder):
    """Return the suffixes and the rows. The number of files can vary, so a header counts once."""
    paths = sorted(Path(folder).iterdir())
    rows = dict.fromkeys(row for path in paths for row in read(path))
    return {"".join(path.suffixes) for path in paths}, [*rows]


@pytest.mark.parametrize(
    ("format", "expected"),
    [
        ("csv", ["key,value", "Oslo,20", "Rome,15"]),
        ("parquet", ["{'key': 'Oslo', 'value': 20}", "{'key': 'Rome', 'value': 15}"]),
    ],
)
def test_job_pipeline_and_cli_save_identical_files(shared_server, shell, format, expected):
    header = FORMATS[format].has_header
    sums = Csv("sales.csv"), maps.fields("city", number="amount"), reducers.sum
    shared_server.startup(*sums, sort=True).save("job", format, header=header)
    shared_server.read([("Oslo", 20), ("Rome", 15)]).save("pipeline", format)
    flags = f"--reduce sum --format {format} {'--write-header' * header}"
    shell(f"{SUMS} {flags} --where True --output shell")
    files = {f".{format}"}, expected
    assert saved("job") == saved("pipeline") == saved("shell") == files


@pytest.mark.parametrize(
    "flags",
    [
        "--reduce sum",
        "--reduce sum --format text",
        "--reduce sum --format csv",
        "--reduce count,sum --format csv.gz",
        "--reduce collect --write-header city,first,second",
        "--reduce 'lambda key, values: (len(values), sum(values))' --format parquet",
    ],
)
def test_filter_does_not_change_file_format(shell, flags):
    shell(f"{SUMS} {flags} --output all")
    shell(f"{SUMS} {flags} --output filtered --where True")
    assert saved("filtered") == saved("all") != (set(), [])


@pytest.mark.parametrize(
    ("flags", "expected"),
    [("--format parquet", ({".parquet"}, [])), ("--write-header", ({".csv"}, ["key,value"]))],
)
def test_filter_that_matches_nothing_still_saves_empty_output(shell, flags, expected):
    shell(f"{SUMS} --reduce sum {flags} --where False --output none")
    assert saved("none") == expected


def test_value_column_is_renamed_if_it_has_same_name_as_key(shell):
    assert shell("sales.csv --key city --value city --head 1 --csv").startswith("city,value_city\n")


def test_messages_and_manual_list_every_format():
    assert {*get_args(get_type_hints(OutputPart)["form"])} == {"", *TASK_FORMATS}
    manual = (Path(__file__).parents[2] / "docs/reference/saved-files.md").read_text()
    assert [name for name in FORMATS if f"\n| `{name}`" not in manual] == []


PAIRS = [("=a", "x;y"), ("b", 'ü "c"')]


@pytest.mark.parametrize(
    ("format", "of_job", "of_pipeline"),
    [
        ("jsonl", '["=a", "x;y"]\n["b", "ü \\"c\\""]\n', '["=a","x;y"]\n["b","ü \\"c\\""]\n'),
        ("text", '=a\tx;y\nb\tü "c"\n', None),
        ("lines", 'x;y\nü "c"\n', None),
        ("csv.gz", '\'=a,"x;y"\nb,"ü ""c"""\n', 'key,value\n\'=a,"x;y"\nb,"ü ""c"""\n'),
        ("csv-raw", '=a,"x;y"\nb,"ü ""c"""\n', 'key,value\n=a,"x;y"\nb,"ü ""c"""\n'),
    ],
)
def test_tasks_and_script_write_expected_bytes(shared_server, format, of_job, of_pipeline):
    def text(paths):
        [data] = filter(None, (path.read_bytes() for path in paths))
        return (gzip.decompress(data) if format.endswith(".gz") else data).decode()

    for save_as in ("", format):
        functions = lambda _, pairs: pairs, reducers.first
        job = shared_server.startup([PAIRS], *functions, sort=True, save_as=save_as)
        assert text(job.save(f"job{save_as}", format, single_file=True)) == of_job
        if of_pipeline:
            run = shared_server.read([PAIRS]).flat_map(list).start(save_as=save_as)
            assert text(run.save(f"pipeline{save_as}", format)) == of_pipeline
