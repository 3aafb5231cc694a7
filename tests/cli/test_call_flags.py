"""Tests the ``map-reduce run`` flags for map functions that call a service."""

import pytest

from map_reduce.cli.entry_point import main

JOB = """
import pathlib

class Busy(Exception):
    pass

async def ask(number, line):
    marker = pathlib.Path(line)
    if not marker.exists():
        marker.touch()
        raise Busy
    return [("answers", 1)]
"""


@pytest.mark.long
def test_retry_on_accepts_exception_class_from_job_file(tmp_path, capfd):
    job, data = tmp_path / "busy_job.py", tmp_path / "data.txt"
    job.write_text(JOB)
    data.write_text(f"{tmp_path / 'a'}\n{tmp_path / 'b'}\n")
    flags = ["--concurrency", "2", "--rate", "100/s", "--retry", "2", "--retry-on", f"{job}:Busy"]
    flags += ["--retry-on", "urllib.error.URLError", "--retry-on", "OSError"]
    assert main(["run", str(data), "--map", f"{job}:ask", "--reduce", "sum", *flags]) == 0
    assert capfd.readouterr().out.split() == ["answers", "2"]


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        (["--map", "words", "--reduce", "sum", "--rate", "10"], "600/min"),
        (["--map", "words", "--reduce", "sum", "--retry-on", "print"], "an exception class"),
        (["--mapper", "cat", "--retry", "3"], "use --map"),
    ],
)
def test_invalid_call_flags_are_rejected(flags, says, capfd):
    assert main(["run", __file__, *flags]) != 0
    assert says in capfd.readouterr().err
