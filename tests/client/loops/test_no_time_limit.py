"""``math.inf`` is accepted as a timeout."""

import math
import subprocess
import sys

import pytest

from map_reduce import Options

pytestmark = pytest.mark.long


def test_async_calls_accept_infinite_timeout(server):
    async def double(n):
        return 2 * n

    numbers = server.read([1], options=Options(timeout_s=math.inf))
    assert numbers.map(double, concurrency=2).collect() == [2]


def test_run_command_accepts_infinite_task_timeout(tmp_path):
    (tmp_path / "in.txt").write_text("a\n")
    flags = [tmp_path / "in.txt", "--mapper", "cat", "--task-timeout", "inf"]
    command = [sys.executable, "-m", "map_reduce", "run", *flags]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.split() == ["a"]
