"""Checks that the programs of the ``speed/databases`` benchmark agree on a tiny input."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from postgres_server import PROGRAMS_VARIABLE, needs_postgres

RUN = Path(__file__).parents[2] / "benchmarks/run.py"

pytestmark = [pytest.mark.slow, pytest.mark.linux, needs_postgres]


def test_all_programs_give_the_same_results_as_their_baselines():
    path = os.pathsep.join([os.environ[PROGRAMS_VARIABLE], os.environ["PATH"]])
    command = [sys.executable, RUN, "speed/databases", "--rows", "200", "--rounds", "1"]
    done = subprocess.run(command, env=os.environ | {"PATH": path}, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    names = [line.split()[1] for line in done.stdout.splitlines()[2:]]
    assert names == ["Source", "flat_map", "Sql", "cursor", "to_sql", "pandas"]
