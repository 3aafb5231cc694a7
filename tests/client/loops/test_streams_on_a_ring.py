"""Streaming results from a ring of real processes while nodes are killed."""

import os
from itertools import islice

import pytest
from waiting import eventually

from map_reduce import ServerInterface
from map_reduce.client.cluster import outage
from map_reduce.errors import JobLostError
from map_reduce.session.local_cluster import LocalCluster

pytestmark = pytest.mark.long

ITEMS = 80


def kill(node):
    node.process.kill()
    node.process.wait()


@pytest.mark.slow
@pytest.mark.parametrize("is_open", [False, True], ids=["pipeline", "map"])
def test_each_result_is_yielded_once_even_if_master_is_killed(gate, is_open):
    wait = gate.waiter()

    def label(number):
        return number, os.urandom(8), number < ITEMS // 2 or wait()

    with (
        LocalCluster(3, slots=1) as cluster,
        ServerInterface(str(cluster.nodes[0].address), quiet=True) as server,
    ):
        handle = None if is_open else server.read(range(ITEMS)).map(label).start()
        results = server.map(label, range(ITEMS)) if is_open else iter(handle)
        got = [*islice(results, 5)]
        (job,) = server.jobs()
        kill(next(node for node in cluster.nodes if str(node.address) == job.master))
        gate.open()
        got += islice(results, ITEMS - len(got))
        if handle is not None:
            assert handle.result() == got
        assert [number for number, _, _ in (*got, *results)] == [*range(ITEMS)]


@pytest.mark.slow
def test_results_before_a_failure_are_yielded_after_master_is_killed(gate):
    wait = gate.waiter()

    def invert(number):
        return number if number < 1 or (wait() and number < 3) else 1 / 0

    with (
        LocalCluster(3, slots=1) as cluster,
        ServerInterface(str(cluster.nodes[0].address), quiet=True) as server,
    ):
        results = server.map(invert, range(5))
        got = [next(results)]
        (job,) = server.jobs()
        gate.open()
        eventually(lambda: server.attach(job.id).state == "failed")
        kill(next(node for node in cluster.nodes if str(node.address) == job.master))
        with pytest.raises(ZeroDivisionError):
            got += results
        assert got == [0, 1, 2]


def test_loop_with_progress_bar_raises_when_cluster_is_lost(monkeypatch):
    monkeypatch.setattr(outage, "JOB_LOST_S", 1.0)
    with (
        LocalCluster(1, slots=1) as cluster,
        ServerInterface(str(cluster.nodes[0].address), quiet=True, progress=True) as server,
    ):
        results = server.map(abs, range(ITEMS))
        next(results)
        kill(cluster.nodes[0])
        with pytest.raises(JobLostError, match="could not be reached"):
            list(results)
