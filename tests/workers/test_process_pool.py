"""The process pool survives crashes in user code, and leaks no processes or files."""

from __future__ import annotations

import math
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest
from waiting import eventually
from worker_orders import (
    NODE,
    WAIT_S,
    Gate,
    SlotClock,
    files_in,
    forever,
    kill_idle,
    kill_self,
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
    waiting_for_a_child,
    without_the_lock,
    workers_of,
)

from map_reduce.messages import Failed, MapOutput, Outcome, ReduceOutput
from map_reduce.messages.local_files import LocalInput
from map_reduce.workers.interface import Assignment, OutputData
from map_reduce.workers.pool import handle, idle
from map_reduce.workers.pool import slot as pool_slot
from map_reduce.workers.pool.pool import ProcessWorkerPool

pytestmark = pytest.mark.long


@pytest.mark.linux  # workers on other platforms import psutil
def test_worker_imports_no_unneeded_modules(pool: ProcessWorkerPool) -> None:
    def loaded(index: int, item: Any) -> Any:
        return [("modules", list(sys.modules))]

    [modules] = run(pool, loaded, [0])["modules"]
    unneeded = ("Pyro4", "psutil", "multiprocessing", "worker_orders", "hashlib", "_hashlib")
    unneeded += ("tempfile", "shutil", "bz2", "lzma", "gzip", "fractions")
    unneeded += ("subprocess", "map_reduce.messages.requests")
    layers = tuple(f"map_reduce.{name}" for name in ("transport", "server", "client", "runtime"))
    assert [name for name in modules if name.startswith(unneeded + layers)] == []


def test_string_hashes_are_equal_in_all_workers(scratch: Path) -> None:
    def hashed(index: int, item: Any) -> Any:
        return [(os.environ["PYTHONHASHSEED"], hash("a text"))]

    found = []
    for _ in range(2):
        with process_pool(scratch, hash_seed=77) as pool:
            found.append(run(pool, hashed, [0]))
    assert found[0] == found[1]
    assert list(found[0]) == ["77"]


def test_worker_inherits_sys_path(
    pool: ProcessWorkerPool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "module_of_the_test.py").write_text("ANSWER = 42")
    monkeypatch.syspath_prepend(str(tmp_path))

    def ask(index: int, item: Any) -> Any:
        import module_of_the_test

        return [("answer", module_of_the_test.ANSWER)]

    assert run(pool, ask, [0]) == {"answer": [42]}


