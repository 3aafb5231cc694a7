"""A task's changes to process state persist within its job, but never leak into another job."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from changes_by_tasks import CHANGES, leave_a_child, leave_a_thread, state
from worker_orders import SLEEP, order, process_of, process_pool, run, start, wait_until_gone

from map_reduce.execution.failures import CallsMovedError
from map_reduce.messages import Checked
from map_reduce.messages.work import Cause
from map_reduce.workers.child import reuse_check
from map_reduce.workers.pool.pool import ProcessWorkerPool

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def shared_pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessWorkerPool]:
    with process_pool(tmp_path_factory.mktemp("scratch")) as made:
        yield made


@pytest.fixture
def pool(shared_pool: ProcessWorkerPool) -> Iterator[ProcessWorkerPool]:
    """The shared pool, with its jobs stopped after each test so that workers are not reused."""
    yield shared_pool
    for job_id in ("job", "before", "after", "a"):
        shared_pool.stop(job_id)


@pytest.mark.parametrize("change", CHANGES)
def test_process_state_persists_within_job_but_not_across_jobs(
    pool: ProcessWorkerPool, change: Callable[[], None]
) -> None:
    before, pid = run(pool, state, [0], job_id="before"), process_of(pool)
    assert run(pool, lambda index, item: [(1, change())], [0], together=True) == {1: [None]}
    assert run(pool, state, [0], together=True) != before
    assert process_of(pool) == pid
    assert run(pool, state, [0], job_id="after") == before


@pytest.mark.posix
def test_pending_alarm_is_cancelled_before_next_task(pool: ProcessWorkerPool) -> None:
    def set_an_alarm(index: int, item: Any) -> Any:
        signal.setitimer(signal.ITIMER_REAL, 300)
        return []

    def left(index: int, item: Any) -> Any:
        return [("alarm", signal.getitimer(signal.ITIMER_REAL))]

    run(pool, set_an_alarm, [0], together=True)
    assert run(pool, left, [0], together=True) == {"alarm": [(0.0, 0.0)]}


@pytest.mark.posix
def test_unreaped_child_keeps_its_exit_status_for_next_task(pool: ProcessWorkerPool) -> None:
    def begin(index: int, item: Any) -> Any:
        sys.child = subprocess.Popen(["sh", "-c", "exit 7"])  # type: ignore[attr-defined]
        os.waitid(os.P_PID, sys.child.pid, os.WEXITED | os.WNOWAIT)  # type: ignore[attr-defined]
        return []

    def end(index: int, item: Any) -> Any:
        return [("status", sys.child.wait())]  # type: ignore[attr-defined]

    run(pool, begin, [0], together=True)
    assert run(pool, end, [0], together=True) == {"status": [7]}


def _close_standard_output() -> None:
    sys.stdout.close()


def _close_descriptor_1() -> None:
    os.close(1)


def _leave_files_open() -> None:
    for _ in range(reuse_check.FILES_MAX + 1):
        os.open(os.devnull, os.O_RDONLY)


def _leave_threads() -> None:
    for _ in range(reuse_check.THREADS_MAX):
        leave_a_thread()


def _leave_children() -> None:
    for _ in range(reuse_check.CHILDREN_MAX):
        leave_a_child()
    if os.fork() == 0:
        signal.pause()


@pytest.mark.parametrize(
    "leave",
    [
        _close_standard_output,
        _close_descriptor_1,
        _leave_files_open,
        _leave_threads,
        # Other platforms check for leaked child processes only periodically.
        pytest.param(_leave_children, marks=pytest.mark.linux),
    ],
)
def test_worker_is_replaced_after_task_closes_stdout_or_leaks_resources(
    pool: ProcessWorkerPool, leave: Callable[[], None]
) -> None:
    pid = process_of(pool)
    assert run(pool, lambda index, item: [(1, leave())], [0], together=True) == {1: [None]}
    assert process_of(pool) != pid
    wait_until_gone(pid)


def test_worker_is_kept_after_its_records_move(pool: ProcessWorkerPool) -> None:
    def move(index: int, item: Any) -> Any:
        raise CallsMovedError((0,))

    pid = process_of(pool)
    assert start(pool, order(move, [0], together=True)).outcome().cause is Cause.DISCONNECTED
    assert process_of(pool) == pid


def test_stopping_job_kills_its_workers_and_their_children(
    pool: ProcessWorkerPool,
) -> None:
    def start_one(index: int, item: Any) -> Any:
        return [("child", subprocess.Popen(SLEEP).pid)]

    [child] = run(pool, start_one, [0], together=True)["child"]
    pid = process_of(pool)
    pool.stop("job")
    wait_until_gone(pid, child)


def test_checking_functions_for_another_job_keeps_existing_worker(
    pool: ProcessWorkerPool,
) -> None:
    def loaded(index: int, item: Any) -> Any:
        return [("pid", os.getpid())]

    pids = []
    for check in ("check-a-0", "check-b-0"):
        assert start(pool, order(loaded, [], phase="check", job_id=check)).outcome() == Checked()
        pids.append(run(pool, loaded, [0], job_id="a")["pid"][0])
    assert pids[0] == pids[1]


@pytest.mark.posix
def test_forked_child_returning_from_map_sends_no_results(pool: ProcessWorkerPool) -> None:
    def fork(index: int, item: Any) -> Any:
        child = os.fork()
        if child:
            os.waitpid(child, 0)
        return [("children", bool(child))]

    assert run(pool, fork, [0]) == {"children": [True]}
    assert run(pool, lambda index, item: [(item, 1)], [5]) == {5: [1]}
