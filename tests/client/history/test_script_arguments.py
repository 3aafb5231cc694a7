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
