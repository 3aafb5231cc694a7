"""An attempt reports its counters with its outcome."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from execution_runs import attempt, items_split, reduce_work

from map_reduce import counter
from map_reduce.counters import counting
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages import MapOutput, MapWork, ReduceOutput, WholeWork


def map(index: int, item: Any) -> Iterator[tuple[Any, Any]]:
    counter("mapped").add()
    yield item, 1


def total(key: Any, values: list[Any]) -> Any:
    return sum(values)


def counted_total(key: Any, values: list[Any]) -> Any:
    counter("reduced").add()
    return sum(values)


def test_map_and_reduce_report_their_counters(tmp_path: Path) -> None:
    functions = LoadedFunctions(map, counted_total, None)
    mapped, path = attempt(MapWork(items_split(["a", "b", "a"]), 1), functions, tmp_path / "m")
    assert isinstance(mapped, MapOutput)
    assert path is not None
    assert mapped.tally.counters == (("mapped", 3),)
    work, local = reduce_work([(path, mapped.sizes)], 0, 1)
    reduced, _ = attempt(work, functions, tmp_path / "r", local)
    assert isinstance(reduced, ReduceOutput)
    assert reduced.tally.counters == (("reduced", 2),)


def test_single_task_job_reports_map_and_reduce_counters(tmp_path: Path) -> None:
    functions = LoadedFunctions(map, counted_total, None)
    outcome, _ = attempt(WholeWork(items_split(["a", "b", "a"])), functions, tmp_path / "m")
    assert isinstance(outcome, ReduceOutput)
    assert outcome.tally.counters == (("mapped", 3), ("reduced", 2))


def test_remapped_records_are_counted_once(tmp_path: Path) -> None:
    def floats(index: int, item: Any) -> Iterator[tuple[Any, Any]]:
        counter("mapped").add()
        # Floats cannot be summed incrementally, so the split is mapped again.
        yield item, 0.5

    functions = LoadedFunctions(floats, total, None)
    outcome, _ = attempt(WholeWork(items_split(["a"] * 5000)), functions, tmp_path / "m")
    assert isinstance(outcome, ReduceOutput)
    assert outcome.tally.counters == (("mapped", 5000),)


def test_counters_of_failed_attempt_are_discarded(tmp_path: Path) -> None:
    def fails(index: int, item: Any) -> Any:
        counter("mapped").add()
        raise ValueError(item)

    work = WholeWork(items_split(["a"]))
    attempt(work, LoadedFunctions(fails, total, None), tmp_path / "m")
    with counting() as counted:
        outcome, _ = attempt(work, LoadedFunctions(map, total, None), tmp_path / "m")
    assert isinstance(outcome, ReduceOutput)
    assert outcome.tally.counters == (("mapped", 1),)
    assert counted == {}
