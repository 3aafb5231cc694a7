"""Workers from a fork server behave and exit like freshly started interpreters."""

from __future__ import annotations

import os
import random
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest
from waiting import eventually
from worker_orders import (
    Gate,
    forever,
    fork_server_pid,
    is_alive,
    kill_idle,
    order,
    process_of,
    process_pool,
    result_of,
    run,
    spare_pids,
    start,
    telling,
    the_list,
    wait_until_gone,
    workers_of,
)

from map_reduce.system import processes
from map_reduce.system.machine import CgroupMemory, MemoryHeadroom, read_process_memory
from map_reduce.workers.child.forkserver import _ForkedChild
from map_reduce.workers.pool import forkserver_client, handle, idle, spawner
from map_reduce.workers.pool import slot as pool_slot
from map_reduce.workers.pool.pool import ProcessWorkerPool

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not processes.HAS_FORK_SERVER, reason="none on this system"),
]


@contextmanager
def two_workers(scratch: Path) -> Iterator[ProcessWorkerPool]:
    """Yield a pool with two ready workers.

    This is not a fixture, because pytest changes the environment between setup and the test, which
    would start a second fork server.
    """
    with process_pool(scratch, slots=2, warm=2) as pool:
        assert len(spare_pids(pool)) == 2
        yield pool


def _describe_process(index: int, item: Any) -> Any:
    # Block on the FIFO until the test opens it, which it does after submitting both tasks.
    with open(item, "w") as file:
        file.write("\n")
    yield "parent", os.getppid()
    yield "own", os.getpid() == os.getpgrp() == os.getsid(0)
    yield "random", random.random()
    yield "SIGCHLD", signal.getsignal(signal.SIGCHLD) == signal.SIG_DFL
    yield "wakeup", signal.set_wakeup_fd(-1)
    yield "threads", threading.active_count()
    for number in os.listdir("/proc/self/fd"):
        if os.path.exists(f"/proc/self/fd/{number}") and int(number) > 2:
            if any(os.path.sameopenfile(int(number), stream) for stream in (1, 2)):
                continue
            yield "open", os.readlink(f"/proc/self/fd/{number}").partition(":")[0]


def test_workers_fork_from_one_process_and_share_no_state(scratch: Path, tmp_path: Path) -> None:
    gates = [Gate(tmp_path / str(number)) for number in range(2)]
    with two_workers(scratch) as pool:
        ends = [start(pool, order(_describe_process, [gate.path])) for gate in gates]
        for gate in gates:
            gate.wait()
        one, other = (result_of(end.outcome()) for end in ends)
    assert one["parent"] == other["parent"] != [os.getpid()]
    assert one["random"] != other["random"]
    for about in one, other:
        assert about["own"] == about["SIGCHLD"] == [True]
        assert (about["wakeup"], about["threads"]) == ([-1], [1])
        # Only the pipe that detects the node's exit and the connection to the node are open.
        assert sorted(about["open"]) == ["pipe", "socket"]


