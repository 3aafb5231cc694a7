"""End-to-end tests of counters, bad records and task failures."""

from __future__ import annotations

import ctypes
import os
import signal
import sys

import pytest
from expected_warnings import warns_of_skipped
from sequential import run_sequentially
from waiting import eventually, hang, take_time

from map_reduce import Job, JobHandle, Options, Skip, counter, reducers
from map_reduce.client.inputs.describe import describe_inputs
from map_reduce.client.jobs.submission import submit
from map_reduce.counters import counting
from map_reduce.errors import BadRecordsError, CounterError, MapError, TaskTimeoutError
from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.long

WAIT_S = 60
LINES = ["to be or not to be", "", "that is the question"] * 60


def words(number, line):
    counter("lines").add()
    if not line:
        counter("empty lines").add()
    for word in line.split():
        yield word, 1


def total(word, counts):
    counter("words").add(len(counts))
    counter("keys").add()
    return sum(counts)


def expected(records, map, reduce):
    with counting() as counted:
        results = run_sequentially(records, map, reduce)
    return results, counted


@pytest.mark.parametrize("size", [1, 3])
def test_counters_match_sequential_run(ring_of, size):
    access = ring_of(size)
    # Cover both a single task and multiple tasks.
    for lines in (LINES[:3], LINES):
        job = Job(words, total)
        handle = JobHandle(
            access, submit(access, job, describe_inputs(lines), size), "", show_progress=False
        )
        results, counters = expected(enumerate(lines), words, total)
        assert handle.result(WAIT_S) == results
        assert handle.counters == counters


def test_counters_are_not_doubled_after_worker_crash(server, tmp_path):
    marker = tmp_path / "died"

    def deadly(number, line):
        counter("lines").add()
        if number == 100 and not marker.exists():
            marker.write_text("once")
            os._exit(3)
        yield from words(number, line)

    handle = server.startup(LINES, deadly, total)
    results = handle.result(WAIT_S)
    marker.write_text("no more")
    assert (results, handle.counters) == expected(enumerate(LINES), deadly, total)


@pytest.mark.slow
def test_failed_job_keeps_counters_of_completed_tasks(server):
    def refuse(word, counts):
        raise LookupError(word)

    handle = server.startup(LINES, words, refuse)
    with pytest.raises(LookupError):
        handle.result(WAIT_S)
    assert handle.counters["lines"] == len(LINES)
    assert "keys" not in handle.counters


def test_counter_misuse_error_names_source_line(server):
    def wrong(number, line):
        counter("x").add(0.5)

    with pytest.raises(CounterError, match=r"0\.5; counters accept only whole numbers") as caught:
        server.startup(["a"], wrong, total).result(WAIT_S)
    assert "in wrong" in str(caught.value)


def deeds(number, item):
    """A map function that fails in the way that its item names, such as "exit" or "crash"."""
    if item == "raise":
        raise ValueError(item)
    if item == "exit":
        os._exit(3)
    if item == "crash":
        ctypes.string_at(0)
    if item == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    counter("mapped").add()
    return [(item, number)]


def test_several_records_that_crash_worker_are_skipped(server):
    items = ["a", "exit", "crash", "kill", "b", "raise", "exit"]
    handle = server.startup(items, deeds, sum_of, options=Options(on_bad_record="skip:10"))
    with warns_of_skipped("5 bad records"):
        assert handle.result(WAIT_S) == {"a": 0, "b": 4}
    assert handle.counters == {"mapped": 2}
    assert handle.skipped_total == 5
    skipped = [(bad.where, bad.record, bad.error) for bad in handle.skipped]
    assert [where for where, _, _ in skipped] == [f"item {n}" for n in (1, 2, 3, 5, 6)]
    assert [record for _, record, _ in skipped] == [repr(items[n]) for n in (1, 2, 3, 5, 6)]
    for (_, _, error), says in zip(
        skipped, ("status 3", "SIGSEGV", "SIGKILL", "ValueError: raise", "status 3"), strict=True
    ):
        assert says in error


def sum_of(key, values):
    return sum(values)


