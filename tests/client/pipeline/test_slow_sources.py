"""Slow steps after a Source use all workers, and get each record once although nodes die."""

import os
import random

import psutil
import pytest
from expected_warnings import may_skip_records
from waiting import eventually, take_time

from map_reduce import Options, ServerInterface, Source, origin, per_worker
from map_reduce.errors import WorkerBrokenError
from map_reduce.testing import ChaosCluster
from simulation.real_rings.records import SETTINGS

pytestmark = pytest.mark.long

RECORDS = 1500
WAIT_S = 90


def shuffle(count):
    """Yield the rows in another order each time, as a database can."""
    rows = [{"number": number} for number in range(count)]
    random.SystemRandom().shuffle(rows)
    yield from rows


def work(row):
    take_time(0.004)
    return row["number"]


@pytest.fixture(scope="module")
def wide():
    with ServerInterface(slots=32, quiet=True) as server:
        yield server


@pytest.mark.parametrize(
    "options",
    [None, Options(on_bad_record="skip:1"), Options(seed=1)],
    ids=["plain", "skipping", "seeded"],
)
def test_one_part_is_read_once_for_many_workers(wide, calls, options):
    def note(row):
        take_time(0.02)
        return row["number"], origin().number, os.getpid()

    rows = wide.read(Source([RECORDS], calls.wrap("read", shuffle)), options=options)
    numbers, positions, pids = zip(*rows.map(note).collect(), strict=True)
    assert sorted(numbers) == [*positions] == [*range(RECORDS)]
    assert (calls.count("read"), len({*pids}) >= 8) == (1, True)


def test_shared_part_is_cached(wide, calls):
    source = Source([RECORDS], calls.wrap("read", range), version=lambda part: 1)
    step = calls.wrap("step", lambda number: work({"number": number}))
    numbers = wide.read(source, options=Options(cache=True)).map(step)
    assert numbers.collect() == numbers.collect() == [*range(RECORDS)]
    assert (calls.count("read"), calls.count("step")) == (1, RECORDS)


@may_skip_records
def test_damaged_end_of_a_shared_part_is_one_bad_record(wide):
    def damaged(count):
        yield from shuffle(count)
        raise EOFError

    rows = wide.read(Source([RECORDS], damaged), options=Options(on_bad_record="skip"))
    with pytest.warns(match=f"1 bad record was skipped.*from record {RECORDS} on"):
        assert sorted(rows.map(work).collect()) == [*range(RECORDS)]


def test_part_finishes_although_every_worker_wears_out(wide):
    uses = per_worker(list)

    def use(row):
        uses().append(row)
        if len(uses()) > 100:
            raise WorkerBrokenError("worn out")
        return row["number"]

    assert sorted(wide.read(Source([450], shuffle)).map(use).collect()) == [*range(450)]


@pytest.mark.posix
@pytest.mark.parametrize("victim", ["reader", "master"])
@pytest.mark.parametrize("shuffles", [True, False], ids=["shuffle", "map only"])
def test_each_record_counts_once_after_a_node_dies(tmp_path, victim, shuffles):
    def read(count):
        (tmp_path / f"reader-{os.getpid()}").touch()
        return shuffle(count)

    def step(row):
        if origin().number > RECORDS // 2:
            (tmp_path / "halfway").touch()
            eventually((tmp_path / "killed").exists)
        return work(row)

    with ChaosCluster(3, settings=SETTINGS) as cluster, cluster.server() as server:
        numbers = server.read(Source([RECORDS], read)).map(step)
        handle = (numbers.count_by() if shuffles else numbers.map(lambda n: (n, 1))).start()
        eventually((tmp_path / "halfway").exists)
        [reader] = (int(path.name.split("-")[1]) for path in tmp_path.glob("reader-*"))
        parents = {process.pid for process in psutil.Process(reader).parents()}
        [node] = (node for node in cluster.running if node.pid in parents)
        cluster.kill(node if victim == "reader" else cluster.master_of(handle.id))
        (tmp_path / "killed").touch()
        assert sorted(handle.result(WAIT_S)) == [(number, 1) for number in range(RECORDS)]
