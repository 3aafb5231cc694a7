"""The checks of the MapReduce lab of MIT 6.5840, applied to this library.

Parallelism is verified without measuring time: each task waits for another task to start, so
sequential execution would time out.
"""

from __future__ import annotations

import os
import signal
import uuid

import pytest
from sequential import comparable, run_sequentially
from waiting import eventually, take_time

from map_reduce import Files, Options, ServerInterface, counter

pytestmark = pytest.mark.long

WAIT_S = 100
MEET_S_MAX = 60
LINES = [f"the quick w{n % 17} fox {n % 5} jumps x{n}" for n in range(960)]
NO_BACKUPS = Options(backups=False)


@pytest.fixture
def ring(local_cluster):
    with ServerInterface(str(local_cluster.nodes[0].address), quiet=True) as server:
        yield server


@pytest.fixture
def books(tmp_path):
    """Four files that each contain a quarter of ``LINES``."""
    paths = [tmp_path / f"pg-{number}.txt" for number in range(4)]
    for number, path in enumerate(paths):
        path.write_text("\n".join(LINES[number * 240 : (number + 1) * 240]) + "\n")
    return paths


def words(number, line):
    return [(word, 1) for word in line.split()]


def total(word, counts):
    return sum(counts)


def places(number, line):
    return [(word, number) for word in set(line.split())]


def sorted_places(word, numbers):
    return sorted(set(numbers))


def records_of(paths):
    for path in paths:
        yield from enumerate(path.read_text().splitlines())


@pytest.mark.parametrize(("map", "reduce"), [(words, total), (places, sorted_places)])
def test_word_count_and_index_match_sequential_run(ring, books, map, reduce):
    results = ring.startup(Files(*books), map, reduce).result(WAIT_S)
    expected = run_sequentially(records_of(books), map, reduce)
    assert comparable(results) == comparable(expected)


def meet(folder, name, others):
    """A file-based barrier: register ``name``, and wait until ``others`` names are registered.

    With process ids as names, this proves that the processes run user code concurrently. It does
    not show whose results are used, because a delayed task can also get a backup attempt.
    """
    (folder / name).touch()
    eventually(lambda: len(os.listdir(folder)) >= others, MEET_S_MAX, f"that others meet {name}")


def test_maps_run_in_parallel(ring, tmp_path):
    def map(number, item):
        if number % 16 == 0:  # the first item of each task
            meet(tmp_path, f"map-{os.getpid()}", 3)
        return [(number % 16, 1)]

    results = ring.startup([0] * 48, map, total, options=NO_BACKUPS).result(WAIT_S)
    assert results == dict.fromkeys(range(16), 3)


@pytest.mark.parametrize(("count", "length"), [(48, 1), (48, 1 << 20), (400, 1)])
@pytest.mark.parametrize("options", [None, NO_BACKUPS])
def test_reduces_run_in_parallel(ring, tmp_path, count, length, options):
    def map(number, item):
        return [(number, "x" * length)]

    def reduce(key, values):
        meet(tmp_path, f"reduce-{os.getpid()}", 3)
        return len(values)

    results = ring.startup([0] * count, map, reduce, options=options).result(WAIT_S)
    assert results == dict.fromkeys(range(count), 1)


def test_each_map_task_runs_exactly_once_when_nothing_fails(ring, tmp_path):
    def map(number, item):
        (tmp_path / f"{number}-{uuid.uuid4()}").touch()
        counter("mapped").add()
        return [(number % 7, 1)]

    handle = ring.startup([0] * 200, map, total, options=NO_BACKUPS)
    assert sum(handle.result(WAIT_S).values()) == 200
    calls = [path.name.split("-")[0] for path in tmp_path.iterdir()]
    assert sorted(calls, key=int) == [str(number) for number in range(200)]
    assert handle.counters == {"mapped": 200}


def test_output_is_complete_when_job_reports_done(ring, tmp_path):
    def map(number, item):
        return [(number, "x" * (1 << 18))]

    def reduce(key, values):
        take_time(0.002)
        (tmp_path / str(key)).touch()
        return len(values[0])

    handle = ring.startup([0] * 64, map, reduce)
    eventually(lambda: handle.state in ("done", "failed"))
    assert len(list(tmp_path.iterdir())) == 64
    assert handle.result(WAIT_S) == dict.fromkeys(range(64), 1 << 18)


def test_worker_crashes_do_not_change_result(ring, books, tmp_path):
    marks = tmp_path / "crashed"
    marks.mkdir()

    def crash_once(name):
        try:
            (marks / name).touch(exist_ok=False)
        except FileExistsError:
            return
        os._exit(1)

    def map(number, line):
        if number == 100:
            crash_once(line.split()[-1])  # crashes once per input file
        counter("lines").add()
        return words(number, line)

    def reduce(word, counts):
        if word == "fox":
            crash_once(word)
        counter("words").add(sum(counts))
        return sum(counts)

    handle = ring.startup(Files(*books), map, reduce)
    results = handle.result(WAIT_S)
    assert len(list(marks.iterdir())) == 5
    assert results == run_sequentially(records_of(books), words, total)
    assert handle.counters == {"lines": len(LINES), "words": sum(results.values())}


def test_stalled_workers_do_not_change_result(ring, books, tmp_path):
    """The job does not wait for the frozen worker, because another node runs a backup attempt."""
    marks = tmp_path / "stalled"
    marks.mkdir()

    def stall_once(name):
        try:
            (marks / name).touch(exist_ok=False)
        except FileExistsError:
            return
        os.kill(os.getpid(), signal.SIGSTOP)

    def map(number, line):
        if line.split()[-1] == "x500":
            stall_once("map")
        counter("lines").add()
        return words(number, line)

    handle = ring.startup(Files(*books), map, total)
    results = handle.result(WAIT_S)
    assert len(list(marks.iterdir())) == 1
    assert results == run_sequentially(records_of(books), words, total)
    assert handle.counters == {"lines": len(LINES)}
