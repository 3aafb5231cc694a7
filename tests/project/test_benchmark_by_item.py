"""Checks the call counts of the ``speed/by_item`` benchmark on a tiny input."""

import subprocess
import sys
from pathlib import Path

import pytest

RUN = Path(__file__).parents[2] / "benchmarks/run.py"


@pytest.mark.slow
@pytest.mark.linux
def test_second_run_calls_the_function_only_for_the_new_row():
    command = [sys.executable, RUN, "speed/by_item", "--items", "50", "--rounds", "1"]
    # Two rings would triple the duration.
    command += ["--only", "embedded", "files"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "without the option | 51 |\n| calls of the second run | 1 |" in done.stdout