def test_a_new_worker_has_the_current_environment_folder_and_umask(
    scratch: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def around(index: int, item: Any) -> Any:
        os.umask(umask := os.umask(0o77))
        yield "here", (os.environ.get("OF_THE_TEST"), os.getcwd(), umask)

    with two_workers(scratch) as pool:
        former = fork_server_pid(process_of(pool))
        kill_idle(pool)
        assert fork_server_pid(process_of(pool)) == former
        monkeypatch.setenv("OF_THE_TEST", "here")
        monkeypatch.chdir(tmp_path)
        kill_idle(pool)
        # The old fork server stays alive while it still has a worker.
        assert is_alive(former)
        kill_idle(pool)
        os.umask(restored := os.umask(0o27))
        assert run(pool, around, [0]) == {"here": [("here", str(tmp_path), restored)]}
        kill_idle(pool)
        os.umask(0o27)
        try:
            here = ("here", str(tmp_path), 0o27)
            assert run(pool, around, [0], job_id="the next") == {"here": [here]}
        finally:
            os.umask(restored)
        wait_until_gone(former)


def test_worker_exit_is_detected_when_sigchld_is_blocked(scratch: Path) -> None:
    def leave(index: int, item: Any) -> Any:
        os._exit(3)

    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD})
    try:
        with process_pool(scratch) as pool:
            assert "status 3" in start(pool, order(leave, [0])).failed().failure.message
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def test_killed_fork_server_is_replaced_and_its_workers_survive(
    scratch: Path,
    gate: Gate,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    # Disable refills, so that the next task uses the existing second worker.
    monkeypatch.setattr(idle, "REFILL_DELAY_S", 1e3)
    with two_workers(scratch) as pool:
        worker = process_of(pool)
        former = fork_server_pid(worker)
        os.kill(former, signal.SIGKILL)
        eventually(lambda: fork_server_pid(worker) != former)
        assert process_of(pool) == worker
        ends = start(pool, order(telling(gate, forever), [0]))
        os.kill(int(gate.wait()), signal.SIGKILL)
        assert "its exit status is unknown" in ends.failed().failure.message
        pool.expect()
        assert all(fork_server_pid(other) != former for other in spare_pids(pool))
    assert "the fork server stopped: killed by SIGKILL" in caplog.text


A_JOB = """
import sys
from map_reduce import ServerInterface
def map(index, item):
    return [("modules", name) for name in sys.modules if name.startswith("map_reduce")]
with ServerInterface(quiet=True, slots=1) as server:
    print(*server.startup([0], map, lambda key, names: names).result()["modules"])
"""


def test_the_fork_server_imports_all_library_modules_that_a_job_needs(
    tmp_path: Path,
) -> None:
    (tmp_path / "job.py").write_text(A_JOB)
    fork_server = "import map_reduce.workers.child.forkserver, sys; print(*sys.modules)"
    in_job, in_fork_server = (
        set(
            subprocess.run(
                [sys.executable, *program], capture_output=True, text=True
            ).stdout.split()
        )
        for program in ([str(tmp_path / "job.py")], ["-c", fork_server])
    )
    assert "map_reduce.workers.child.worker" in in_job
    assert in_job <= in_fork_server


LOOPS_AROUND_A_PIPELINE = """
import sys
from map_reduce import ServerInterface
def has_it(_):
    return "map_reduce.execution.pipeline.program" in sys.modules
with ServerInterface(quiet=True, slots=1) as server:
    for _ in range(2):
        print(any(any(list(server.map(has_it, [0]))) for _ in range(4)))
        server.read([0]).collect()
"""


def test_pipeline_modules_are_preloaded_after_first_pipeline() -> None:
    printed = subprocess.check_output([sys.executable, "-c", LOOPS_AROUND_A_PIPELINE], text=True)
    assert printed.split() == ["False", "True"]


FIRST_LOOP_AFTER_READ = """
import sys
from map_reduce import ServerInterface

with ServerInterface("embedded", slots=1, quiet=True) as server:
    server.read([0])
    print(*server.map(lambda name: name in sys.modules, ["map_reduce.execution.pipeline.folding"]))
"""


def test_read_preloads_pipeline_modules_for_the_first_worker() -> None:
    printed = subprocess.check_output([sys.executable, "-c", FIRST_LOOP_AFTER_READ], text=True)
    assert printed.split() == ["True"]


def test_orphaned_worker_exits_when_pool_closes(scratch: Path, gate: Gate) -> None:
    with process_pool(scratch) as pool:
        start(pool, order(telling(gate, forever), [0]))
        worker = int(gate.wait())
        os.kill(fork_server_pid(worker), signal.SIGKILL)
        eventually(lambda: workers_of() == [])
        assert is_alive(worker)
    wait_until_gone(worker)


def test_paused_worker_resumes_when_its_fork_server_dies(scratch: Path, gate: Gate) -> None:
    with process_pool(scratch) as pool:
        start(pool, order(telling(gate, forever), [0]))
        worker = psutil.Process(int(gate.wait()))
        former = fork_server_pid(worker.pid)
        # Pause the worker, as the fork server does when memory is low.
        os.killpg(worker.pid, signal.SIGSTOP)
        eventually(lambda: worker.status() == psutil.STATUS_STOPPED)
        os.kill(former, signal.SIGKILL)
        eventually(lambda: worker.status() != psutil.STATUS_STOPPED)


def test_suspended_fork_server_is_replaced(scratch: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handle, "REAP_WAIT_S", 0.1)
    # Disable refills, so that the fork server gets no background requests.
    monkeypatch.setattr(idle, "REFILL_DELAY_S", 1e3)
    with process_pool(scratch) as pool:
        assert spare_pids(pool)
        former = fork_server_pid(process_of(pool))
        os.kill(former, signal.SIGSTOP)
        with monkeypatch.context() as patch:
            patch.setattr(pool_slot, "START_WAIT_S", 0.1)
            patch.setattr(pool_slot, "START_TRIES", 1)
            patch.setattr(forkserver_client, "FORK_WAIT_S", 0.0)
            for worker in workers_of():
                worker.kill()
            eventually(lambda: not any(child.is_alive() for child in pool._idle._spares))
            assert "not ready within" in start(pool, order(the_list, [])).failed().failure.message
        assert fork_server_pid(process_of(pool)) != former
        wait_until_gone(former)


@pytest.mark.parametrize(
    ("custom", "says"),
    [
        ("import threading; threading.Thread(target=threading.Event().wait).start()", "threads"),
        ("import os, sys; 'forkserver' in ' '.join(sys.orig_argv) and os._exit(7)", "status 7"),
    ],
)
def test_workers_start_as_fresh_interpreters_if_fork_server_is_unusable(
    scratch: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    custom: str,
    says: str,
) -> None:
    (tmp_path / "sitecustomize.py").write_text(custom)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with process_pool(scratch) as pool:
        assert fork_server_pid(process_of(pool)) == os.getpid()
        kill_idle(pool)
        assert fork_server_pid(process_of(pool)) == os.getpid()
    assert "worker processes start without a fork server" in caplog.text
    assert says in caplog.text


def test_exit_status_of_spawned_worker_is_reported_as_for_forked_worker(
    scratch: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spawner, "HAS_FORK_SERVER", False)
    with process_pool(scratch) as pool:
        for die, how in (
            (lambda: os._exit(3), "exited with status 3"),
            (lambda: os.kill(os.getpid(), signal.SIGKILL), "killed by SIGKILL"),
        ):
            worker = process_of(pool)
            assert fork_server_pid(worker) == os.getpid()
            dying = order(lambda index, item, die=die: die(), [0], together=True)
            failed = start(pool, dying).failed()
            assert how in failed.failure.message
            wait_until_gone(worker)
        start(pool, order(lambda index, item: forever(), [0]))


class Filling(CgroupMemory):
    """A fake 300 MiB cgroup that contains this test's workers."""

    def measure_headroom(self) -> MemoryHeadroom:
        used = sum(read_process_memory(worker.pid) for worker in workers_of())
        return MemoryHeadroom((300 << 20) - used, 300 << 20)


def test_oom_guard_also_monitors_spawned_workers(
    scratch: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fill(index: int, item: int) -> list[tuple[str, int]]:
        return [("filled", len([b"x" * (1 << 20) for _ in range(item)]))]

    monkeypatch.setattr(spawner, "HAS_FORK_SERVER", False)
    monkeypatch.setattr(spawner, "CgroupMemory", Filling)
    with process_pool(scratch) as pool:
        assert run(pool, fill, [20]) == {"filled": [20]}
        failed = start(pool, order(fill, [2000], together=True)).failed()
        assert "more than the others, when the 300 MiB" in failed.failure.message


def test_a_worker_without_its_own_process_group_is_killed_too() -> None:
    """A newly forked worker can be killed before it has left its parent's process group."""
    process = subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"])
    assert os.getpgid(process.pid) == os.getpgrp()
    ours, theirs = socket.socketpair()
    with ours, theirs:
        _ForkedChild(process.pid, ours).kill()
    assert process.wait(60) == -signal.SIGKILL


def test_fork_server_works_without_memfd_create(scratch, monkeypatch):
    # Some conda builds of Python do not have this function.
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with two_workers(scratch) as pool:
        assert len({*(psutil.Process(pid).ppid() for pid in spare_pids(pool))}) == 1


def _session(index: int, item: Any) -> Any:
    fork_server = psutil.Process(os.getppid())
    yield "own session", os.getsid(fork_server.pid) == fork_server.pid
    yield "forked", "forkserver" in " ".join(fork_server.cmdline())


def test_a_fork_server_has_its_own_session(scratch):
    with process_pool(scratch) as pool:
        assert run(pool, _session, [0]) == {"own session": [True], "forked": [True]}


ODD_SCRIPT = """
import os, signal, sys
from map_reduce import ServerInterface

{odd}
with ServerInterface("embedded", quiet=True) as server:
    job = server.startup([0], lambda *_: [(os.getppid(), 1)], lambda key, ones: len(ones))
    [parent] = job.result(30)
sys.exit(parent == os.getpid() or os.path.exists(f"/proc/{{parent}}"))
"""


@pytest.mark.parametrize("odd", ["os.close(0)", "signal.signal(signal.SIGCHLD, signal.SIG_IGN)"])
def test_fork_server_starts_and_exits_despite_closed_stdin_or_ignored_sigchld(odd: str) -> None:
    subprocess.run([sys.executable, "-c", ODD_SCRIPT.format(odd=odd)], check=True, timeout=60)
