"""Under load, jobs slow down but stay correct, and submission does not wait for busy workers."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from memory_ring import MemoryRing
from waiting import eventually, hang

from map_reduce.client.inputs.describe import describe_inputs
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.jobs.submission import submit
from map_reduce.client.server_interface import ServerInterface
from map_reduce.job import Job

pytestmark = pytest.mark.long

WAIT_S = 120.0
TIMEOUT_S = 0.05
"""The request timeout in these tests."""

ITEMS = range(100)
LONG_ITEMS = [str(number) * 100 for number in range(5000)]
"""Too large to inline in the job specification, so the functions are checked before the upload."""


def rests(number: int, item: Any) -> list[tuple[int, int]]:
    return [(number % 10, 1)]


def total(key: Any, values: Iterator[int]) -> int:
    return sum(values)


def expected(count: int) -> dict[int, int]:
    return dict.fromkeys(range(10), count // 10)


@pytest.fixture
def embedded(monkeypatch: pytest.MonkeyPatch) -> Iterator[ServerInterface]:
    monkeypatch.setenv("MR_REQUEST_TIMEOUT", str(TIMEOUT_S))
    with ServerInterface(slots=2, quiet=True) as server:
        yield server


@pytest.mark.slow
def test_job_succeeds_while_script_holds_gil_longer_than_request_timeout(
    embedded: ServerInterface,
) -> None:
    over, is_long_enough, holds = threading.Event(), threading.Event(), []

    def hold() -> None:
        length = 1_000_000
        while not over.is_set():
            began_s = time.thread_time()
            # This single C call holds the GIL for its whole duration.
            sum(range(length))
            holds.append(time.thread_time() - began_s)
            # The length needed to exceed the timeout depends on the CPU's speed.
            if max(holds) <= TIMEOUT_S:
                length += length // 4
            else:
                is_long_enough.set()

    thread = threading.Thread(target=hold)
    thread.start()
    try:
        assert is_long_enough.wait(WAIT_S)
        assert embedded.startup(ITEMS, rests, total).result(WAIT_S) == expected(100)
    finally:
        over.set()
        thread.join()


@pytest.mark.slow
def test_many_threads_submit_jobs_concurrently(embedded: ServerInterface) -> None:
    def one(number: int) -> dict[Any, Any]:
        items = LONG_ITEMS if number % 10 == 0 else ITEMS
        return embedded.startup(items, rests, total).result(WAIT_S)

    with ThreadPoolExecutor(40) as threads:
        results = list(threads.map(one, range(40)))
    assert results == [expected(5000 if number % 10 == 0 else 100) for number in range(40)]


@pytest.mark.slow
def test_many_concurrent_clients_succeed_with_short_request_timeout() -> None:
    ring = MemoryRing(3)
    try:

        def one(number: int) -> dict[Any, Any]:
            submitted = submit(ring.access, Job(rests, total), describe_inputs(ITEMS), 3)
            return JobHandle(ring.access, submitted, "", show_progress=False).result(WAIT_S)

        with ThreadPoolExecutor(20) as threads:
            assert list(threads.map(one, range(20))) == [expected(100)] * 20
    finally:
        ring.close()


@pytest.fixture
def occupied(embedded: ServerInterface, tmp_path: Path) -> Iterator[ServerInterface]:
    """A server whose workers are all busy for the duration of the test."""
    begun, pipe = tmp_path / "begun", tmp_path / "pipe"
    os.mkfifo(pipe)

    def wait(number: int, item: int) -> list[tuple[int, int]]:
        (begun / str(number)).mkdir(parents=True)
        with open(pipe):
            return []

    job = embedded.startup(range(40), wait, total)
    eventually(lambda: begun.exists() and len([*begun.iterdir()]) >= 2)
    yield embedded
    job.cancel()


def slow(number: int, item: Any) -> list[tuple[int, int]]:
    hang()
    return []


@pytest.mark.parametrize(
    ("items", "map", "sort"),
    [(LONG_ITEMS, rests, False), (ITEMS, rests, True), (ITEMS, slow, True)],
    ids=["many", "sorted", "sorted by what takes long"],
)
def test_submission_does_not_wait_for_free_worker(
    occupied: ServerInterface, items: Any, map: Callable[..., Any], sort: bool
) -> None:
    job = occupied.startup(items, map, total, sort=sort)
    assert job.state != "done"
    job.cancel()
