"""The benchmark ``classics/compare`` at a tiny scale: its results and its tables, not its times."""

import subprocess
import sys
from pathlib import Path

import pytest
from shared_servers import inline_server, server  # noqa: F401

from classics import data, with_loops, with_map_reduce
from classics.programs import INPUTS

RUN = Path(__file__).parents[2] / "benchmarks/run.py"


@pytest.mark.long
@pytest.mark.parametrize("program", INPUTS)
def test_map_reduce_program_matches_loop(program, server, tmp_path, monkeypatch):  # noqa: F811
    pytest.importorskip("numpy")
    pytest.importorskip("pyarrow")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    path = data.ensure_input(INPUTS[program], tmp_path, scale=0.002)
    expected = getattr(with_loops, program)(path)
    assert expected
    assert data.are_equal(getattr(with_map_reduce, program)(server, path), expected)


@pytest.mark.parametrize("result", [{}, {"a": [1]}, {"a": [2, 0.5]}, {"a": [1, 0.5001]}])
def test_comparison_rejects_different_result(result):
    assert not data.are_equal(result, {"a": [1, 0.5]})


@pytest.mark.long
@pytest.mark.linux
def test_runner_prints_times_memory_and_mean():
    flags = "--scale 0.002 --rounds 1 --programs sessions --contenders loop embedded"
    command = [sys.executable, RUN, "classics/compare", *flags.split()]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    labels = [line.split("  ")[0] for line in done.stdout.splitlines()]
    assert labels.count("sessions") == 3
    assert labels.count("geometric mean of 1") == 2
