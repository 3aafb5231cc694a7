"""Checks the results and tables of the ``classics/compare`` benchmark on tiny inputs."""

import subprocess
import sys
from pathlib import Path

import pytest
from shared_servers import inline_server, server  # noqa: F401

from classics import data, with_loops, with_map_reduce
from classics.programs import INPUTS, LONG_SCALES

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
    lines = done.stdout.splitlines()
    assert lines.count("| program | loop, s | map-reduce |") == 2
    assert sum(line.startswith("| **geometric mean** |  | **") for line in lines) == 2
    assert lines[-1].startswith("sessions  ")


@pytest.mark.posix
def test_table_has_ratios_to_loop_and_omits_mean_after_failure():
    from classics import compare

    seconds = {
        "stripes": {"loop": 2, "ring": 4, "embedded": 1, "spark": 6},
        "triangles": {"loop": 4, "ring": 2, "embedded": 8},
    }
    assert list(compare.format_table(["loop", "ring", "embedded", "spark"], seconds)) == [
        "| program | loop, s | map-reduce | PySpark | ring |",
        "| --- | --- | --- | --- | --- |",
        "| `stripes` | 2.00 | 0.50 | 3.00 | 2.00 |",
        "| `triangles` | 4.00 | 2.00 | – | 0.50 |",
        "| **geometric mean** |  | **1.00** | – | **1.00** |",
        "| range |  | 0.50 to 2.00 | – | 0.50 to 2.00 |",
    ]


@pytest.mark.long
@pytest.mark.linux
def test_long_size_multiplies_the_scale_of_four_programs(tmp_path):
    flags = f"--long --scale 0.001 --rounds 1 --contenders loop --data {tmp_path}"
    subprocess.run([sys.executable, RUN, "classics/compare", *flags.split()], check=True)
    expected = {f"{INPUTS[name]}-{scale / 1000:g}" for name, scale in LONG_SCALES.items()}
    assert {path.name for path in tmp_path.iterdir()} == expected
