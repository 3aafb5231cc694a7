"""The receipts of a ``write`` cover each item once, whichever workers or nodes fail."""

import os
import sqlite3
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from waiting import WAIT_S, eventually, take_time
from write_log import WriteLog, fail_at_first, flatten, is_first_time, reject

from map_reduce import Options, ServerInterface, per_worker
from map_reduce.errors import MapReduceWarning, WorkerBrokenError
from map_reduce.testing import ChaosCluster
from simulation.real_rings.records import SETTINGS

pytestmark = pytest.mark.long

NUMBERS = range(200)
SKIP = Options(on_bad_record="skip")


@pytest.fixture
def log(tmp_path):
    return WriteLog(tmp_path / "written")


@pytest.fixture(scope="module", params=["embedded", pytest.param("ring", marks=pytest.mark.posix)])
def any_server(request, worker_server):
    if request.param == "embedded":
        yield worker_server
        return
    with ChaosCluster(2, settings=SETTINGS) as ring, ring.server() as server:
        yield server


def without(bad):
    return [number for number in NUMBERS if number not in bad]


@pytest.mark.parametrize("options", [None, SKIP])
def test_killed_worker_leaves_one_receipt_per_item(worker_server, log, tmp_path, options):
    insert = log.writer()

    def insert_and_die(batch):
        insert(batch)
        if 55 in batch and is_first_time(tmp_path / "died"):
            os._exit(1)
        return batch

    receipts = worker_server.read(NUMBERS, options=options).write(insert_and_die, size=10)
    assert flatten(receipts) == [*NUMBERS]
    assert log.items.count(55) == 2


def test_item_that_always_kills_its_worker_is_skipped(worker_server):
    def insert(batch):
        if 55 in batch:
            os._exit(1)
        if 57 in batch:
            raise ValueError("a bad item")
        return batch

    with pytest.warns(MapReduceWarning, match="^2 bad records were skipped"):
        receipts = worker_server.read(NUMBERS, options=SKIP).write(insert, size=10)
    assert flatten(receipts) == without({55, 57})


@pytest.mark.parametrize("error", [ValueError, OSError, FileNotFoundError, MemoryError])
def test_confirming_bad_items_repeats_no_successful_batch(any_server, log, error):
    bad = {0, 33, 34, 150, 199}
    numbers = any_server.read(NUMBERS, options=SKIP)
    with pytest.warns(MapReduceWarning, match="^5 bad records were skipped"):
        receipts = numbers.write(log.writer(reject(bad, error)), size=16)
    assert flatten(receipts) == without(bad)
    assert log.items == without(bad)
    assert numbers._last_run.monitor.final_status.progress.stages[-1].records == len(NUMBERS)


@pytest.mark.parametrize("item", [0, 70, 198])
def test_item_is_written_once_after_a_short_outage(any_server, log, tmp_path, item):
    insert = log.writer(fail_at_first(item, tmp_path / "failed"))
    receipts = any_server.read(NUMBERS, options=SKIP).write(insert, size=16)
    assert flatten(receipts) == log.items == [*NUMBERS]


@pytest.mark.parametrize("item", [0, 70, 198])
def test_declared_broken_worker_repeats_no_successful_batch(worker_server, log, tmp_path, item):
    def check(batch):
        if item in batch and is_first_time(tmp_path / "declared"):
            raise WorkerBrokenError("the connection is lost")

    receipts = worker_server.read(NUMBERS, options=SKIP).write(log.writer(check), size=16)
    assert flatten(receipts) == log.items == [*NUMBERS]


def test_bad_items_that_break_a_connection_cost_only_themselves(worker_server, tmp_path):
    path = tmp_path / "numbers.db"
    with closing(sqlite3.connect(path)) as database:
        database.execute("create table numbers (n check (n not in (3, 70, 198)))")
    connect = per_worker(lambda: sqlite3.connect(path, timeout=WAIT_S))

    def insert(batch):
        try:
            with connect() as connection:
                connection.executemany("insert into numbers values (?)", zip(batch))
        except sqlite3.IntegrityError:
            # As after an aborted transaction, all later calls of this worker fail.
            connect().close()
            raise
        return batch

    with pytest.warns(MapReduceWarning, match="^3 bad records were skipped"):
        receipts = worker_server.read(NUMBERS, options=SKIP).write(insert, size=16)
    with closing(sqlite3.connect(path)) as database:
        rows = flatten(database.execute("select n from numbers order by n"))
    assert flatten(receipts) == rows == without({3, 70, 198})


