"""Slow items are spread over all workers, for every input type.

Each item blocks until one item per worker has started, so a test times out if a worker stays idle.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from sequential import run_sequentially
from waiting import eventually, take_time

from map_reduce import Job, JobHandle, ServerInterface, counter
from map_reduce.client.inputs.describe import describe_inputs
from map_reduce.client.jobs.submission import submit
from map_reduce.session.cluster import Session

pytestmark = pytest.mark.long

WAIT_S = 60
ITEMS = 12
WORKERS = 3


def meeting(folder: Path) -> Callable[[Any, Any], Any]:
    """Return a map function that blocks until ``WORKERS`` calls have started."""
    place = str(folder)

    def meet(key: Any, value: Any) -> Any:
        open(os.path.join(place, str(value).strip()), "w").close()
        eventually(lambda: len(os.listdir(place)) >= WORKERS, WAIT_S, f"that others meet {value!r}")
        take_time(0.03)
        counter("items").add()
        return [(len(str(value).strip()), str(value).strip()), (0, 1)]

    return meet


def values_of(key: Any, values: Any) -> Any:
    return list(values)


@pytest.fixture(scope="module")
def three_workers() -> Iterator[ServerInterface]:
    with ServerInterface(slots=WORKERS, quiet=True) as interface:
        yield interface


def as_list(folder: Path) -> Any:
    return [*range(ITEMS)]


def as_generator(folder: Path) -> Any:
    return (number for number in range(ITEMS))


def as_lines(folder: Path) -> Any:
    path = folder / "lines"
    path.write_text("".join(f"{number}\n" for number in range(ITEMS)))
    return str(path)


def as_files(folder: Path) -> Any:
    for number in range(ITEMS):
        (folder / f"{number:02}.txt").write_text(f"{number}\n")
    return str(folder / "*.txt")


@pytest.mark.slow
@pytest.mark.parametrize("sort", [False, True], ids=["", "sorted"])
@pytest.mark.parametrize("kind", [as_list, as_generator, as_lines, as_files])
def test_slow_items_are_spread_over_all_workers(
    three_workers: ServerInterface, tmp_path: Path, kind: Callable[[Path], Any], sort: bool
) -> None:
    data, met = tmp_path / "data", tmp_path / "met"
    data.mkdir()
    met.mkdir()
    map_ = meeting(met)
    job = three_workers.startup(kind(data), map_, values_of, sort=sort)
    results = job.result(WAIT_S)
    assert results == run_sequentially(enumerate(range(ITEMS)), map_, values_of)
    assert job.counters == {"items": ITEMS}


def test_slow_items_are_spread_over_all_nodes(
    ring_of: Callable[[int], Session], tmp_path: Path
) -> None:
    access, map_ = ring_of(WORKERS), meeting(tmp_path)
    submitted = submit(access, Job(map_, values_of), describe_inputs([*range(ITEMS)]), WORKERS)
    handle = JobHandle(access, submitted, "", show_progress=False)
    assert handle.result(WAIT_S) == run_sequentially(enumerate(range(ITEMS)), map_, values_of)
