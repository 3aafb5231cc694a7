"""A faulty node does not cause records to be skipped, but bad records are still skipped."""

import multiprocessing
import os
import sys
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from itertools import cycle
from pathlib import Path
from urllib.error import HTTPError

import pytest
from expected_warnings import warns_of_skipped

from map_reduce import Options, ServerInterface, counter, reducers
from map_reduce.engines import ExecutorEngine
from map_reduce.errors import InputError, MapReduceError
from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.long

WAIT_S = 120
SKIP = Options(on_bad_record="skip:60%")


@pytest.fixture(scope="module")
def server():
    with ServerInterface("embedded", slots=2, quiet=True) as server:
        yield server


def rare_import(value):
    if value == 3:
        import rare_package  # noqa: F401
    return value


@pytest.mark.parametrize(
    "functions",
    [
        {"map": lambda number, item: [(rare_import(item), 1)]},
        {"combine": lambda key, values: rare_import(key)},
        {"reduce": lambda key, values: rare_import(key)},
        {"sort_values": rare_import},
    ],
    ids=lambda functions: next(iter(functions)),
)
def test_missing_package_fails_job_instead_of_skipping_records(server, functions):
    plain = {"map": lambda number, item: [(item, item)] * 2, "reduce": lambda key, values: 1}
    job = server.startup(range(8), **plain | functions, options=SKIP)
    with pytest.raises(MapReduceError, match=r"(?s)'rare_package'.*on node embedded"):
        job.result(WAIT_S)


def test_file_is_not_skipped_when_decompression_package_is_missing(server, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "lz4", None)
    (tmp_path / "a.txt").write_text("a\n")
    # Use a pipe, so that this process has to decompress the data itself.
    reading, writing = os.pipe()
    os.write(writing, b"\x04\x22\x4d\x18" + bytes(20))
    os.close(writing)
    files = [tmp_path / "a.txt", Path(f"/dev/fd/{reading}")]
    with open(reading), pytest.raises(InputError, match="pip install lz4"):
        server.startup(files, lambda n, line: [], reducers.sum, options=SKIP).result(60)


@pytest.mark.parametrize(("records", "work"), [(300, 60_000), (20_000, 0)], ids=["slow", "many"])
def test_persistent_http_errors_skip_only_affected_records(server, records, work):
    def fetch(index, number):
        sum(range(work))
        if number % 20 == 3:
            raise HTTPError("/item", 404, "Not Found", None, None)
        return [(number, 1)]

    options = Options(on_bad_record="skip:10%")
    job = server.startup(range(records), fetch, reducers.sum, options=options)
    with warns_of_skipped(f"{records // 20:,} bad records"):
        assert job.result(WAIT_S) == {number: 1 for number in range(records) if number % 20 != 3}
    assert job.skipped_total == records // 20


def equip(folder):
    """Create a package and files 0 to 8, and return the environment of a node that has them."""
    (folder / "rare_package.py").touch()
    for number in range(9):
        (folder / str(number)).write_text(str(number))
    path = os.pathsep.join([str(folder), *sys.path])
    return {"PYTHONPATH": path, "FOLDER_OF_NODE": str(folder)}


def check_jobs_reach_the_equipped_node(server):
    def read(index, number):
        with open(os.path.join(os.environ.get("FOLDER_OF_NODE", "/none"), str(number))) as file:
            return [("sum", int(file.read()))]

    def needs_package(index, number):
        import rare_package  # noqa: F401

        return [("sum", number)]

    for options in (SKIP, Options()):
        for function in (needs_package, read):
            job = server.startup(range(9), function, reducers.sum, options=options)
            assert job.result(WAIT_S) == {"sum": 36}
    job = server.startup(range(10), read, reducers.sum, options=SKIP)
    assert job.result(WAIT_S) == {"sum": 36}
    assert [bad.where for bad in job.skipped] == ["item 9"]


