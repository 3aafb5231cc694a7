"""Prefetching: a worker receives its next attempt before the current one has finished."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import worker_orders
from waiting import eventually
from worker_orders import (
    TIMEOUT_S,
    Ends,
    Gate,
    SlotClock,
    process_of,
    process_pool,
    read_gate,
    result_of,
    run,
    start,
    wait_until_gone,
)

from map_reduce.messages import Failed, Outcome
from map_reduce.workers.pool import slot as pool_slot
from map_reduce.workers.pool.pool import ProcessWorkerPool

pytestmark = pytest.mark.long

AGES_S = 1e6

order = partial(worker_orders.order, together=True, timeout_s=AGES_S)


@pytest.fixture(autouse=True)
def _whatever_it_takes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat every attempt as fast enough for prefetching, so that no test depends on timing."""
    monkeypatch.setattr(pool_slot, "FAST_ATTEMPT_S", AGES_S)
    monkeypatch.setattr(pool_slot, "SLOW_ATTEMPT_S", AGES_S)


@pytest.fixture
def way_on(tmp_path: Path) -> Gate:
    return Gate(tmp_path / "way on")


def held(gate: Gate, way_on: Gate, then: Callable[[], Any] = list) -> Callable[[int, Any], Any]:
    """Return a map function that writes its pid to ``gate``, and then blocks on ``way_on``."""
    here, on = gate.path, way_on.path

    def hold(index: int, item: Any) -> Any:
        with open(here, "w") as file:
            file.write(str(os.getpid()))
        read_gate(on)
        then()
        return [("pid", os.getpid())]

    return hold


def let_on(way_on: Gate) -> None:
    Path(way_on.path).write_text("go on")


def where(index: int, item: Any) -> Any:
    return [("pid", os.getpid())]


def pid_of(outcome: Outcome) -> int:
    [pid] = result_of(outcome)["pid"]
    assert isinstance(pid, int)
    return pid


def line_up(
    pool: ProcessWorkerPool,
    gate: Gate,
    way_on: Gate,
    then: Callable[[], Any] = list,
    behind: int = 4,
    **more: Any,
) -> tuple[int, Ends, list[Ends]]:
    """Block a worker in one attempt, with ``behind`` more attempts queued after it.

    The blocked attempt calls ``then`` when it is released. The first queued attempt has been
    prefetched, and gets the options in ``more``. Return the worker's pid, and the callbacks of the
    blocked attempt and the queued attempts.
    """
    start(pool, order(held(gate, way_on), [0], task=100))
    # Keep the worker blocked until all other attempts are queued.
    gate.wait()
    present = start(pool, order(held(gate, way_on, then), [0], task=101))
    ends = [start(pool, order(where, [0], task=0, **more))]
    ends += [start(pool, order(where, [0], task=number)) for number in range(1, behind)]
    let_on(way_on)
    pid = int(gate.wait())
    eventually(lambda: pool._tasks.slots[0].ahead is not None)
    assert pool.busy() == 1 + behind
    assert [running.attempt.task for running in pool.running()] == [101]
    return pid, present, ends


def test_queued_tasks_run_sequentially_in_same_worker(
    pool: ProcessWorkerPool, gate: Gate, way_on: Gate
) -> None:
    pid, present, ends = line_up(pool, gate, way_on)
    let_on(way_on)
    assert [pid_of(ended.outcome()) for ended in (present, *ends)] == [pid] * 5
    assert pool.busy() == 0
    assert pool._tasks.slots[0].ahead is None


def test_only_the_running_task_is_blamed_if_its_process_dies(
    pool: ProcessWorkerPool, gate: Gate, way_on: Gate
) -> None:
    pid, present, ends = line_up(pool, gate, way_on, lambda: os._exit(7))
    let_on(way_on)
    assert "status 7" in present.failed().failure.message
    others = {pid_of(ended.outcome()) for ended in ends}
    assert len(others) == 1
    assert pid not in others


