"""Ctrl-C cancels the jobs of an embedded node, and frees their workers for the next job."""

from __future__ import annotations

import itertools
import os
import signal
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from waiting import eventually, hang

from map_reduce.client import bootstrap
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.jobs.interrupts import run_uninterrupted
from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import JobCancelledError, JobLostError
from map_reduce.pickling.process_state import PROCESS

WAIT_S = 60.0
ENDLESS = range(1000)


def stuck(number: int, item: int) -> list[tuple[int, int]]:
    hang()
    return []


def total(key: int, values: list[int]) -> int:
    return sum(values)


def meeting(folder: Path) -> Callable[[int, int], list[tuple[int, int]]]:
    """Return a map function that blocks until two calls run concurrently, on two workers."""

    def meet(number: int, item: int) -> list[tuple[int, int]]:
        (folder / str(item)).touch()
        eventually(lambda: len(list(folder.iterdir())) == 2)
        return [(0, 1)]

    return meet


def interrupt(action: Callable[[], object], when: Callable[[], bool]) -> None:
    """Run ``action``, and send SIGINT to this process as soon as ``when()`` is true."""

    def watch() -> None:
        eventually(when)
        os.kill(os.getpid(), signal.SIGINT)

    watcher = threading.Thread(target=watch)
    watcher.start()
    with pytest.raises(KeyboardInterrupt):
        action()
    watcher.join()


@pytest.fixture
def server() -> Iterator[ServerInterface]:
    with ServerInterface(slots=2, quiet=True) as interface:
        yield interface


def waits_and_works(server: ServerInterface, job: JobHandle) -> Callable[[], bool]:
    """Return a predicate for whether a thread waits for the job while both workers are busy."""
    pool = server._session._node.workers.pool
    return lambda: repr(job._wait_lock).startswith("<locked") and len(pool.running()) == 2


WAYS: dict[str, Callable[[ServerInterface, JobHandle, Path], object]] = {
    "result": lambda server, job, folder: job.result(),
    "wait": lambda server, job, folder: job.wait(),
    "stream": lambda server, job, folder: next(job.stream()),
    "save": lambda server, job, folder: job.save(folder / "results"),
    "await_results": lambda server, job, folder: server.await_results(),
    "as input": lambda server, job, folder: server.startup(job, stuck, total),
}


@pytest.mark.long
@pytest.mark.parametrize("way", WAYS)
def test_ctrl_c_cancels_job_and_frees_all_workers_for_next_job(
    server: ServerInterface, tmp_path: Path, capsys: pytest.CaptureFixture[str], way: str
) -> None:
    job = server.startup(ENDLESS, stuck, total, name="mistake")
    interrupt(lambda: WAYS[way](server, job, tmp_path), waits_and_works(server, job))
    assert f"interrupted; job {job.id[:8]} (mistake) is cancelled" in capsys.readouterr().err
    assert job.state == "cancelled"
    with pytest.raises(JobCancelledError):
        job.result(WAIT_S)
    (tmp_path / "met").mkdir()
    again = [server.startup([item], meeting(tmp_path / "met"), total) for item in (1, 2)]
    assert [job.result(WAIT_S) for job in again] == [{0: 1}, {0: 1}]


@pytest.mark.long
def test_ctrl_c_also_cancels_other_running_jobs(
    server: ServerInterface, capsys: pytest.CaptureFixture[str]
) -> None:
    jobs = [server.startup([1], stuck, total) for _ in range(2)]
    interrupt(jobs[0].result, waits_and_works(server, jobs[0]))
    assert "interrupted; jobs " in capsys.readouterr().err
    assert [job.state for job in jobs] == ["cancelled", "cancelled"]


@pytest.mark.long
def test_ctrl_c_while_reading_input_reports_job_as_not_started(
    server: ServerInterface, capsys: pytest.CaptureFixture[str]
) -> None:
    reads = threading.Event()

    def items() -> Iterator[int]:
        for number in itertools.count():
            reads.set()
            yield number

    interrupt(lambda: server.startup(items(), stuck, total), reads.is_set)
    assert "interrupted; the job was not started" in capsys.readouterr().err
    assert server.jobs() == []


@pytest.mark.long
def test_ctrl_c_inside_with_block_reports_cancelled_jobs(
    capsys: pytest.CaptureFixture[str],
) -> None:
    def program() -> None:
        with ServerInterface(slots=2, quiet=True) as server:
            server.startup(ENDLESS, stuck, total, name="mine")
            # Simulate Ctrl-C while the user's own code is running.
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        program()
    assert "(mine) is cancelled" in capsys.readouterr().err


def test_interrupt_during_cleanup_stops_waiting_but_cleanup_finishes() -> None:
    begun, go_on, done = threading.Event(), threading.Event(), threading.Event()

    def action() -> None:
        begun.set()
        go_on.wait(WAIT_S)
        done.set()

    interrupt(lambda: run_uninterrupted(action), begun.is_set)
    assert not done.is_set()
    go_on.set()
    assert done.wait(WAIT_S)


@pytest.mark.long
def test_an_unfinished_job_causes_a_warning_at_close(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with ServerInterface("embedded", slots=1, quiet=True) as server:
        done = server.startup([1], lambda number, item: [(item, 1)], total)
        done.wait()
        lost = server.startup([1], stuck, total)
    assert f"{lost.id[:8]} (" in (stderr := capsys.readouterr().err)
    assert "wait for it with result()" in stderr
    assert done.id[:8] not in stderr
    with pytest.raises(JobLostError, match="inside the `with` block"):
        lost.result()


def test_server_created_inside_task_uses_embedded_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """Using the cluster could deadlock: the task would hold one slot and wait for another."""
    monkeypatch.setattr(bootstrap, "may_have_cluster_config", lambda: True)
    monkeypatch.delenv("MAP_REDUCE_ADDRESS", raising=False)
    monkeypatch.setattr(PROCESS, "is_worker", True)
    with ServerInterface(slots=1, quiet=True) as server:
        assert server.is_embedded
