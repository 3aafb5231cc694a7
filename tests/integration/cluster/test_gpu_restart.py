"""Runs that have used the only GPU node wait while it restarts."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from waiting import WAIT_S, eventually

from map_reduce import Options, ServerInterface
from map_reduce.client.loops import windows
from map_reduce.errors import ClusterError, NoNodeError
from map_reduce.testing import ChaosCluster
from simulation.real_rings.records import SETTINGS

pytestmark = pytest.mark.slow

GPU = Options(gpus_per_worker=1)
ITEMS = list(range(8))


def test_runs_wait_for_restarting_gpu_node_across_takeovers(tmp_path, monkeypatch, caplog):
    def hold(item):
        (tmp_path / "held").touch()
        eventually((tmp_path / "open").exists)
        return item

    def count_warnings():
        return caplog.text.count("has lost its last node with enough GPUs")

    def find_master(job):
        try:
            return ring.master_of(job.id)
        except ClusterError:
            return None

    def submit_to_gpu_master():
        """Return a new job if the GPU node has become its master."""
        job = server.startup(ITEMS, lambda _, n: [(0, hold(n))], lambda _, ns: sum(ns), options=GPU)
        if eventually(lambda: find_master(job)) is gpu_node:
            return job
        job.cancel()
        return None

    # A cached loop then runs one job for its first chunk, and another for the remaining items.
    monkeypatch.setattr(windows, "FIRST_ITEMS", 1)
    monkeypatch.setattr(windows, "GROWTH", 1000)
    many = range(500)
    monkeypatch.setenv("MR_GPUS", "0")
    with (
        ThreadPoolExecutor(5) as threads,
        ChaosCluster(1, keep_data=True, settings=SETTINGS) as ring,
    ):
        (gpu_node,) = ring.nodes
        monkeypatch.setenv("MR_GPUS", "none")
        ring.add_all(3)
        ring.await_whole()
        address = str(ring.nodes[1].address)
        with ServerInterface(address, quiet=True) as server, server.executor(options=GPU) as pool:
            # These two runs have used the GPU node, and have no task on it when it dies.
            assert pool.submit(abs, -1).result() == 1
            cached = Options(gpus_per_worker=1, cache=True)
            windowed = server.map(abs, iter(many), options=cached)
            assert next(windowed) == 0

            # This pipeline is interrupted in its last stage.
            grouped = server.read(ITEMS, options=GPU).distinct().sort().map(hold)
            pipeline = grouped.start()
            eventually((tmp_path / "held").exists)

            job = eventually(submit_to_gpu_master)
            ring.await_copies()

            ring.kill(gpu_node)
            (tmp_path / "open").touch()
            runs = [
                threads.submit(pipeline.result),
                threads.submit(job.result),
                pool.submit(abs, -2),
            ]
            eventually(lambda: count_warnings() >= len(runs) or any(run.done() for run in runs))

            # The cached loop submits its next job only now that the node has left the ring.
            runs.append(threads.submit(list, windowed))

            # New runs fail meanwhile.
            with pytest.raises(NoNodeError, match="no node has that many GPUs"):
                list(server.map(abs, ITEMS, options=GPU))
            with pytest.raises(NoNodeError, match="no node has that many GPUs"):
                server.read(ITEMS, options=GPU).map(abs).collect()

            # The cached loop warns only when its first long poll returns.
            eventually(lambda: count_warnings() >= len(runs) or any(run.done() for run in runs))
            assert count_warnings() >= len(runs)

            # A master that has never seen the GPU node dies too.
            ring.await_copies()
            ring.restart(eventually(lambda: find_master(job)))
            eventually(lambda: job._monitor.status().awaits_gpus or runs[1].done())

            monkeypatch.setenv("MR_GPUS", "0")
            ring.restart(gpu_node)
            results = [run.result(WAIT_S) for run in runs]
            assert results == [ITEMS, {0: sum(ITEMS)}, 2, list(many[1:])]
