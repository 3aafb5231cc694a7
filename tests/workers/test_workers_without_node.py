"""Workers never outlive their node, regardless of how the node exits."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest
from waiting import eventually
from worker_orders import Gate, is_alive, wait_until_gone, workers_of

pytestmark = pytest.mark.long

NODE_PROGRAM = Path(__file__).with_name("miniature_node.py")


@contextmanager
def node(work: str, gate: Gate, scratch: Path) -> Iterator[tuple[subprocess.Popen[str], list[int]]]:
    """Start a node in its own process group, and yield it with the pids of its descendants."""
    process = subprocess.Popen(
        [sys.executable, str(NODE_PROGRAM), work, gate.path, str(scratch)],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    with process:
        try:
            gate.wait()
            found = psutil.Process(process.pid)
            # Wait for one busy worker and two spares.
            eventually(lambda: len(workers_of(process.pid)) == 3)
            yield process, [child.pid for child in found.children(recursive=True)]
        finally:
            process.kill()


@pytest.mark.parametrize("work", ["forever", "without_the_lock", "waiting_for_a_child"])
def test_workers_exit_when_node_is_killed(work: str, gate: Gate, scratch: Path) -> None:
    with node(work, gate, scratch) as (process, workers):
        process.kill()
        wait_until_gone(*workers)


@pytest.mark.posix
def test_a_fork_of_the_node_keeps_no_workers_alive(gate: Gate, scratch: Path) -> None:
    with node("without_the_lock", gate, scratch) as (process, workers):
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write("fork\n")
        process.stdin.flush()
        fork = int(process.stdout.readline())
        try:
            process.kill()
            wait_until_gone(*workers)
            assert is_alive(fork)
        finally:
            os.kill(fork, signal.SIGKILL)


@pytest.mark.posix
def test_ctrl_c_does_not_reach_workers_and_close_terminates_them(gate: Gate, scratch: Path) -> None:
    with node("forever", gate, scratch) as (process, workers):
        assert process.stdout is not None
        os.killpg(process.pid, signal.SIGINT)
        assert process.stdout.readline() == "closed\n"
        assert not any(psutil.pid_exists(pid) for pid in workers)
        assert process.wait() == 0
    assert list(scratch.iterdir()) == []
