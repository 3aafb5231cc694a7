"""How the command line reports a failed loop."""

import subprocess
import sys

import pytest

from map_reduce import ServerInterface

pytestmark = pytest.mark.long


def run_command(*arguments):
    command = [sys.executable, "-m", "map_reduce", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.stdout + done.stderr


def test_failed_loop_can_be_shown_and_replayed_from_cli(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with ServerInterface(slots=1, quiet=True) as server, pytest.raises(ZeroDivisionError):
        [*server.map(lambda a, b: a / b, [1, 1], [1, 0])]
    (line,) = (line for line in run_command("jobs").splitlines() if "map(lambda)" in line)
    job_id = line.split()[0]
    assert "1 of 2" in run_command("show", job_id)
    frames = [line for line in run_command("replay", job_id).splitlines() if "File " in line]
    assert len(frames) == 1
    assert __file__ in frames[0]