def test_line_that_crashes_worker_is_skipped_among_many_files(server, tmp_path):
    paths = []
    for number in range(30):
        paths.append(tmp_path / f"{number:02}.txt")
        items = ["a", "b", "exit" if number == 13 else "raise" if number == 17 else "c", "d"]
        paths[-1].write_text("\n".join(items))
    handle = server.startup(paths, deeds, sum_of, options=Options(on_bad_record="skip:10"))
    with warns_of_skipped("2 bad records"):
        assert handle.result(WAIT_S) == {"a": 0, "b": 30, "c": 56, "d": 90}
    assert handle.report.tasks < 30
    assert {bad.where for bad in handle.skipped} == {
        f"line 3 of {paths[13]}",
        f"line 3 of {paths[17]}",
    }
    paths[13].unlink()
    with pytest.raises(MapError, match=f"line 3 of {paths[17]}"):
        server.startup(f"{tmp_path}/*.txt", deeds, sum_of).result(WAIT_S)


@pytest.mark.real_time("a short time limit must not end the work that is in time")
def test_hanging_record_is_skipped_after_timeout(server):
    def stuck(number, item):
        return hang() if item == "hang" else [(item, number)]

    options = Options(on_bad_record=Skip(up_to=1), timeout_s=1.0)
    handle = server.startup(["a", "hang", "b"], stuck, reducers.sum, options=options)
    with warns_of_skipped("1 bad record"):
        assert handle.result(WAIT_S) == {"a": 0, "b": 2}
    [bad] = handle.skipped
    assert (bad.where, bad.record) == ("item 1", "'hang'")
    assert "still running after 1 s" in bad.error


def test_keys_that_crash_reducer_process_are_skipped(server):
    def refuse(key, values):
        deeds(0, key)
        return len(values)

    def plain(number, item):
        return [(item, 1)]

    items = ["a", "exit", "b", "raise", "crash"] * 20
    handle = server.startup(items, plain, refuse, options=Options(on_bad_record="skip:60%"))
    with warns_of_skipped("3 keys"):
        assert handle.result(WAIT_S) == {"a": 20, "b": 20}
    assert sorted(bad.where for bad in handle.skipped) == [
        "key 'crash'",
        "key 'exit'",
        "key 'raise'",
    ]


def test_exceeding_skip_limit_fails_job_and_names_first_bad_record(server):
    items = ["a"] * 98 + ["raise"] * 2
    allowed = server.startup(items, deeds, sum_of, options=Options(on_bad_record="skip:2%"))
    with warns_of_skipped("2 bad records"):
        assert allowed.result(WAIT_S) == {"a": sum(range(98))}
    for policy in ("skip:1", "skip:1.9%"):
        handle = server.startup(items, deeds, sum_of, options=Options(on_bad_record=policy))
        with pytest.raises(BadRecordsError, match="on_bad_record") as caught:
            handle.result(WAIT_S)
        assert "item 98: 'raise': ValueError: raise" in str(caught.value)


def test_undecodable_lines_are_skipped(server, tmp_path):
    path = tmp_path / "a.txt"
    path.write_bytes(b"one\ntw\xf6\nthree\n")

    def numbered(number, line):
        return [(line, number)]

    handle = server.startup(path, numbered, sum_of, options=Options(on_bad_record="skip:1"))
    with warns_of_skipped("1 bad record"):
        assert handle.result(WAIT_S) == {"one": 0, "three": 2}
    assert [(bad.where, bad.record) for bad in handle.skipped] == [
        (f"line 2 of {path}", r"b'tw\xf6'")
    ]


def test_network_errors_are_retried_and_others_fail_at_the_second_attempt(server, tmp_path):
    attempts = tmp_path / "attempts"

    def unlucky(number, item):
        with attempts.open("a") as file:
            file.write(f"{os.getpid()}\n")
        tried = len(attempts.read_text().splitlines())
        if tried < 3:
            raise ConnectionResetError("the server hung up")
        return [(item, tried)]

    assert server.startup(["a"], unlucky, sum_of).result(WAIT_S) == {"a": 3}
    processes = attempts.read_text().split()
    # Each attempt ran in a new process.
    assert len(set(processes)) == 3
    attempts.unlink()

    def broken(number, item):
        with attempts.open("a") as file:
            file.write(f"{os.getpid()}\n")
        raise KeyError(item)

    with pytest.raises(KeyError):
        server.startup(["a"], broken, sum_of).result(WAIT_S)
    assert len(set(attempts.read_text().split())) == 2


