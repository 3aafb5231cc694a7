"""Contract tests for every ``WorkerPool`` implementation."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import pytest
from waiting import eventually

sys.path.insert(0, str(Path(__file__).parents[1] / "workers"))

from worker_orders import (
    NODE,
    Ends,
    Gate,
    functions_of,
    order,
    process_pool,
    result_of,
    run,
    start,
    the_list,
    total,
)

from map_reduce.errors import Refused
from map_reduce.messages import AttemptId, Checked, MapOutput, ReduceOutput
from map_reduce.messages.local_files import LocalInput
from map_reduce.workers.interface import Assignment, WorkerPool

Make = Callable[[int], AbstractContextManager[WorkerPool]]


@pytest.fixture
def make(tmp_path: Path) -> Make:
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    return lambda slots: process_pool(scratch, slots)


@pytest.fixture
def pool(make: Make) -> Iterator[WorkerPool]:
    with make(1) as made:
        yield made


@pytest.fixture
def gate(tmp_path: Path) -> Gate:
    return Gate(tmp_path / "gate")


@pytest.fixture
def way_on(tmp_path: Path) -> Gate:
    return Gate(tmp_path / "way-on")


def pairs(index: int, item: Any) -> list[tuple[Any, int]]:
    return [(item, 1)]


@pytest.mark.long
def test_only_queued_attempt_can_be_withdrawn(pool: WorkerPool, gate: Gate, way_on: Gate) -> None:
    running = order(held(gate, way_on), [1])
    first = start(pool, running)
    gate.wait()
    second = start(pool, order(pairs, [], task=1))
    assert not pool.withdraw(running.attempt)
    assert pool.withdraw(AttemptId("job", "whole", 1, 0))
    assert pool.busy() == 1
    let_on(way_on)
    first.outcome()
    assert second.is_empty


def held(gate: Gate, way_on: Gate) -> Callable[[int, Any], list[tuple[str, str]]]:
    """Return a mapper that signals ``gate`` when it starts, and then blocks on ``way_on``."""
    here, there = gate.path, way_on.path

    def hold(index: int, item: Any) -> list[tuple[str, str]]:
        with open(here, "w") as file:
            file.write("running")
        with open(there) as file:
            return [("said", file.read())]

    return hold


def let_on(way_on: Gate) -> None:
    Path(way_on.path).write_text("go on")


def test_pool_reports_slot_count(make: Make) -> None:
    with make(3) as pool:
        assert pool.slots == 3


@pytest.mark.long
def test_combined_map_and_reduce_task_returns_result(pool: WorkerPool) -> None:
    words = ["a", "b", "a"]
    assert run(pool, lambda index, word: [(word, 1)], words, reduce=total) == {"a": 2, "b": 1}


@pytest.mark.long
def test_outcome_reports_input_and_output_record_counts(pool: WorkerPool) -> None:
    outcome = start(pool, order(lambda index, item: [(item, 1)] * 2, [1, 2, 3])).outcome()
    assert isinstance(outcome, ReduceOutput)
    assert (outcome.counts.records_in, outcome.part.records) == (3, 3)


@pytest.mark.long
def test_large_map_output_is_passed_to_callback_as_file(pool: WorkerPool) -> None:
    large = "x" * (1 << 20)
    outcome, path = start(pool, order(lambda index, item: [(item, large)], [1], phase="map")).next()
    assert isinstance(outcome, MapOutput)
    assert isinstance(path, Path)
    assert path.stat().st_size == sum(outcome.sizes)
    path.unlink()


@pytest.mark.long
def test_small_map_output_is_passed_as_bytes_or_file(pool: WorkerPool) -> None:
    outcome, made = start(pool, order(lambda index, item: [(item, 1)], [1], phase="map")).next()
    assert isinstance(outcome, MapOutput)
    if isinstance(made, Path):
        data = made.read_bytes()
        made.unlink()
    else:
        assert made is not None
        data = made
    assert len(data) == sum(outcome.sizes) > 0


@pytest.mark.long
def test_functions_can_be_loaded_from_file(pool: WorkerPool, tmp_path: Path) -> None:
    functions = functions_of(lambda index, item: [(item, index)])
    file = tmp_path / "functions"
    file.write_bytes(functions.inline)
    wanted = order(the_list, ["x"], functions=type(functions)(b"", None, functions.digest))
    assert result_of(start(pool, wanted, LocalInput(functions=file)).outcome()) == {"x": [0]}


@pytest.mark.long
def test_function_check_succeeds_for_loadable_functions(pool: WorkerPool) -> None:
    assert start(pool, order(the_list, [], phase="check")).outcome() == Checked()


@pytest.mark.long
def test_function_unpickling_failure_is_reported_as_function_error(pool: WorkerPool) -> None:
    broken = type(functions_of(the_list))(b"no pickle", None, b"digest")
    failed = start(pool, order(the_list, [], phase="check", functions=broken)).failed()
    assert failed.failure.kind == "FunctionError"
    assert not failed.retry


@pytest.mark.long
def test_user_code_exception_is_reported_as_failed_outcome(pool: WorkerPool) -> None:
    failed = start(pool, order(lambda index, item: 1 // 0, [1])).failed()
    assert failed.failure.kind == "MapError"
    assert "ZeroDivisionError" in failed.failure.message
    assert NODE in failed.failure.message


@pytest.mark.long
@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt, GeneratorExit])
def test_exit_exception_fails_task_and_pool_stays_usable(
    pool: WorkerPool, kind: type[BaseException]
) -> None:
    def leave(index: int, item: Any) -> Any:
        raise kind(3)

    failed = start(pool, order(leave, [1])).failed()
    assert kind.__name__ in failed.failure.message
    assert not failed.retry
    assert run(pool, lambda index, item: [(item, 1)], [1]) == {1: [1]}


@pytest.mark.long
def test_attempts_are_queued_when_all_slots_are_busy(make: Make) -> None:
    with make(2) as pool:
        ends = [
            start(pool, order(lambda index, item: [(item, item)], [n], task=n)) for n in range(20)
        ]
        assert [result_of(end.outcome()) for end in ends] == [{n: [n]} for n in range(20)]
        assert pool.busy() == 0


@pytest.mark.long
def test_attempts_in_different_slots_run_concurrently(make: Make, gate: Gate) -> None:
    path = gate.path

    def write(index: int, item: Any) -> list[tuple[str, str]]:
        with open(path, "w") as file:  # waits for a reader
            file.write("hello")
        return []

    def read(index: int, item: Any) -> list[tuple[str, str]]:
        with open(path) as file:  # waits for a writer
            return [("read", file.read())]

    with make(2) as pool:
        writer, reader = start(pool, order(write, [1])), start(pool, order(read, [1], task=1))
        assert result_of(reader.outcome()) == {"read": ["hello"]}
        assert result_of(writer.outcome()) == {}


@pytest.mark.long
def test_running_and_busy_methods_reflect_current_attempts(
    pool: WorkerPool, gate: Gate, way_on: Gate
) -> None:
    assert (pool.running(), pool.busy()) == ((), 0)
    # Reuse one function, because a different one would count as a new job and get an extra slot.
    function = held(gate, way_on)
    first = start(pool, order(function, [1]))
    second = start(pool, order(function, [], task=1))
    gate.wait()
    assert [running.attempt for running in pool.running()] == [AttemptId("job", "whole", 0, 0)]
    assert pool.busy() == 2
    let_on(way_on)
    assert result_of(first.outcome()) == {"said": ["go on"]}
    second.outcome()
    eventually(lambda: pool.busy() == 0)
    assert pool.running() == ()


@pytest.mark.long
def test_running_attempt_reports_record_progress(
    pool: WorkerPool, gate: Gate, way_on: Gate
) -> None:
    hold = held(gate, way_on)
    third = order(lambda index, item: hold(index, item) if index == 2 else [], ["a", "b", "c"])
    ends = start(pool, third)
    gate.wait()
    eventually(lambda: pool.running()[0].records >= 2)  # The third record has started.
    let_on(way_on)
    ends.outcome()


@pytest.mark.long
def test_stopped_running_task_reports_no_outcome(
    pool: WorkerPool, gate: Gate, way_on: Gate
) -> None:
    stopped = start(pool, order(held(gate, way_on), [1], phase="map"))
    gate.wait()
    pool.stop("job", "map", 0, 0)
    assert (pool.running(), pool.busy()) == ((), 0)
    assert run(pool, lambda index, item: [(item, 1)], [1]) == {1: [1]}
    assert stopped.is_empty


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "left"),
    [
        (("a",), ["b map 1 0"]),
        (("a", "map"), ["a reduce 1 0", "b map 1 0"]),
        (("a", "map", 2), ["a map 1 0", "a map 1 1", "a reduce 1 0", "b map 1 0"]),
        (("a", "map", 1, 1), ["a map 1 0", "a map 2 0", "a reduce 1 0", "b map 1 0"]),
        (("a", "map", 1, 1, 1), ["a map 1 0", "a map 2 0", "a reduce 1 0", "b map 1 0"]),
        (("c",), ["a map 1 0", "a map 1 1", "a map 2 0", "a reduce 1 0", "b map 1 0"]),
        (
            ("a", "map", 1, 1, 2),
            ["a map 1 0", "a map 1 1", "a map 2 0", "a reduce 1 0", "b map 1 0"],
        ),
    ],
)
def test_stop_removes_matching_attempts_from_the_queue(
    pool: WorkerPool, gate: Gate, way_on: Gate, arguments: tuple[Any, ...], left: list[str]
) -> None:
    blocker = start(pool, order(held(gate, way_on), [1], job_id="blocker"))
    gate.wait()
    queued = {
        f"{job_id} {phase} {task} {number}": start(
            pool,
            order(lambda index, item: [], [], job_id=job_id, phase=phase, task=task, number=number),
        )
        for job_id, phase, task, number in [
            ("a", "map", 1, 0),
            ("a", "map", 1, 1),
            ("a", "map", 2, 0),
            ("a", "reduce", 1, 0),
            ("b", "map", 1, 0),
        ]
    }
    pool.stop(*arguments)
    assert pool.busy() == 1 + len(left)
    let_on(way_on)
    blocker.outcome()
    for name in left:
        made = queued[name].next()[1]
        if isinstance(made, Path):
            made.unlink()
    assert all(ends.is_empty for name, ends in queued.items() if name not in left)


@pytest.mark.long
def test_failing_callback_does_not_block_later_attempts(
    pool: WorkerPool, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object) -> None:
        raise LookupError("a mistake of the caller's")

    pool.submit(Assignment(order(lambda index, item: [], []), LocalInput(), fail))
    assert run(pool, lambda index, item: [(item, 1)], [1]) == {1: [1]}
    assert "a mistake of the caller's" in caplog.text


@pytest.mark.long
def test_callback_can_submit_new_attempt(pool: WorkerPool) -> None:
    ends = Ends()
    wanted = order(lambda index, item: [(item, 1)], [5])
    again = Assignment(wanted, LocalInput(), ends)
    pool.submit(Assignment(wanted, LocalInput(), lambda *_: pool.submit(again)))
    assert result_of(ends.outcome()) == {5: [1]}


@pytest.mark.long
def test_close_drops_running_and_queued_attempts_and_rejects_submissions(
    make: Make, gate: Gate, way_on: Gate
) -> None:
    def refuses() -> bool:
        try:
            pool.submit(Assignment(order(lambda index, item: [], []), LocalInput(), waiting))
        except Refused:
            return True
        return False

    with make(1) as pool:
        running = start(pool, order(held(gate, way_on), [1], phase="map"))
        waiting = start(pool, order(lambda index, item: [], []))
        gate.wait()
        closing = threading.Thread(target=pool.close)
        closing.start()
        eventually(refuses)
        closing.join()
        pool.close()
        pool.stop("job")
        assert (pool.running(), pool.busy()) == ((), 0)
    assert running.is_empty
    assert waiting.is_empty


@pytest.mark.long
def test_loaded_functions_are_cached_per_job_until_job_stops(pool: WorkerPool) -> None:
    seen: list[int] = []

    def remember(index: int, item: int) -> list[tuple[str, int]]:
        seen.append(item)
        # Naming getpid shows the order check that each worker counts on purpose.
        return [("seen", len(seen))] if os.getpid() else []

    functions = functions_of(remember)
    assert run(pool, remember, [1], functions=functions) == {"seen": [1]}
    assert run(pool, remember, [1], functions=functions) == {"seen": [2]}
    assert run(pool, remember, [1], functions=functions, job_id="other") == {"seen": [1]}
    pool.stop("job")
    assert run(pool, remember, [1], functions=functions) == {"seen": [1]}
