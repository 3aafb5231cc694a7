"""The history and the files for ``replay`` do not have a script's arguments."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

ARGUMENT = "plain-looking-argument"
SCRIPT = """
import contextlib, sys
from map_reduce import ServerInterface
with ServerInterface("embedded", slots=1) as server:
    assert server.read([1]).map(lambda _: sys.argv[1:]).collect() == [sys.argv[1:]]
    assert list(server.map(abs, [-1])) == [1]
    with contextlib.suppress(ZeroDivisionError):
        server.read([0]).map(lambda n: 1 / n).collect()
"""


@pytest.mark.long
@pytest.mark.parametrize("program", [["job.py"], ["-m", "job"], ["-c", SCRIPT]], ids=lambda p: p[0])
def test_arguments_are_not_stored(tmp_path, program):
    (tmp_path / "job.py").write_text(SCRIPT)
    state = tmp_path / "state" / "map-reduce"
    # An open dashboard makes the script write a status file.
    (state / "scripts").mkdir(parents=True)
    (state / "scripts" / "looked-at").touch()
    environment = {**os.environ, "XDG_STATE_HOME": str(state.parent)}
    command = [sys.executable, *program, ARGUMENT]
    subprocess.run(command, cwd=tmp_path, env=environment, check=True, timeout=100)
    stored = b"".join(path.read_bytes() for path in state.rglob("*") if path.is_file())
    assert ARGUMENT.encode() not in stored
    assert len([*(state / "replay").iterdir()]) == 1
    if program == ["job.py"]:
        assert any(b"job.py" in path.read_bytes() for path in (state / "history").iterdir())


PARSING_SCRIPT = """
import argparse, contextlib
from map_reduce import ServerInterface
parser = argparse.ArgumentParser()
for name in ("--password", "--api-key", "--url", "--db", "--model"):
    parser.add_argument(name)
arguments = parser.parse_args()
with contextlib.suppress(ZeroDivisionError):
    ServerInterface("embedded", slots=1).read([0]).map(lambda n: (arguments, 1 / n)).collect()
"""


@pytest.mark.long
def test_secret_arguments_that_a_failed_function_holds_are_masked(tmp_path):
    url = "mysql://me:hidden-3@db"  # pragma: allowlist secret
    arguments = ["--password", "hidden-1", "--api-key=hidden-2", "--url", url]
    arguments += ["--db", "host=db password=hidden-4", "--model", ARGUMENT]
    environment = {**os.environ, "XDG_STATE_HOME": str(tmp_path)}
    command = [sys.executable, "-c", PARSING_SCRIPT, *arguments]
    subprocess.run(command, cwd=tmp_path, env=environment, check=True, timeout=100)
    [copy] = (tmp_path / "map-reduce" / "replay").iterdir()
    assert ARGUMENT.encode() in copy.read_bytes()
    assert b"hidden-" not in copy.read_bytes()
