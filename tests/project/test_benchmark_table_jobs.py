"""Checks the answers and tables of the ``table_jobs/compare`` benchmark on tiny inputs."""

import subprocess
import sys
import venv
from pathlib import Path

import pytest
from shared_servers import inline_server, server  # noqa: F401

from table_jobs import data, with_loops, with_map_reduce
from table_jobs.questions import QUESTIONS

pa = pytest.importorskip("pyarrow")
pq = pytest.importorskip("pyarrow.parquet")
answers = pytest.importorskip("table_jobs.answers")

RUN = Path(__file__).parents[2] / "benchmarks/run.py"


def answer_with_loop(name, folder):
    """Return the folders with the tables and with the loop's answer."""
    tables = data.ensure_tables(name, folder, scale=0.003)
    with_loops.run(name, tables, folder / name)
    return tables, folder / name


@pytest.mark.long
@pytest.mark.parametrize("name", QUESTIONS)
def test_pipeline_matches_loop(name, server, tmp_path):  # noqa: F811
    tables, expected = answer_with_loop(name, tmp_path)
    assert len(pq.read_table(expected)) >= 30
    with_map_reduce.build_pipeline(server, name, tables).save(tmp_path / "answer", "parquet")
    assert answers.are_equal(tmp_path / "answer", expected)


def test_a_tenth_of_the_left_keys_have_no_match(tmp_path):
    big, inner, left = (pq.read_table(answer_with_loop(n, tmp_path)[1]) for n in ("j5", "j2", "j3"))
    assert (len(big), len(left)) == (2700, 3000)
    assert 0 < left["v2"].null_count == len(left) - len(inner)


@pytest.mark.parametrize(
    ("columns", "is_equal"),
    [
        ({"key": [2.0, 1.0], "value": [None, 0.5 + 1e-12]}, True),
        ({"key": [1, 2], "value": [0.5001, None]}, False),
        ({"key": [1, 2], "value": [float("nan"), None]}, False),
        ({"key": [1, 2], "value": [0.5, 0.0]}, False),
        ({"key": [1, 2], "value": [None, 0.5]}, False),
        ({"key": [1, 3], "value": [0.5, None]}, False),
        ({"key": [1, 2.5], "value": [0.5, None]}, False),
        ({"key": [1, 2], "other": [0.5, None]}, False),
        ({"key": [1], "value": [0.5]}, False),
    ],
)
def test_comparison_ignores_only_order_types_and_rounding(columns, is_equal, tmp_path):
    pq.write_table(pa.table({"key": [1, 2], "value": [0.5, None]}), tmp_path / "expected")
    pq.write_table(pa.table(columns), tmp_path / "answer")
    assert answers.are_equal(tmp_path / "answer", tmp_path / "expected") is is_equal


@pytest.mark.long
@pytest.mark.linux
def test_runner_prints_means_and_skips_missing_contender(tmp_path):
    venv.create(tmp_path, symlinks=True)
    flags = "--scale 0.002 --rounds 1 --questions j2 --contenders loop map-reduce dask"
    python = tmp_path / "bin/python"
    command = [sys.executable, RUN, "table_jobs/compare", *flags.split(), "--peers-python", python]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    lines = done.stdout.splitlines()
    assert f"Skipped dask: dask is not installed in {python}" in lines
    assert lines[-3] == "| our wall time | of loop |"
    assert lines[-1].startswith("| joins (1 of 5) | ")


@pytest.mark.posix
def test_means_divide_our_time_and_omit_a_contender_that_failed():
    from lib.usage import Run
    from table_jobs import compare

    seconds = {
        "g1": {"loop": 1, "map-reduce": 2, "dask": 4},
        "g2": {"loop": 1, "map-reduce": 8},
        "brc_parse": {"loop": 4, "map-reduce": 1, "dask": 2},
    }
    results = {
        question: {name: Run(wall_s, 0) for name, wall_s in times.items()}
        for question, times in seconds.items()
    }
    assert list(compare.format_means(["loop", "map-reduce", "dask"], results)) == [
        "| our wall time | of loop | of dask.bag |",
        "| --- | --- | --- |",
        "| group questions (2 of 10) | 4.00 | – |",
        "| 1BRC with `map(parse)` | 0.25 | 0.50 |",
    ]
