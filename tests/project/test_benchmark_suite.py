"""Checks the results and tables of ``scripts/benchmark`` on tiny inputs."""

import math
import os
import subprocess
import sys
from pathlib import Path

import pytest

from suite import answers, by_hand, table
from suite.workloads import WORKLOADS

ROOT = Path(__file__).parents[2]


def benchmark(folder, *flags):
    return subprocess.run(
        [ROOT / "scripts/benchmark", "--no-install", "--scale=0.001", "--rounds=1", *flags],
        # A benchmark that gets a MapReduceWarning fails.
        env={**os.environ, "PYTHON": sys.executable, "PYTHONWARNINGS": "error::UserWarning"},
        cwd=folder,
        capture_output=True,
        text=True,
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "names",
    [
        pytest.param(["sort", "revenue", "latest", "ready-log"], id="some"),
        pytest.param(list(WORKLOADS), id="all", marks=pytest.mark.slow),
    ],
)
def test_handwritten_and_map_reduce_results_are_equal(tmp_path, names):
    flags = "--contenders", "by-hand", "map-reduce", "--workloads", *names
    done = benchmark(tmp_path, "--data", "inputs", *flags)
    assert done.returncode == 0, done.stderr
    rows = [line.split(" | ") for line in done.stdout.splitlines() if "`" in line]
    assert [row[1] for row in rows] == [f"`{name}`" for name in names]
    assert "–" not in done.stdout


@pytest.mark.long
def test_wrong_result_fails_run_and_gets_no_timing(tmp_path):
    peer = tmp_path / "peer"
    peer.write_text(  # This fake competitor runs the wrong job.
        f'#!/bin/sh\n[ "$1" = -c ] || exec "{sys.executable}" "$1" by_hand date-keys "$4" "$5"\n'
    )
    peer.chmod(0o755)
    flags = "--workloads", "int-keys", "--contenders", "by-hand", "duckdb"
    done = benchmark(tmp_path, "--data", "inputs", "--peers-python", peer, *flags)
    assert done.returncode == 1
    assert "Failed: int-keys, DuckDB: only one of the answers has the key" in done.stderr
    assert "| range |  |  | – |" in done.stdout


@pytest.mark.parametrize("parts", [1, 2, 3, 7, 40])
@pytest.mark.parametrize("has_header", [False, True])
def test_handwritten_file_splits_cover_each_line_once(tmp_path, monkeypatch, parts, has_header):
    monkeypatch.setattr(by_hand, "PARTS", parts)
    monkeypatch.setattr(by_hand, "BLOCK_BYTES", 4)
    lines = ["names", "a", "", "a longer line", "é", "no line end"]
    path = tmp_path / "lines.txt"
    path.write_bytes("\n".join(lines).encode())
    read = [line for part in range(parts) for line in by_hand.lines_of(path, part, has_header)]
    assert read == lines[has_header:]


def test_float_rounding_differences_are_accepted_only_if_allowed():
    expected, close = {"a": {"mean": 0.3}}, {"a": {"mean": math.nextafter(0.3, 1)}}
    answers.check(close, expected, is_exact=False)
    with pytest.raises(ValueError, match="its result for 'a'"):
        answers.check(close, expected, is_exact=True)
    for wrong, right in ((0.300001, 0.3), (10**12 + 1, 10**12)):
        with pytest.raises(ValueError, match="its result for 'a'"):
            answers.check({"a": wrong}, {"a": right}, is_exact=False)


def test_builtin_workloads_are_excluded_from_main_geometric_mean():
    seconds = {
        "words": {"by hand": 4, "map-reduce": 1, "DuckDB": 2},
        "sort": {"by hand": 2, "map-reduce": 2},
        "ready-sum": {"by hand": 4, "map-reduce": 1, "DuckDB": 0.5},
    }
    lines = table.tables(seconds, ["by hand", "map-reduce", "DuckDB"])
    assert [line for line in lines if line.startswith(("| **", "| range"))] == [
        "| **geometric mean** |  |  | **0.50** | – |",
        "| range |  |  | 0.25 to 1.00 | – |",
        "| **geometric mean** |  |  | **8.00** | **2.00** |",
        "| range |  |  | 8.00 to 8.00 | 2.00 to 2.00 |",
    ]
