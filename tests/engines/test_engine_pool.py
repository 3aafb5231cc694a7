"""Tests a node with engines that fail, are invalid, or never run a call."""

from __future__ import annotations

import multiprocessing
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor

import msgspec
import pytest
from engines_here import Threads

from map_reduce import ServerInterface
from map_reduce.engines import Returned, host
from map_reduce.engines.stored_objects import keep
from map_reduce.errors import ClusterError, ConfigError
from map_reduce.util.scratch import remove_abandoned

WAIT_S = 60


def to_itself(number, item):
    return [(item % 3, number)]


def count(key, values):
    return len(values)


class Losing(Threads):
    """An engine that loses the first few calls of each kind."""

    def __init__(self, losses):
        super().__init__()
        self.left = {host.attempt: losses, keep: losses}

    def run(self, call):
        if self.left.get(call.function, 0):
            self.left[call.function] -= 1
            raise ConnectionError("the worker is gone")
        return super().run(call)


@pytest.mark.long
def test_calls_lost_by_engine_are_retried():
    ballast = b"x" * 200_000  # Large functions are uploaded separately.
    with ServerInterface(Losing(1), quiet=True) as server:
        job = server.startup(range(64), lambda n, x: [(len(ballast) and x % 3, n)], count)
        assert job.result(WAIT_S) == {0: 22, 1: 21, 2: 21}


@pytest.mark.long
def test_misspelled_preload_setting_of_engine_workers_fails_the_job(monkeypatch):
    host.HOST.leave()
    monkeypatch.setenv("MAP_REDUCE_PRELOAD", "urlib3")
    with ServerInterface(Threads(), quiet=True) as server:
        job = server.startup(range(4), to_itself, count)
        with pytest.raises(ClusterError, match="MAP_REDUCE_PRELOAD names 'urlib3'"):
            job.result(WAIT_S)


@pytest.mark.long
@pytest.mark.linux
def test_engine_workers_preload_named_modules(monkeypatch):
    host.HOST.leave()
    monkeypatch.setenv("MAP_REDUCE_PRELOAD", "wave")
    with ServerInterface(Threads(), quiet=True) as server:
        assert list(server.map(eval, ["'wave' in __import__('sys').modules"])) == [True]


def test_job_fails_if_engine_loses_every_call():
    with ServerInterface(Losing(1000), quiet=True) as server:
        job = server.startup(range(64), to_itself, count)
        with pytest.raises(ClusterError, match="ConnectionError: the worker is gone"):
            job.result(WAIT_S)


@pytest.mark.long
def test_functions_are_sent_to_engine_once():
    ballast = b"x" * 200_000
    engine = Threads()
    arguments = []
    run = engine.run
    engine.run = lambda call: arguments.append(len(call.argument)) or run(call)
    with ServerInterface(engine, quiet=True) as server:
        job = server.startup(range(200), lambda n, x: [(len(ballast), n)], count)
        assert job.result(WAIT_S) == {200_000: 200}
    assert sum(size > 100_000 for size in arguments) == 1


@pytest.mark.long
def test_plain_executor_works_as_engine_and_stays_open(capsys):
    with ThreadPoolExecutor(3) as executor:
        with ServerInterface(executor) as server:
            assert server.startup(range(64), to_itself, count).result(WAIT_S)[0] == 22
        assert executor.submit(int).result() == 0  # The executor is still open.
    assert "3 slots" in capsys.readouterr().err


class Old(Threads):
    def run(self, call):
        return Returned(msgspec.msgpack.encode(host.WorkerVersions("0.1.0", "3.9")), None)


def test_workers_with_other_versions_are_rejected():
    with pytest.raises(ConfigError, match=r"map-reduce 0\.1\.0 and Python 3\.9"):
        ServerInterface(Old())


class Silent(Threads):
    def submit(self, calls):
        failed = Future()
        failed.set_exception(ModuleNotFoundError("No module named 'map_reduce'"))
        return [failed for _ in calls]


def test_workers_without_this_library_give_install_hint():
    with pytest.raises(ClusterError, match="install map-reduce"):
        ServerInterface(Silent())


@pytest.mark.parametrize("given", [3.5, object(), "flink://127.0.0.1:1"])
def test_invalid_engine_is_rejected(given):
    with pytest.raises(ConfigError, match=r"(?i)spark"):
        ServerInterface(given)


@pytest.mark.parametrize("given", ["dask://nonsense", "dask", "ray://10.0.0.5"])
def test_engine_address_without_port_is_rejected(given):
    with pytest.raises(ConfigError, match="write HOST:PORT"):
        ServerInterface(given)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_process_does_not_use_parents_workers():
    forks = ProcessPoolExecutor(1, multiprocessing.get_context("fork"))
    for executor in (ThreadPoolExecutor(1), forks):
        with executor, ServerInterface(executor, quiet=True) as server:
            assert server.startup([0], to_itself, count).result(WAIT_S) == {0: 1}
    remove_abandoned()  # A forked process exits without cleaning up.
