"""Checks that the programs of the ``speed/databases`` benchmark agree on a tiny input."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from mysql_server import PROGRAM_VARIABLES
from postgres_server import PROGRAMS_VARIABLE, needs_postgres

RUN = Path(__file__).parents[2] / "benchmarks/run.py"

pytestmark = [pytest.mark.slow, pytest.mark.linux, needs_postgres]


@pytest.mark.parametrize(
    ("database", "programs"),
    [
        ("postgresql", "Source flat_map Sql cursor to_sql pandas COPY key to_sql sparse full"),
        ("mariadb", "to_sql pandas key to_sql sparse full"),
        ("sqlite", "to_sql pandas key to_sql sparse full"),
    ],
    ids=["postgresql", "mariadb", "sqlite"],
)
def test_all_programs_give_the_same_results_as_their_baselines(database, programs):
    mariadb_folder = os.path.dirname(os.environ[PROGRAM_VARIABLES["mariadb"]])
    path = os.pathsep.join([os.environ[PROGRAMS_VARIABLE], os.environ["PATH"], mariadb_folder])
    command = [sys.executable, RUN, "speed/databases", "--rows", "200", "--rounds", "1"]
    command += "--databases", database
    done = subprocess.run(command, env=os.environ | {"PATH": path}, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    names = [line.split()[2] for line in done.stdout.splitlines()[2:]]
    assert names == programs.split()
