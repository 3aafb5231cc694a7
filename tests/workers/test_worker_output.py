"""The output of user code reaches the node line by line, with its attempt and its stream."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from typing import Any

import msgspec
import pytest
from worker_orders import Ends, kill_self, order, result_of

from map_reduce.messages import WrittenLine
from map_reduce.messages.local_files import LocalInput
from map_reduce.workers.interface import Assignment
from map_reduce.workers.pool.pool import ProcessWorkerPool

pytestmark = pytest.mark.long


def written(
    pool: ProcessWorkerPool, map: Any, items: list[Any], **more: Any
) -> tuple[Ends, list[WrittenLine]]:
    """Run an attempt, and return its outcome callback and the lines that it printed."""
    ends = Ends()
    lines: list[WrittenLine] = []

    def wrote(some: Sequence[WrittenLine]) -> None:
        lines.extend(some)

    wanted = order(map, items, **more)
    # Prevent work stealing, even on a slow machine.
    work = msgspec.structs.replace(wanted.work, patience_s=3600.0)
    wanted = msgspec.structs.replace(wanted, work=work)
    pool.submit(Assignment(wanted, LocalInput(), ends, wrote=wrote))
    outcome, made = ends.next()
    ends(outcome, made)
    return ends, lines


def test_stdout_stderr_and_child_output_are_captured_in_order(pool: ProcessWorkerPool) -> None:
    def say(index: int, item: Any) -> Any:
        print("printed", "\udcff", "ä")
        print("warned", file=sys.stderr)
        subprocess.run([sys.executable, "-Sc", 'print("a child\'s")'], check=True)
        sys.stdout.buffer.write(b"bytes\n")
        sys.stdout.flush()
        sys.stderr.write("10 %\r20 %\r100 %\n")
        print("no end of line", end="")
        return []

    _, lines = written(pool, say, [0])
    assert [(line.text, line.is_output) for line in lines] == [
        ("printed \\udcff ä", True),
        ("warned", False),
        ("a child's", True),
        ("bytes", True),
        ("100 %", False),
        ("no end of line", True),
    ]
    assert [line.place for line in lines] == [0, 1, 2, 3, 4, 5]
    assert {line.phase for line in lines} == {"whole"}


def test_each_line_is_attributed_to_its_attempt(pool: ProcessWorkerPool) -> None:
    def say(index: int, item: Any) -> Any:
        print(item)
        return []

    # These attempts are short enough to enable prefetching.
    for task in range(20):
        _, [line] = written(pool, say, [f"of {task}"], task=task, together=True)
        assert (line.task, line.text, line.place) == (task, f"of {task}", 0)


@pytest.mark.parametrize("way", ["exit", "kill", "error"])
def test_the_last_lines_are_reported_with_the_failure(pool: ProcessWorkerPool, way: str) -> None:
    def end(index: int, item: Any) -> Any:
        for number in range(100):
            print("at", number)
        if way == "exit":
            os._exit(3)
        if way == "kill":
            kill_self()
        raise ValueError

    ends, lines = written(pool, end, [0])
    assert [line.text for line in lines] == [f"at {number}" for number in range(100)]
    assert ends.failed().failure.output.splitlines() == [
        f"at {number}" for number in range(80, 100)
    ]


def test_restarted_attempt_restarts_line_numbering(pool: ProcessWorkerPool) -> None:
    def floats_at_last(index: int, item: Any) -> Any:
        print("record", index)
        return [(key, 1) for key in range(2000)] if index < 2 else [("x", 0.5)]

    ends, lines = written(pool, floats_at_last, [0] * 3, reduce=lambda key, values: sum(values))
    assert result_of(ends.outcome())["x"] == 0.5
    assert {line.place: line.text for line in lines} == {n: f"record {n}" for n in range(3)}


def test_large_output_is_captured_completely(
    pool: ProcessWorkerPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("map_reduce.workers.pool.output_reader.FREED_BYTES", 1 << 20)

    def say(index: int, item: Any) -> Any:
        print("x" * 3_000_000)
        for _ in range(1000):
            print("y" * 1000)
        return []

    _, [long, *short] = written(pool, say, [0])
    assert len(long.text) == 3_000_000
    assert {line.text for line in short} == {"y" * 1000}
    assert len(short) == 1000