@pytest.mark.slow
def test_task_exceeding_job_timeout_fails(server):
    # These functions need no slow imports, which would count against the timeout.
    handle = server.startup([1], lambda *_: hang(), reducers.sum, options=Options(timeout_s=2))
    with pytest.raises(TaskTimeoutError, match=r"still running after 2 s") as caught:
        handle.result(WAIT_S)
    assert "Options(timeout_s=" in str(caught.value)
    # The second attempt tracks the current record, so the error can name it.
    assert "at item 0" in str(caught.value)
    assert server.startup(["a"], deeds, sum_of).result(WAIT_S) == {"a": 0}


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="no such bound elsewhere")
def test_job_memory_limit_is_enforced(server):
    def greedy(number, size):
        return [(number, len(bytearray(size)))]

    options = Options(memory_mb_max=400)
    with pytest.raises(MapError) as caught:
        server.startup([1 << 30], greedy, sum_of, options=options).result(WAIT_S)
    assert isinstance(caught.value.original, MemoryError)
    assert "the worker process can use 400 MiB" in str(caught.value)
    assert "MR_WORKER_MEMORY_MB_MAX" in str(caught.value)
    assert server.startup([1 << 24], greedy, sum_of, options=options).result(WAIT_S) == {0: 1 << 24}
    handle = server.startup([1, 1 << 30], greedy, sum_of, options=Options("skip:1", None, 400))
    with warns_of_skipped("1 bad record"):
        assert handle.result(WAIT_S) == {0: 1}
    assert "MemoryError" in handle.skipped[0].error


def test_a_record_that_runs_out_of_memory_in_a_batch_is_skipped(server):
    sizes = server.read([1, 1 << 50, 2], options=Options(on_bad_record="skip"))
    with warns_of_skipped("1 bad record"):
        assert sizes.map_batches(lambda batch: ["a" * size for size in batch]).collect() == [
            "a",
            "aa",
        ]


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="no such bound elsewhere")
def test_reserved_but_unused_memory_does_not_count_against_limit(server):
    def reserving(number, mebibytes):
        import mmap
        import threading

        private = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
        with mmap.mmap(-1, mebibytes << 20, flags=private):
            pass
        end = threading.Event()
        idle = [threading.Thread(target=end.wait) for _ in range(40)]
        for thread in idle:
            thread.start()
        end.set()
        for thread in idle:
            thread.join()
        return [(number, len(idle))]

    options = Options(memory_mb_max=256)
    assert server.startup([300], reserving, sum_of, options=options).result(WAIT_S) == {0: 40}


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="no such bound elsewhere")
def test_gradual_memory_growth_hits_limit(server):
    def growing(number, item):
        ballast = []
        for _ in range(4096):
            ballast.append(b"x" * (1 << 20))
        return [(number, len(ballast))]

    with pytest.raises(MapError) as caught:
        server.startup([0], growing, sum_of, options=Options(memory_mb_max=200)).result(WAIT_S)
    assert isinstance(caught.value.original, MemoryError)


@pytest.mark.slow
def test_counters_and_bad_records_survive_master_failure():
    def map(number, item):
        take_time(0.002)
        counter("lines").add()
        if number % 100 == 7:
            raise ValueError(number)
        return [(number % 5, 1)]

    def reduce(key, values):
        counter("keys").add()
        if key == 3:
            raise LookupError(key)
        return sum(values)

    options = Options(on_bad_record=Skip(up_to=17))
    with ChaosCluster(4, seed=1) as cluster, cluster.server() as server:
        handle = server.startup([0] * 1600, map, reduce, options=options)
        eventually(lambda: handle.counters.get("lines", 0) >= 300)
        cluster.kill(cluster.node_at(handle.master))
        assert handle.result(WAIT_S) == {0: 320, 1: 320, 2: 304, 4: 320}
        assert handle.counters == {"lines": 1584, "keys": 4}
        assert handle.skipped_total == 17
        skipped = [(bad.where, bad.error) for bad in handle.skipped]
        bad = [(f"item {number}", f"ValueError: {number}") for number in range(7, 1600, 100)]
        assert skipped == [*bad, ("key 3", "LookupError: 3")]
