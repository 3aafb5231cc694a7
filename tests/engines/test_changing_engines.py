"""Tests engines whose workers join and fail, and the limits of Dask and Spark."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from changing_engines import CHANGING, WAIT_S, dask_cluster, meet, spark_session
from engines_here import Threads
from waiting import eventually

from map_reduce import ServerInterface
from map_reduce.engines import EngineCall, Slice, connect, size
from map_reduce.engines.connect import resolve_engine
from map_reduce.engines.stored_objects import keep
from map_reduce.errors import ConfigError, NoNodeError
from map_reduce.util.scratch import remove_abandoned

RECORDS = 600


@pytest.fixture(autouse=True)
def _surroundings(monkeypatch):
    monkeypatch.delenv("MR_SLOTS", raising=False)
    monkeypatch.setattr(size, "POLL_S", 0.05)
    yield
    remove_abandoned()  # Killed workers do not remove their folders.


def start_large_job(server, reducing=lambda: None):
    """Start a job with large functions, large input, and large nondeterministic map outputs."""
    ballast = os.urandom(1_500_000)

    def pad(number, item):
        return [(number % 7, (number, item + os.urandom(ballast[0] + os.urandom(1)[0])))]

    def numbers(key, values):
        reducing()
        return [number for number, _ in values]

    return server.startup([os.urandom(8_000) for _ in range(RECORDS)], pad, numbers)


EXPECTED = {key: [*range(key, RECORDS, 7)] for key in range(7)}


# Ray's shutdown raises SystemExit in a thread that waits for it. Only pytest reports that.
@pytest.mark.filterwarnings("ignore:(?s)Exception in thread map-reduce-engine-size.*SystemExit")
@pytest.mark.engines
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", CHANGING)
def test_job_succeeds_while_engine_adds_and_loses_workers(kind, tmp_path, monkeypatch):
    reducing, killed = tmp_path / "reducing", tmp_path / "killed"

    def wait_for_the_kill():
        reducing.touch()
        eventually(killed.exists, 2 * WAIT_S)

    # Add the first worker when the "no workers" warning is logged.
    monkeypatch.setattr(connect, "FIRST_WORKER_WARNING_S", 0)
    monkeypatch.setattr(connect._log, "warning", lambda *message: cluster.add_worker())
    with CHANGING[kind]() as cluster, ServerInterface(cluster.target, quiet=True) as server:
        job = start_large_job(server, wait_for_the_kill)
        cluster.add_worker()
        eventually(reducing.exists, WAIT_S)
        eventually(lambda: server._session.capacity()[0] == 2, WAIT_S)
        cluster.kill_worker()
        killed.touch()
        assert job.result(WAIT_S) == EXPECTED


class Forgetful(Threads):
    """An engine that loses all stored data when it receives the first reduce task."""

    def __init__(self, recomputes):
        super().__init__()
        self.recomputes = recomputes
        self.lock = threading.Lock()
        self.kept = []
        self.has_lost = False

    def run(self, call):
        with self.lock:
            if not self.has_lost and any(kept["call"].slices for kept, _, _ in call.slices):
                self.has_lost = True
                for kept in self.kept:
                    del kept["bytes"]
        told, data = self.execute(call)
        self.kept.append(kept := {"call": call, "bytes": data})
        return super().run(EngineCall(lambda *_: (told, kept), b""))

    def execute(self, call):
        for kept, _, _ in call.slices:
            if "bytes" not in kept and self.recomputes:
                kept["bytes"] = self.execute(kept["call"])[1]
        data = [kept["bytes"][first:last] for kept, first, last in call.slices]
        return call.function(call.argument, data)


@pytest.mark.long
@pytest.mark.parametrize("recomputes", [False, True])
def test_lost_intermediate_data_is_recomputed(recomputes):
    engine = Forgetful(recomputes)
    with ServerInterface(engine, quiet=True) as server:
        assert start_large_job(server).result(WAIT_S) == EXPECTED
    assert engine.has_lost


@pytest.mark.long
def test_every_thread_of_an_executor_is_used(tmp_path):
    threads = min(os.cpu_count() + 2, 12)
    with ThreadPoolExecutor(threads) as executor, ServerInterface(executor, quiet=True) as server:
        assert meet(server, tmp_path, threads).result(WAIT_S) == {0: 200}


@pytest.mark.slow
def test_slots_added_later_are_used(tmp_path):
    engine = Threads()
    engine.slots, engine.slots_per_process, engine.threads = 0, 6, ThreadPoolExecutor(6)
    with ServerInterface(engine, quiet=True) as server:
        engine.slots = 6
        eventually(lambda: server._session.capacity()[0] == 6, WAIT_S)
        assert meet(server, tmp_path, 6).result(WAIT_S) == {0: 200}


def test_engine_without_workers_fails_after_timeout(monkeypatch):
    monkeypatch.setattr(connect, "FIRST_WORKER_WARNING_S", 0)
    monkeypatch.setattr(connect, "FIRST_WORKER_S_MAX", 0)
    engine, closed = Threads(), threading.Event()
    engine.slots, engine.run, engine.close = 0, lambda call: closed.wait(), closed.set
    with pytest.raises(NoNodeError, match="no workers"):
        ServerInterface(engine)


CONNECT_SESSION = type("SparkSession", (), {"__module__": "pyspark.sql.connect.session"})()


@pytest.mark.parametrize("given", ["sc://127.0.0.1:15002", CONNECT_SESSION])
def test_spark_connect_is_rejected(given):
    with pytest.raises(ConfigError, match=r"Spark Connect .* no RDDs"):
        ServerInterface(given)


def join(argument, inputs):
    return b"".join([argument, *inputs]), b""


@pytest.mark.engines
def test_dask_shuffle_needs_no_task_per_map_reduce_pair():
    with dask_cluster(n_workers=2, processes=False, protocol="tcp") as cluster:
        engine = resolve_engine(cluster.scheduler_address)
        maps = engine.submit([EngineCall(keep, bytes(range(20)))] * 20)
        kept = [future.result(WAIT_S).kept for future in maps]
        reads = [tuple(Slice(each, n, n + 1) for each in kept) for n in range(20)]
        reduces = engine.submit([EngineCall(join, b"", slices) for slices in reads])
        assert [each.result(WAIT_S).told for each in reduces] == [
            bytes([n]) * 20 for n in range(20)
        ]
        assert cluster.scheduler.n_tasks <= 2 * (20 + 20)
        engine.close()


@pytest.mark.engines
def test_dask_cluster_with_tls_works_once_configured(tmp_path):
    dask = pytest.importorskip("dask")
    security = pytest.importorskip("distributed").Security.temporary()
    settings = {}
    for name in ("ca_file", "client_cert", "client_key"):
        (tmp_path / name).write_text(getattr(security, f"tls_{name}"))
        key = "ca-file" if name == "ca_file" else name.replace("_", ".")
        settings[f"distributed.comm.tls.{key}"] = str(tmp_path / name)
    with dask_cluster(n_workers=1, processes=False, protocol="tls", security=security) as cluster:
        with pytest.raises(ConfigError, match=r"distributed\.comm\.tls"):
            ServerInterface(cluster.scheduler_address)
        with dask.config.set(settings), ServerInterface(cluster.scheduler_address) as server:
            assert start_large_job(server).result(WAIT_S) == EXPECTED


@pytest.mark.engines
@pytest.mark.timeout(600)
def test_spark_transfers_data_larger_than_its_message_limits():
    limits = {"spark.rpc.message.maxSize": "1", "spark.driver.maxResultSize": "2m"}
    with spark_session("local-cluster[1,2,512]", limits) as session:
        engine = resolve_engine(session)
        arguments = [os.urandom(2_200_000), b"small"]
        futures = engine.submit([EngineCall(join, argument) for argument in arguments])
        assert [future.result(WAIT_S).told for future in futures] == arguments
        engine.close()