@pytest.mark.slow
def test_tasks_move_to_only_node_with_required_package_and_files(tmp_path, monkeypatch):
    with ChaosCluster(3) as cluster:
        with monkeypatch.context() as patch:
            for name, value in equip(tmp_path).items():
                patch.setenv(name, value)
            cluster.add_all(1)
        cluster.await_whole()
        with cluster.server() as server:
            check_jobs_reach_the_equipped_node(server)


def test_good_records_are_mapped_once_while_three_nodes_confirm_bad_records(
    local_cluster, tmp_path
):
    log = tmp_path / "calls"

    def decode(number):
        with log.open("a") as file:
            file.write(f"{number}\n")
        counter("decoded").add()
        if number % 50 == 7:
            print("cannot decode", number)
            raise OSError("image file is truncated")
        print("decoded", number)
        return number

    options = Options(on_bad_record="skip:8", backups=False)
    with ServerInterface(str(local_cluster.nodes[0].address), quiet=True) as server:
        run = server.read(range(400), options=options).map(decode).map_batches(list, size=8).start()
        bad = [*range(7, 400, 50)]
        with warns_of_skipped("8 bad records"):
            assert run.result() == [number for number in range(400) if number not in bad]
        assert [one.record for one in run.bad_records()] == bad
        assert run.counters == {"decoded": 392}
        assert len(run.logs()) == 400
    calls = Counter(map(int, log.read_text().split()))
    assert calls == {number: 3 if number in bad else 1 for number in range(400)}


def test_confirming_bad_items_on_a_ring_repeats_no_successful_batch(local_cluster, tmp_path):
    log = tmp_path / "sent"

    def reject(bad, number):
        if number % 100 == bad:
            raise OSError("the image is truncated")
        return number

    def send(batch):
        numbers = [reject(50, number) for number in batch]
        with open(log, "a") as file:
            file.write("".join(f"{number}\n" for number in numbers))
        return numbers

    options = Options(on_bad_record="skip:4%", backups=False)
    with ServerInterface(str(local_cluster.nodes[0].address), quiet=True) as server:
        pages = server.read(range(0, 400, 100), options=options)
        rows = pages.flat_map(lambda first: range(first, first + 100)).map(lambda n: reject(30, n))
        with warns_of_skipped("12 bad records"):
            kept = rows.map_batches(send, size=8).map(lambda n: reject(70, n)).collect()
    assert kept == [number for number in range(400) if number % 100 not in (30, 50, 70)]
    sent = sorted(map(int, log.read_text().split()))
    assert sent == [number for number in range(400) if number % 100 not in (30, 50)]


def test_ring_skips_only_the_items_that_crash_or_fail(local_cluster):
    def decode(number):
        if number == 130:
            os._exit(1)
        if number == 170:
            raise OSError("the image is truncated")
        return number

    with ServerInterface(str(local_cluster.nodes[0].address), quiet=True) as server:
        shards = server.read(range(0, 400, 100), options=Options(on_bad_record="skip:2"))
        images = shards.flat_map(lambda first: range(first, first + 100)).map(decode)
        with warns_of_skipped("2 bad records"):
            kept = images.map_batches(list, size=8).collect()
    assert kept == [number for number in range(400) if number not in (130, 170)]


class InTurn:
    """An engine that distributes calls to its executors round-robin."""

    def __init__(self, executors):
        self.slots = len(executors)
        self._executors = executors
        self._engines = cycle([ExecutorEngine(executor) for executor in executors])

    def submit(self, calls):
        return [next(self._engines).submit([call])[0] for call in calls]

    def close(self):
        for executor in self._executors:
            executor.shutdown()


@pytest.mark.slow
def test_tasks_move_to_only_engine_worker_with_required_package_and_files(tmp_path, monkeypatch):
    def worker():
        executor = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
        executor.submit(os.getpid).result(WAIT_S)
        return executor

    executors = [worker(), worker()]
    with monkeypatch.context() as patch:
        for name, value in equip(tmp_path).items():
            patch.setenv(name, value)
        patch.syspath_prepend(tmp_path)
        executors.append(worker())
    with ServerInterface(InTurn(executors), quiet=True) as server:
        check_jobs_reach_the_equipped_node(server)
