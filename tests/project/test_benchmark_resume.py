"""Checks the results, call counts and table of the ``speed/resume`` benchmark on tiny inputs."""

import subprocess
import sys
from pathlib import Path

import pytest

RUN = Path(__file__).parents[2] / "benchmarks/run.py"

pytestmark = [pytest.mark.long, pytest.mark.linux]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "rows"),
    [
        ("text", "usual tuned map"),
        pytest.param("dict", "tuned pipeline map-ring", marks=pytest.mark.slow),
        pytest.param("dataclass", "tuned map pipeline-ring", marks=pytest.mark.slow),
    ],
)
def test_all_programs_give_same_results_and_cache_them(kind, rows, monkeypatch):
    # The benchmark counts files, so stop the ring from keeping these few results in memory.
    monkeypatch.setenv("MR_MEMORY_BLOCKS_MB_MAX", "0")
    flags = f"--items 200 --rounds 1 --kind {kind} --rows {rows}".split()
    done = subprocess.run(
        [sys.executable, RUN, "speed/resume", *flags], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    table = [line.strip("| ").split(" | ") for line in done.stdout.splitlines() if "|" in line][2:]
    assert [cells[1] for cells in table] == rows.split() * 3
    assert all(float(cells[-1]) >= 0.2 for cells in table), "the cache holds 200 answers of 1 kB"