def test_crash_in_prefetched_attempt_is_blamed_on_that_attempt(
    pool: ProcessWorkerPool, gate: Gate, way_on: Gate
) -> None:
    start(pool, order(held(gate, way_on), [0], task=100))
    gate.wait()
    present = start(pool, order(where, [0], task=101))
    dying = start(pool, order(lambda index, item: os._exit(9), [0], task=102))
    behind = [start(pool, order(where, [0], task=number)) for number in range(4)]
    let_on(way_on)
    pid = pid_of(present.outcome())
    failed = dying.failed()
    assert "task 102," in failed.failure.message
    assert "status 9" in failed.failure.message
    assert pid not in [pid_of(ended.outcome()) for ended in behind]


def test_prefetched_attempt_moves_to_new_worker_if_old_one_is_unusable(
    pool: ProcessWorkerPool, gate: Gate, way_on: Gate
) -> None:
    pid, present, ends = line_up(pool, gate, way_on, lambda: os.close(1))
    let_on(way_on)
    assert pid_of(present.outcome()) == pid
    assert pid not in [pid_of(ended.outcome()) for ended in ends]


def test_stopping_prefetched_attempt_does_not_affect_current_attempt(
    pool: ProcessWorkerPool, gate: Gate, way_on: Gate
) -> None:
    pid, present, ends = line_up(pool, gate, way_on)
    pool.stop("job", "whole", 0)
    eventually(lambda: pool._tasks.slots[0].ahead is None)
    assert pool.busy() == 1 + 3
    let_on(way_on)
    assert [pid_of(ended.outcome()) for ended in (present, *ends[1:])] == [pid] * 4
    assert ends[0].is_empty


def test_stopping_current_attempt_moves_prefetched_attempt_to_new_worker(
    pool: ProcessWorkerPool, gate: Gate, way_on: Gate
) -> None:
    pid, present, ends = line_up(pool, gate, way_on)
    pool.stop("job", "whole", 101)
    assert pid not in [pid_of(ended.outcome()) for ended in ends]
    assert present.is_empty
    wait_until_gone(pid)


def test_stopping_job_cancels_current_and_prefetched_attempts(
    pool: ProcessWorkerPool, gate: Gate, way_on: Gate
) -> None:
    pid, present, ends = line_up(pool, gate, way_on)
    pool.stop("job")
    assert pool.busy() == 0
    assert process_of(pool) != pid
    assert all(ended.is_empty for ended in (present, *ends))