def test_file_in_cwd_does_not_shadow_worker_modules(
    scratch: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("socket", "threading", "map_reduce"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('the wrong module')")
    monkeypatch.chdir(tmp_path)
    # Earlier in-process tests of "map-reduce run" can have added the current folder to sys.path.
    monkeypatch.setattr(sys, "path", [entry for entry in sys.path if entry])
    with process_pool(scratch) as pool:
        assert run(pool, lambda index, item: [(item, os.getcwd())], [0]) == {0: [str(tmp_path)]}


def test_task_larger_than_socket_buffer_is_delivered(pool: ProcessWorkerPool) -> None:
    text = "y" * 5_000_000
    assert run(pool, lambda index, item: [(index, len(item))], [text]) == {0: [5_000_000]}


@pytest.mark.linux
def test_worker_has_lower_cpu_priority_and_higher_oom_score(pool: ProcessWorkerPool) -> None:
    def ranks(index: int, item: Any) -> Any:
        with open("/proc/self/oom_score_adj") as file:
            return [("nice", os.nice(0)), ("badness", int(file.read()))]

    assert run(pool, ranks, [0]) == {"nice": [min(19, os.nice(0) + 5)], "badness": [500]}


def test_cpu_time_is_reported(pool: ProcessWorkerPool) -> None:
    def work(index: int, item: Any) -> Any:
        return [("sum", sum(range(1_000_000)))]

    outcome = start(pool, order(work, [0])).outcome()
    assert isinstance(outcome, ReduceOutput)
    assert 0 < outcome.counts.user_s < 10


def test_timeout_fires_while_user_code_holds_the_gil(pool: ProcessWorkerPool) -> None:
    ends = start(pool, order(lambda index, item: without_the_lock(), [0], timeout_s=0.1))
    assert ends.failed().failure.kind == "TaskTimeoutError"


@pytest.mark.parametrize("then", [forever, without_the_lock, waiting_for_a_child])
def test_task_is_killed_after_timeout(
    pool: ProcessWorkerPool, gate: Gate, clock: SlotClock, then: Callable[[], Any]
) -> None:
    ends = start(pool, order(telling(gate, then), [0], timeout_s=77.5))
    pid = int(gate.wait())
    failed = clock.run_out(pool, ends)
    assert (failed.failure.kind, failed.retry) == ("TaskTimeoutError", True)
    for part in ("whole task 0, attempt 1", NODE, "77.5 s", "MR_MAX_TASK_TIMEOUT"):
        assert part in failed.failure.message
    wait_until_gone(pid)
    assert process_of(pool) != pid


def test_timeout_error_reports_approximate_record(
    pool: ProcessWorkerPool, clock: SlotClock
) -> None:
    def slow_third(index: int, item: Any) -> Any:
        if index == 2:
            forever()
        return []

    ends = start(pool, order(slow_third, ["a", "b", "c"]))
    eventually(lambda: any(running.records == 3 for running in pool.running()))
    failed = clock.run_out(pool, ends)
    assert re.search(r"(near|after about) .*2", failed.failure.message)


def _exit() -> None:
    os._exit(3)


def _crash() -> None:
    import ctypes

    ctypes.string_at(0)


def _close_descriptors() -> None:
    os.closerange(3, 1000)


def _write_into_the_connection() -> None:
    import socket

    for number in range(3, 100):
        try:
            socket.socket(fileno=os.dup(number)).send(b"\0\0\0\5hello")
        except OSError:
            continue


@pytest.mark.parametrize(
    ("die", "how"),
    [
        (_exit, "exited with status 3"),
        *(
            pytest.param(*case, marks=pytest.mark.posix)
            for case in (
                (kill_self, "killed by SIGKILL, as the kernel does when memory runs out"),
                (_crash, "crashed with SIGSEGV"),
                (_close_descriptors, "closed file descriptors that it had not opened"),
                (_write_into_the_connection, "sent an invalid message"),
            )
        ),
    ],
)
def test_worker_death_is_reported_with_its_cause(
    pool: ProcessWorkerPool, die: Callable[[], None], how: str
) -> None:
    before = process_of(pool)
    dying = order(lambda index, item: die(), [0], number=1, together=True)
    failed = start(pool, dying).failed()
    assert (failed.failure.kind, failed.retry) == ("WorkerDiedError", True)
    for part in ("whole task 0, attempt 2", NODE, how):
        assert part in failed.failure.message
    assert process_of(pool) != before


@pytest.mark.parametrize("last", [0, 40])
def test_traced_attempt_reports_exact_record_of_worker_death(
    pool: ProcessWorkerPool, last: int
) -> None:
    def die_at(index: int, item: Any) -> Any:
        if index == last:
            os._exit(1)
        return []

    failed = start(pool, order(die_at, list(range(50)), careful=True)).failed()
    assert re.search(rf"^  at .*\b{last}\b", failed.failure.message, re.MULTILINE)


@pytest.mark.parametrize(
    ("end", "cause", "sure"),
    [
        (_exit, "WorkerDiedError", True),
        (lambda: os.kill(os.getpid(), signal.SIGSEGV), "WorkerDiedError", True),
        (kill_self, "WorkerDiedError", False),
        (forever, "TaskTimeoutError", True),
    ],
    ids=["exit", "crash", "kill", "forever"],
)
def test_traced_attempt_reports_suspect_record_on_crash_or_timeout(
    pool: ProcessWorkerPool,
    gate: Gate,
    clock: SlotClock,
    end: Callable[[], Any],
    cause: str,
    sure: bool,
) -> None:
    tell = telling(gate, end)

    def ends_at(index: int, item: Any) -> Any:
        return tell(index, item) if index == 7 else []

    items = [f"item no {number}" for number in range(20)]
    ends = start(pool, order(ends_at, items, careful=True))
    gate.wait()
    suspect = (clock.run_out(pool, ends) if end is forever else ends.failed()).suspect
    assert suspect is not None
    assert (suspect.phase, suspect.position, suspect.cause) == ("map", 7, cause)
    assert (suspect.bad.where, suspect.bad.record) == ("item 7", "'item no 7'")
    assert suspect.sure == sure


def test_no_record_is_blamed_for_a_death_between_records(pool: ProcessWorkerPool) -> None:
    class Deadly:
        def __reduce__(self) -> Any:
            os._exit(3)

    def gives(index: int, item: Any) -> Any:
        return [(index, Deadly())]

    failed = start(pool, order(gives, ["a"], careful=True)).failed()
    assert failed.failure.kind == "WorkerDiedError"
    assert failed.suspect is None


@pytest.mark.posix
def test_worker_death_is_detected_while_its_forked_child_is_alive(
    pool: ProcessWorkerPool, gate: Gate
) -> None:
    path = gate.path

    def fork_and_die(index: int, item: Any) -> Any:
        if os.fork() == 0:
            # Leave the process group, so that killing the group does not kill this child.
            os.setsid()
            with open(path, "w") as file:
                file.write(str(os.getpid()))
            signal.pause()
        signal.pause()

    ends = start(pool, order(fork_and_die, [0]))
    forked = int(gate.wait())
    try:
        os.kill(psutil.Process(forked).ppid(), signal.SIGTERM)
        assert "killed by SIGTERM" in ends.failed().failure.message
    finally:
        os.kill(forked, signal.SIGKILL)


def test_finished_task_is_discarded_if_stopped_before_it_is_reported(
    pool: ProcessWorkerPool, scratch: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plain, ended = pool._finished, threading.Event()

    def finished(task: Assignment, outcome: Outcome | None, made: OutputData) -> None:
        # The task has finished, but has not been reported yet.
        if task.order.attempt.phase == "map":
            pool.stop("job", "map")
            ended.set()
        plain(task, outcome, made)

    # Slots are created lazily, so they use the patched method.
    monkeypatch.setattr(pool, "_finished", finished)
    late = start(pool, order(lambda index, item: [], [], phase="map"))
    assert ended.wait(WAIT_S)
    process_of(pool)
    assert late.is_empty
    assert files_in(scratch) == []


def test_failing_callback_leaves_slot_usable(pool: ProcessWorkerPool) -> None:
    def fault(outcome: Outcome, made: OutputData) -> None:
        raise ZeroDivisionError

    for _ in range(pool.slots):
        pool.submit(Assignment(order(the_list, []), LocalInput(), fault))
    for _ in range(pool.slots):
        assert run(pool, lambda index, item: [(index, item)], [1]) == {0: [1]}


def test_stopping_kills_the_process_and_its_children(pool: ProcessWorkerPool, gate: Gate) -> None:
    ends = start(pool, order(telling(gate, waiting_for_a_child), [0]))
    pid = int(gate.wait())
    worker = psutil.Process(pid)
    eventually(lambda: bool(worker.children()))
    children = [child.pid for child in worker.children()]
    pool.stop("job", "whole", 0, 0)
    wait_until_gone(pid, *children)
    assert process_of(pool) != pid
    assert ends.is_empty


@pytest.mark.parametrize("then", [forever, without_the_lock, waiting_for_a_child])
def test_closing_pool_kills_running_tasks(
    scratch: Path, gate: Gate, then: Callable[[], Any]
) -> None:
    with process_pool(scratch) as pool:
        ends = start(pool, order(telling(gate, then), [0]))
        gate.wait()
    assert ends.is_empty


@pytest.mark.posix
def test_closing_kills_a_process_that_is_suspended(scratch: Path) -> None:
    with process_pool(scratch) as pool:
        os.kill(process_of(pool), signal.SIGSTOP)
        start(pool, order(the_list, ["z" * 5_000_000]))


def test_pool_can_be_closed_immediately_after_start(scratch: Path) -> None:
    with process_pool(scratch, slots=3, warm=3):
        pass


def test_workers_are_started_on_demand(scratch: Path, gate: Gate) -> None:
    with process_pool(scratch, slots=3) as pool:
        assert len(spare_pids(pool)) == 1
        for running in (1, 2):
            start(pool, order(telling(gate, forever), [0]))
            gate.wait()
            assert len(spare_pids(pool)) == running
            assert len(workers_of()) == 2 * running


def test_job_reuses_its_worker_process(scratch: Path) -> None:
    with process_pool(scratch, slots=3) as pool:
        assert len({process_of(pool) for _ in range(10)}) == 1


def test_idle_workers_exit_when_memory_is_low(
    scratch: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with process_pool(scratch) as pool:
        waiting, clean = process_of(pool), spare_pids(pool)
        monkeypatch.setattr(idle, "is_memory_tight", lambda room: True)
        wait_until_gone(waiting)
        wait_until_gone(*clean)
        assert process_of(pool) not in (waiting, *clean)


def test_pool_starts_workers_in_advance_when_work_is_expected(scratch: Path) -> None:
    with process_pool(scratch, slots=3) as pool:
        pool.expect()
        pids = spare_pids(pool)
        assert len(pids) == (3 if pool._spawner.is_slow else 2)
        pool.expect()
        assert spare_pids(pool) == pids
        assert process_of(pool) in pids


@pytest.mark.parametrize("fails", [False, True])
def test_slot_starts_new_worker_only_if_pending_worker_fails_to_start(
    scratch: Path, monkeypatch: pytest.MonkeyPatch, fails: bool
) -> None:
    is_starting, is_wanted, starters = threading.Event(), threading.Event(), []
    begin, for_a_slot = handle.WorkerHandle.__init__, idle.IdleWorkers.start

    def slowly(child: handle.WorkerHandle, *given: Any, **named: Any) -> None:
        starters.append(threading.current_thread().name)
        is_starting.set()
        assert is_wanted.wait(WAIT_S)
        if fails and len(starters) == 1:
            raise OSError("too many open files")
        begin(child, *given, **named)

    def recording_start(*given: Any, **options: Any) -> handle.WorkerHandle:
        is_wanted.set()
        return for_a_slot(*given, **options)

    monkeypatch.setattr(handle.WorkerHandle, "__init__", slowly)
    monkeypatch.setattr(idle.IdleWorkers, "start", recording_start)
    with process_pool(scratch) as pool:
        assert is_starting.wait(WAIT_S)
        assert process_of(pool)
    assert ("map-reduce-slot-0" in starters) is fails


def test_a_process_that_dies_while_idle_is_reaped_and_replaced(pool: ProcessWorkerPool) -> None:
    pid = kill_idle(pool)
    wait_until_gone(pid)
    assert process_of(pool) != pid


def _python_that(folder: Path, monkeypatch: pytest.MonkeyPatch, script: str) -> Path:
    """Replace the workers' interpreter with a shell script. Return the file that logs its runs."""
    program, calls = folder / "python", folder / "calls"
    program.write_text(f"#!/bin/sh\necho call >> {calls}\n{script}\n")
    program.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(program))
    return calls


@pytest.mark.posix  # a shell script stands in for Python
def test_worker_start_failure_is_reported_after_limited_retries(
    scratch: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = _python_that(tmp_path, monkeypatch, "echo no memory for that >&2; exit 9")
    with process_pool(scratch, warm=0) as pool:
        failed = start(pool, order(the_list, [])).failed()
    for part in ("no worker process could be started", "no memory for that", "status 9", NODE):
        assert part in failed.failure.message
    assert (failed.failure.kind, failed.retry) == ("JobError", True)
    # Allow one fork server, plus a worker and a spare for each try.
    calls_max = 1 + 2 * pool_slot.START_TRIES
    assert 1 < len(calls.read_text().split()) <= calls_max


def test_worker_startup_times_out(
    scratch: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _python_that(tmp_path, monkeypatch, "exec sleep 1000")
    monkeypatch.setattr(pool_slot, "START_WAIT_S", 0.05)
    with process_pool(scratch, warm=0) as pool:
        failed = start(pool, order(the_list, [])).failed()
    assert "not ready within 0.05 s" in failed.failure.message


@pytest.mark.posix  # Windows starts the base interpreter
def test_missing_interpreter_is_named_in_the_error(
    scratch: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "executable", str(tmp_path / "nowhere" / "python"))
    with process_pool(scratch, warm=1) as pool:
        failed = start(pool, order(the_list, [])).failed()
    assert str(tmp_path / "nowhere") in failed.failure.message


def test_an_attempt_that_waits_for_a_process_can_be_stopped(
    scratch: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _python_that(tmp_path, monkeypatch, "exec sleep 1000")
    with process_pool(scratch) as pool:
        ends = start(pool, order(the_list, []))
        pool.stop("job")
        assert pool.busy() == 0
    assert ends.is_empty


def test_worker_is_replaced_after_maximum_number_of_tasks(scratch: Path) -> None:
    with process_pool(scratch, tasks_per_worker_max=3) as pool:
        pids = [process_of(pool) for _ in range(7)]
    assert [pids.count(pid) for pid in dict.fromkeys(pids)] == [3, 3, 1]


def test_attempts_share_worker_folder_and_leave_only_their_outputs(
    pool: ProcessWorkerPool, scratch: Path
) -> None:
    def failing(index: int, item: Any) -> Any:
        raise SystemExit(3)

    def large(index: int, item: Any) -> Any:
        return [(item, "x" * (1 << 20))]

    careful = partial(order, items=[1], phase="map", careful=True, together=True)
    ends = [start(pool, careful(large)) for _ in range(2)]
    made = [ended.next() for ended in ends]
    assert len([path for path in scratch.iterdir() if path.is_dir()]) == 1
    start(pool, careful(failing)).failed()
    outputs = [path for _, path in made if isinstance(path, Path)]
    assert all(isinstance(outcome, MapOutput) for outcome, _ in made)
    assert sorted(files_in(scratch)) == sorted(outputs)
    assert len(set(outputs)) == 2
    pool.stop("job")
    eventually(lambda: not any(path.is_dir() for path in scratch.iterdir()))
    for path in outputs:
        path.unlink()


def test_the_files_of_an_attempt_that_dies_are_deleted(
    pool: ProcessWorkerPool, scratch: Path
) -> None:
    folder = str(scratch)

    def litter(index: int, item: Any) -> Any:
        [own] = [name for name in os.listdir(folder) if name.startswith("attempt-")]
        with open(f"{folder}/{own}/spill", "w") as file:
            file.write("half of it")
        os._exit(1)

    failed = start(pool, order(litter, [0], phase="map", careful=True)).outcome()
    assert isinstance(failed, Failed)
    assert files_in(scratch) == []
    assert not any(path.is_dir() for path in scratch.iterdir())


def test_every_task_gets_an_outcome_when_some_workers_die(scratch: Path) -> None:
    def now_and_then(index: int, item: int) -> Any:
        if item % 10 == 3:
            os._exit(item)
        return [(item, os.getpid())]

    with process_pool(scratch, slots=3, tasks_per_worker_max=7) as pool:
        ends = [start(pool, order(now_and_then, [n], task=n)) for n in range(60)]
        outcomes = [end.outcome() for end in ends]
        assert all(end.is_empty for end in ends)
    for number, outcome in enumerate(outcomes):
        if number % 10 == 3:
            assert isinstance(outcome, Failed)
            assert f"task {number}," in outcome.failure.message
            assert f"status {number}," in outcome.failure.message
        else:
            assert list(result_of(outcome)) == [number]


def test_no_spare_worker_is_started_while_all_slots_are_busy(scratch: Path) -> None:
    gates = [Gate(scratch.parent / f"gate-{number}") for number in range(2)]
    with process_pool(scratch, slots=2) as pool:
        for number, gate in enumerate(gates):
            start(pool, order(telling(gate, forever), [0], task=number))
        at_work = {int(gate.wait()) for gate in gates}
        with pool._lock:
            assert pool._idle._refill_at_s() == math.inf
        pool.stop("job")
        assert not at_work & {*spare_pids(pool)}


def test_spare_worker_is_not_started_immediately_when_a_slot_becomes_free(
    scratch: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gates = [Gate(scratch.parent / f"gate-{number}") for number in range(2)]
    with process_pool(scratch, slots=2) as pool:
        for number, gate in enumerate(gates):
            start(pool, order(telling(gate, forever), [0], task=number))
            gate.wait()
        monkeypatch.setattr(idle, "REFILL_DELAY_S", 10 * WAIT_S)
        pool.stop("job", "whole", 0)
        eventually(lambda: len(pool._idle._in_use) == 1)
        with pool._lock:
            assert time.monotonic() + WAIT_S < pool._idle._refill_at_s() < math.inf