@pytest.mark.parametrize("options", [None, SKIP, Options(cache=True, backups=True)])
def test_slow_write_of_a_small_input_uses_all_workers(log, options):
    insert = log.writer(lambda _: take_time(0.15))
    with ServerInterface(slots=4, quiet=True) as server:
        numbers = server.read(NUMBERS, options=options).filter(lambda _: True)
        receipts = numbers.write(lambda batch: (os.getpid(), insert(batch)), size=4)
    assert flatten(batch for _, batch in receipts) == log.items == [*NUMBERS]
    assert len({pid for pid, _ in receipts}) >= 4


@pytest.mark.slow
@pytest.mark.parametrize("method", ["map", "flat_map"])
def test_slow_step_before_a_large_batch_uses_all_workers(method):
    def fetch(number):
        take_time(0.1)
        item = number, os.getpid()
        return item if method == "map" else [item]

    with ServerInterface(slots=4, quiet=True) as server:
        items = getattr(server.read(NUMBERS), method)(fetch).write(list, commit=flatten)
    assert [number for number, _ in items] == [*NUMBERS]
    assert max(Counter(pid for _, pid in items).values()) < len(NUMBERS) / 2


@pytest.mark.slow
def test_divided_tasks_on_32_slots_write_each_item_once(log):
    bad = {5, 1001, 1999}

    def check(batch):
        take_time(0.05)
        reject(bad, OSError)(batch)

    with ServerInterface(slots=32, quiet=True) as server:
        numbers = server.read([2000], options=SKIP).flat_map(range)
        with pytest.warns(MapReduceWarning, match="^3 bad records were skipped"):
            receipts = numbers.write(log.writer(check), size=10)
    assert flatten(receipts) == log.items == [n for n in range(2000) if n not in bad]


@pytest.mark.posix
@pytest.mark.parametrize("victim", ["master", pytest.param("other", marks=pytest.mark.slow)])
def test_killed_node_leaves_one_receipt_per_item(log, tmp_path, victim):
    gate = tmp_path / "open"
    insert = log.writer()

    def insert_and_wait(batch):
        insert(batch)
        if batch[0] >= 60 and not gate.exists():
            (tmp_path / f"waiting-{os.getpid()}").touch()
            eventually(gate.exists)
        return batch

    commits = []
    with ChaosCluster(3, settings=SETTINGS) as ring, ring.server() as server:
        numbers = server.read(NUMBERS, options=SKIP if victim == "other" else None)
        with ThreadPoolExecutor(1) as thread:
            writing = thread.submit(numbers.write, insert_and_wait, size=5, commit=commits.append)
            try:
                eventually(lambda: len([*tmp_path.glob("waiting-*")]) >= 3)
                eventually(lambda: numbers._last_run)
                master = ring.master_of(numbers._last_run.monitor._job_id)
                other = next(node for node in ring.running if node is not master)
                ring.kill(master if victim == "master" else other)
            finally:
                gate.touch()
            writing.result(WAIT_S)
    assert [*map(flatten, commits)] == [[*NUMBERS]]
    assert len(log.items) > len(NUMBERS)


CACHED_WRITE = """
import os, sys, time
from map_reduce import Options, ServerInterface

address, folder = sys.argv[1:]

def insert(batch):
    if not os.path.exists(folder + "/started"):
        open(folder + "/started", "x").close()
        while not os.path.exists(folder + "/open"):
            time.sleep(0.02)
    return batch

print(ServerInterface(address).read([-1], options=Options(cache=True)).map(abs).write(insert))
"""


@pytest.mark.posix
@pytest.mark.slow
def test_cached_rerun_does_not_wait_for_the_write_of_an_equal_job(tmp_path):
    with ChaosCluster(2, settings=SETTINGS) as ring:
        command = [sys.executable, "-c", CACHED_WRITE, str(ring.running[0].address), str(tmp_path)]
        with subprocess.Popen(command) as first:
            try:
                eventually((tmp_path / "started").exists)
            finally:
                first.kill()
        try:
            output = subprocess.check_output(command, timeout=WAIT_S)
        finally:
            (tmp_path / "open").touch()
    assert output.split() == [b"[[1]]"]