def test_prefetched_attempt_stopped_just_as_it_starts_is_killed(
    pool: ProcessWorkerPool,
    gate: Gate,
    way_on: Gate,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The slot's thread sees the stop request and the previous outcome in the same wakeup.

    There is no second wakeup, because the new attempt never releases the worker's GIL.
    """
    begun = Gate(tmp_path / "begun")
    here = begun.path

    def hold_the_lock(index: int, item: Any) -> Any:
        with open(here, "w") as file:
            file.write(str(os.getpid()))
        re.match("(a+)+$", "a" * 60 + "b")
        return []

    pids = []
    wait = pool_slot.Slot._wait

    def wait_late(self: pool_slot.Slot, timeout_s: float | None) -> Any:
        if self._sent_ahead is not None and not pids:
            gate.wait()
            let_on(way_on)
            pids.append(int(begun.wait()))
            pool.stop("job", "whole", 0)
        return wait(self, timeout_s)

    start(pool, order(held(gate, way_on), [0], task=100))
    gate.wait()
    present = start(pool, order(held(gate, way_on), [0], task=101))
    stopped = start(pool, order(hold_the_lock, [0], task=0))
    ends = [start(pool, order(where, [0], task=number)) for number in (1, 2)]
    monkeypatch.setattr(pool_slot.Slot, "_wait", wait_late)
    let_on(way_on)
    assert [pid_of(present.outcome())] == pids
    assert pids[0] not in {pid_of(ended.outcome()) for ended in ends}
    assert stopped.is_empty


@pytest.mark.slow
def test_closing_pool_reports_neither_current_nor_prefetched_attempt(
    scratch: Path, gate: Gate, way_on: Gate
) -> None:
    with process_pool(scratch) as pool:
        _, present, ends = line_up(pool, gate, way_on)
    assert all(ended.is_empty for ended in (present, *ends))


def test_timeout_of_prefetched_attempt_starts_when_it_runs(
    pool: ProcessWorkerPool, gate: Gate, way_on: Gate, clock: SlotClock
) -> None:
    _, present, ends = line_up(pool, gate, way_on, timeout_s=AGES_S / 100)
    clock.advance(pool, AGES_S / 10)
    let_on(way_on)
    pid_of(present.outcome())
    pid_of(ends[0].outcome())


def test_timeout_of_current_attempt_does_not_fail_prefetched_attempt(
    pool: ProcessWorkerPool, gate: Gate, way_on: Gate, clock: SlotClock
) -> None:
    start(pool, order(held(gate, way_on), [0], task=100))
    gate.wait()
    present = start(pool, order(held(gate, way_on), [0], task=101, timeout_s=TIMEOUT_S))
    ends = [start(pool, order(where, [0], task=number)) for number in range(4)]
    let_on(way_on)
    gate.wait()
    assert "task 101," in clock.run_out(pool, present).failure.message
    assert len({pid_of(ended.outcome()) for ended in ends}) == 1


def test_prefetched_attempt_moves_to_another_worker_if_current_one_is_slow(
    scratch: Path, gate: Gate, way_on: Gate, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool_slot, "SLOW_ATTEMPT_S", 0.02)
    other_gate, other_way = Gate(tmp_path / "other gate"), Gate(tmp_path / "other way")
    with process_pool(scratch, slots=2, warm=2) as pool:
        first = start(pool, order(held(gate, way_on), [0], task=100))
        gate.wait()
        second = start(pool, order(held(other_gate, other_way), [0], task=101))
        other = int(other_gate.wait())
        long = start(pool, order(held(gate, way_on), [0], task=102))
        ends = [start(pool, order(where, [0], task=number)) for number in range(10)]
        let_on(way_on)
        pid_of(first.outcome())
        # The worker is now running the slow attempt, and has prefetched the next one.
        pid = int(gate.wait())
        eventually(lambda: all(slot.ahead is None for slot in pool._tasks.slots))
        assert pool.busy() == 2 + 10
        let_on(other_way)
        assert {pid_of(ended.outcome()) for ended in (second, *ends)} == {other}
        let_on(way_on)
        assert pid_of(long.outcome()) == pid


@pytest.mark.slow
def test_prefetching_respects_maximum_tasks_per_worker(
    scratch: Path, gate: Gate, way_on: Gate
) -> None:
    with process_pool(scratch, tasks_per_worker_max=3) as pool:
        first = start(pool, order(held(gate, way_on), [0], task=100))
        gate.wait()
        ends = [start(pool, order(where, [0], task=number)) for number in range(6)]
        let_on(way_on)
        pids = [pid_of(ended.outcome()) for ended in (first, *ends)]
    assert [pids.count(pid) for pid in dict.fromkeys(pids)] == [3, 3, 1]


@pytest.mark.parametrize("long_s", [0.0, pytest.param(AGES_S, marks=pytest.mark.slow)])
def test_every_attempt_gets_exactly_one_outcome_despite_message_races(
    scratch: Path, monkeypatch: pytest.MonkeyPatch, long_s: float
) -> None:
    """With a limit of 0 s, each prefetched attempt is recalled at once, racing with its start."""
    monkeypatch.setattr(pool_slot, "SLOW_ATTEMPT_S", long_s)

    def now_and_then(index: int, item: int) -> Any:
        if item % 50 == 33:
            os._exit(3)
        sys.setswitchinterval(1e-5)
        return [(item, 1)]

    with process_pool(scratch, slots=2, tasks_per_worker_max=40) as pool:
        ends = [start(pool, order(now_and_then, [n], task=n)) for n in range(200)]
        outcomes = [ended.outcome() for ended in ends]
        assert all(ended.is_empty for ended in ends)
        assert pool.busy() == 0
        assert run(pool, where, [0])
    for number, outcome in enumerate(outcomes):
        if number % 50 == 33:
            assert isinstance(outcome, Failed)
            assert f"task {number}," in outcome.failure.message
        else:
            assert list(result_of(outcome)) == [number]
