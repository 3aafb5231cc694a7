"""A confined copy computes from its parent's memory, and can affect nothing else."""

import contextlib
import mmap
import os
import signal
import socket
import subprocess
import sys
import threading

import psutil
import pytest
from waiting import eventually

from map_reduce.system import confined_copy
from map_reduce.system.confined_copy import NoResultError, run_confined, start_copy

pytestmark = pytest.mark.skipif(not confined_copy.is_supported(), reason="needs Linux")


@pytest.fixture(autouse=True)
def _ignore_size_of_test_process(monkeypatch):
    monkeypatch.setattr(confined_copy, "MEMORY_DIVISOR", 0)


def start(function, cpu_s_max=30):
    return contextlib.closing(start_copy(lambda _: run_confined(function, cpu_s_max)))


def assert_no_result(function, cpu_s_max=30):
    with start(function, cpu_s_max) as copy, pytest.raises(NoResultError):
        copy.request(None, 60)


def test_each_run_starts_from_the_memory_at_the_fork():
    numbers = [1]
    with start(lambda: numbers.append(2) or numbers) as copy:
        numbers.append(3)
        assert [copy.request(None, 60) for _ in range(2)] == [[1, 2], [1, 2]]


def test_files_are_out_of_reach_even_if_errors_are_caught(tmp_path):
    def create():
        with contextlib.suppress(BaseException):
            (tmp_path / "new").touch()

    with open(tmp_path / "old", "wb", buffering=0) as file:
        for function in (create, lambda: file.write(b"x"), (tmp_path / "old").unlink):
            assert_no_result(function)
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"old": b""}


def test_copy_neither_uses_nor_holds_a_connection():
    ours, theirs = socket.socketpair()
    with theirs, start(lambda: ours.send(b"x")) as copy:
        ours.close()
        theirs.settimeout(60)
        assert theirs.recv(1) == b""
        with pytest.raises(NoResultError):
            copy.request(None, 60)


def test_shared_memory_is_out_of_reach():
    with mmap.mmap(-1, 8) as shared:
        assert_no_result(lambda: shared.write(b"x"))
        assert shared[0] == 0


def test_output_is_discarded(capfd):
    with start(lambda: os.write(1, b"out") + os.write(2, b"err")) as copy:
        assert copy.request(None, 60) == 6
    assert capfd.readouterr() == ("", "")


def test_wait_for_a_lock_ends_the_run():
    lock = threading.Lock()
    with lock:
        assert_no_result(lambda: lock.acquire(timeout=1))


def test_memory_and_time_are_limited():
    assert_no_result(lambda: len(bytearray(4 * confined_copy.GROWTH_BYTES_MAX)))
    assert_no_result(lambda: sum(range(10**9)), cpu_s_max=0.01)


def test_copy_and_its_run_die_with_their_parent():
    program = (
        "from map_reduce.system.confined_copy import run_confined, start_copy\n"
        "start_copy(lambda _: run_confined(lambda: all(iter(lambda: 1, 0)), 600)).request(0, 600)"
    )
    with subprocess.Popen([sys.executable, "-c", program]) as parent:
        process = psutil.Process(parent.pid)
        eventually(lambda: len(process.children(recursive=True)) == 2)
        children = process.children(recursive=True)
        parent.send_signal(signal.SIGKILL)
    eventually(lambda: not any(map(is_alive, children)))


def is_alive(process):
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
