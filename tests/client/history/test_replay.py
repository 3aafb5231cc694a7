"""Replay reruns a failed call in the current process, with the same arguments."""

from __future__ import annotations

import os
import subprocess
import sys
import traceback
from pathlib import Path
from types import TracebackType

import pytest
from expected_warnings import warns_of_skipped

from map_reduce import Options, ServerInterface
from map_reduce.client.history.listing import past_jobs
from map_reduce.client.history.sources import open_script_history
from map_reduce.errors import ConfigError, JobError, MapError, ReduceError

pytestmark = pytest.mark.long

WAIT_S = 60.0
SEEN: list[str] = []


def numbers(number: int, line: str) -> list[tuple[str, int]]:
    SEEN.append(line)
    return [("sum", int(line))]


def inverse(word: str, values: list[int]) -> float:
    return 1 / sum(values)


def test_replay_reruns_failed_map_call_in_current_process() -> None:
    SEEN.clear()
    with ServerInterface(slots=1, quiet=True) as server:
        job = server.startup(["1", "two"], numbers, inverse)
        with pytest.raises(MapError):
            job.result(WAIT_S)
        # The original call ran in a worker process.
        assert SEEN == []
        with pytest.raises(ValueError, match="two") as error:
            job.replay()
        assert traceback.extract_tb(error.tb)[-1].name == "numbers"
        assert SEEN == ["two"]
        with pytest.raises(ConfigError, match="from 1 to 1"):
            job.replay(2)


def test_replay_command_uses_stored_functions(tmp_path: Path) -> None:
    (tmp_path / "jobs.py").write_text(
        "def numbers(number, line):\n    return [('sum', int(line))]\n"
    )
    (tmp_path / "lines.txt").write_text("1\ntwo\n")

    def command(*words: str) -> str:
        done = subprocess.run(
            [sys.executable, "-m", "map_reduce", *words],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
            capture_output=True,
            text=True,
            timeout=WAIT_S,
            check=False,
        )
        assert done.returncode == 1, done.stderr
        return done.stderr

    command("run", "lines.txt", "--map", "jobs.py:numbers", "--reduce", "sum")
    [job] = past_jobs(open_script_history(), 1)
    again = command("replay", job.id[:12])
    assert f'File "{tmp_path / "jobs.py"}", line 2, in numbers' in again
    # The traceback contains no library frames.
    assert again.count('  File "') == 1
    assert again.endswith("ValueError: invalid literal for int() with base 10: 'two'\n")


def test_replay_with_pdb_opens_debugger_at_failed_reduce_frame(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    opened: list[TracebackType] = []
    monkeypatch.setattr("pdb.post_mortem", opened.append)
    with ServerInterface(slots=1, quiet=True) as server:
        job = server.startup(["1", "-1"], numbers, inverse)
        with pytest.raises(ReduceError):
            job.result(WAIT_S)
        assert job.replay(pdb=True) is None
    frame = [*traceback.walk_tb(opened[0])][-1][0]
    assert (frame.f_code.co_name, frame.f_locals["values"]) == ("inverse", [1, -1])


def test_skipped_bad_records_can_be_replayed() -> None:
    with ServerInterface(slots=1, quiet=True) as server:
        lines = ["1", "two", "three"]
        job = server.startup(lines, numbers, inverse, options=Options(on_bad_record="skip:2"))
        with warns_of_skipped("2 bad records"):
            assert job.result(WAIT_S) == {"sum": 1.0}
        for number, line in enumerate(lines[1:], 1):
            with pytest.raises(ValueError, match=line):
                job.replay(number)
        done = server.startup(["1"], numbers, inverse)
        done.result(WAIT_S)
        with pytest.raises(JobError, match="no record"):
            done.replay()
