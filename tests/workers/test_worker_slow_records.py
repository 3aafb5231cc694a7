"""A worker that is busy with a slow record releases its remaining records to other workers."""

from __future__ import annotations

import math
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import msgspec
import pytest
from waiting import eventually
from worker_orders import (
    WAIT_S,
    Ends,
    Gate,
    SlotClock,
    files_in,
    forever,
    order,
    process_pool,
    read_gate,
    start,
)

from map_reduce.messages import MapOutput, MapWork, Rest, StartAttempt
from map_reduce.messages.local_files import LocalInput
from map_reduce.workers.interface import Assignment
from map_reduce.workers.pool import slot as pool_slot
from map_reduce.workers.pool.pool import ProcessWorkerPool

pytestmark = pytest.mark.long


def keeping_all(wanted: StartAttempt) -> StartAttempt:
    """Return a copy of the order with work stealing disabled."""
    work = msgspec.structs.replace(wanted.work, patience_s=math.inf)
    return msgspec.structs.replace(wanted, work=work)


def test_remaining_records_are_released_while_slow_record_is_mapped(
    pool: ProcessWorkerPool, gate: Gate
) -> None:
    path = gate.path

    def heavy(index: int, item: Any) -> Any:
        read_gate(path)
        return [(index, item)]

    rests: SimpleQueue[Rest] = SimpleQueue()
    ends = Ends()
    pool.submit(
        Assignment(order(heavy, ["a", "b", "c"], phase="map"), LocalInput(), ends, rests.put)
    )
    rest = rests.get(timeout=WAIT_S)
    assert (rest.first, rest.known) == (1, 3)
    assert ends.is_empty
    Path(path).write_text("go on")
    outcome = ends.outcome()
    assert isinstance(outcome, MapOutput)
    assert (outcome.rest, outcome.counts.records_in) == (rest, 1)
    assert rests.empty()


def test_timeout_applies_per_record(
    pool: ProcessWorkerPool, tmp_path: Path, clock: SlotClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def slow(index: int, item: Any) -> Any:
        eventually((tmp_path / str(index)).exists)
        return [(index, item)]

    def deadline_s(worker: Any, task: Assignment, record_deadline_s: float) -> float:
        supervised.add(task.records)
        return plain(worker, task, record_deadline_s)

    supervised: set[int] = set()
    plain = pool_slot._deadline_s
    monkeypatch.setattr(pool_slot, "_deadline_s", deadline_s)
    ends = start(pool, keeping_all(order(slow, [*range(4)], phase="map", timeout_s=1000)))
    for index in range(4):
        eventually(lambda index=index: index + 1 in supervised or not ends.is_empty)
        clock.advance(pool, 400)
        (tmp_path / str(index)).touch()
    outcome = ends.outcome()
    assert isinstance(outcome, MapOutput), outcome
    assert outcome.counts.records_in == 4


def test_stopping_one_part_of_split_does_not_stop_the_other(scratch: Path, gate: Gate) -> None:
    path = gate.path

    def waits(index: int, item: Any) -> Any:
        if index == 0:
            forever()
        read_gate(path)
        return [(index, item)]

    with process_pool(scratch, slots=2) as pool:
        orders = []
        for first, last in ((0, 1), (1, 2)):
            whole = order(waits, ["a", "b"], phase="map")
            assert isinstance(whole.work, MapWork)
            work = msgspec.structs.replace(whole.work, first=first, last=last)
            attempt = msgspec.structs.replace(whole.attempt, first=first)
            orders.append(msgspec.structs.replace(whole, work=work, attempt=attempt))
        stopped, should_continue = (start(pool, one) for one in orders)
        pool.stop(*msgspec.structs.astuple(orders[0].attempt))
        Path(path).write_text("go on")
        outcome = should_continue.outcome()
        assert isinstance(outcome, MapOutput), outcome
        assert stopped.is_empty
    assert files_in(scratch) == []
