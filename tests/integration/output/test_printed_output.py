"""Printed output, logs and warnings from ``map`` and ``reduce`` are forwarded to the user."""

from __future__ import annotations

import io
import logging
import os
import subprocess
import sys
import warnings
from collections.abc import Iterator
from pathlib import Path

import pytest
from memory_ring import MemoryRing

from map_reduce import ServerInterface
from map_reduce.client.inputs.describe import describe_inputs
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.jobs.submission import submit
from map_reduce.errors import MapError
from map_reduce.job import Job

pytestmark = pytest.mark.long

WAIT_S = 60.0


def talking(number: int, line: str) -> list[tuple[str, int]]:
    print("read", line)
    logging.getLogger("mine").warning("looked at %s", line)
    warnings.warn(f"seen {line}", stacklevel=1)
    return [(line, int(line))]


def total(word: str, numbers: list[int]) -> int:
    print("summed", word)
    return sum(numbers)


def test_terminal_shows_each_printed_line_once_with_task_label(
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with ServerInterface(slots=1, quiet=True) as server:
        assert server.startup(["1"], talking, total).result(WAIT_S) == {"1": 1}
        shown = capsys.readouterr()
        assert shown.out == "[task 0] read 1\n[task 0] summed 1\n"
        assert "looked at 1" in caplog.messages
        assert "UserWarning: seen 1\n" in shown.err

        job = server.startup(["a word"], talking, total)
        # The task is attempted several times before the job fails.
        with pytest.raises(MapError):
            job.result(WAIT_S)
        assert capsys.readouterr().out == "[task 0] read a word\n"
        assert "[task 0] read a word" in map(str, job.logs())
        assert server.record(job.id).output.splitlines()[0] == "read a word"


def test_pipes_and_files_receive_output_byte_for_byte(
    capsysbinary: pytest.CaptureFixture[bytes],
) -> None:
    every_byte, long_line = bytes(range(256)), "ü" * 9_000_000

    def write(number: int, item: str) -> list[tuple[str, int]]:
        print("row\r\n10 %\r20 %\n", flush=True)
        os.write(1, every_byte)
        sys.stderr.buffer.write(every_byte)
        sys.stderr.flush()
        subprocess.run(["echo", "child"], check=True)
        print(long_line)
        print(*range(12_000), sep="\n")
        print("no line feed", end="")
        return []

    with ServerInterface(slots=1, quiet=True) as server:
        server.startup(["a"], write, total).result(WAIT_S)
    numbers = "".join(f"{number}\n" for number in range(12_000))
    rest = f"child\n{long_line}\n{numbers}no line feed".encode()
    shown = capsysbinary.readouterr()
    # Compare outside the assert, because the output is too long for pytest to diff.
    is_exact = shown.out == b"row\r\n10 %\r20 %\n\n" + every_byte + rest
    assert is_exact
    assert shown.err == every_byte


def test_dev_stdout_and_dev_stderr_can_be_opened_in_tasks(
    capsys: pytest.CaptureFixture[str],
) -> None:
    def write(number: int, item: str) -> list[tuple[str, int]]:
        print("first")
        for path in ("/dev/stdout", "/dev/stderr"):
            Path(path).write_text("opened\n" * 20_000)
            subprocess.run(f"echo child > {path}", shell=True, check=True)
        print("last")
        return []

    with ServerInterface(slots=1, quiet=True) as server:
        server.startup(["a"], write, total).result(WAIT_S)
    shown, lines = capsys.readouterr(), "opened\n" * 20_000 + "child\n"
    assert (shown.out, shown.err) == (f"first\n{lines}last\n", lines)


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere the file is not opened again")
def test_dev_stdout_path_from_input_triggers_warning(tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text(
        "from map_reduce import ServerInterface\n"
        "write = lambda number, path: [(0, open(path, 'wb', 0).write(b'line'))]\n"
        "with ServerInterface(slots=1, quiet=True) as server:\n"
        "    server.startup([input()], write, lambda key, values: 0).result()\n"
    )
    command = [sys.executable, str(tmp_path / "job.py")]
    done = subprocess.run(
        command, input="/dev/stdout", capture_output=True, text=True, timeout=WAIT_S, check=True
    )
    assert "printed lines may be lost" in done.stderr


def test_output_of_slow_reduce_is_printed_once(capsys: pytest.CaptureFixture[str]) -> None:
    def report(key: int, values: list[int]) -> None:
        print(key)
        sum(range(400_000))

    with ServerInterface(slots=2, quiet=True) as server:
        server.startup([80], lambda _, keys: [(key, 1) for key in range(keys)], report).wait(WAIT_S)
    assert sorted(map(int, capsys.readouterr().out.split())) == [*range(80)]


def test_cli_keeps_stdout_and_stderr_separate(tmp_path: Path) -> None:
    (tmp_path / "in.txt").write_text("a\n")
    (tmp_path / "steps.py").write_text(
        "import sys\n"
        "def pairs(number, line):\n"
        "    print('out')\n"
        "    print('err', file=sys.stderr)\n"
        "    return [(line, 1)]\n"
    )
    command = ["-m", "map_reduce", "run", "in.txt", "--map", "steps.py:pairs", "--reduce", "sum"]
    done = subprocess.run(
        [sys.executable, *command], cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_S
    )
    assert done.stdout == "out\na\t1\n", done.stderr
    assert "err" in done.stderr.splitlines()


def test_printed_output_can_be_redirected(capsys: pytest.CaptureFixture[str]) -> None:
    to = io.StringIO()
    with ServerInterface(slots=1, quiet=True, prints=to) as server:
        server.startup(["1"], talking, total).result(WAIT_S)
    assert capsys.readouterr().out == ""
    assert "[task 0] read 1\n" in to.getvalue()


@pytest.fixture
def ring() -> Iterator[MemoryRing]:
    memory_ring = MemoryRing(3)
    try:
        yield memory_ring
    finally:
        memory_ring.close()


def test_printed_output_is_available_from_cluster_after_job_finishes(ring: MemoryRing) -> None:
    lines = [str(number) for number in range(30)]
    submitted = submit(ring.access, Job(talking, total), describe_inputs(lines), 3, {})
    job = JobHandle(ring.access, submitted, "talking", show_progress=False)
    assert len(job.result(WAIT_S)) == 30
    log_lines = job.logs()
    assert sorted(line.text for line in log_lines if line.text.startswith("read")) == sorted(
        f"read {line}" for line in lines
    )
    assert sum(line.text.startswith("summed") for line in log_lines) == 30
    assert [line.time_s for line in log_lines] == sorted(line.time_s for line in log_lines)
