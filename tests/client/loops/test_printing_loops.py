"""Pools forward their workers' printed output. Other loops report where to find the output."""

import os
import sys

import pytest

from map_reduce import Options
from map_reduce.client.history.logs import JobLog
from map_reduce.dht.transport.wire import MESSAGE_BYTES_MAX
from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def cluster():
    with ChaosCluster(1) as ring:
        yield ring


@pytest.fixture
def remote(cluster):
    with cluster.server() as server:
        yield server


@pytest.mark.parametrize("is_remote", [False, True])
def test_pool_forwards_exact_output_bytes_before_each_result(
    server, remote, is_remote, capsysbinary, monkeypatch
):
    def write(data):
        sys.stdout.buffer.write(data)
        os.write(2, b"done\n")
        return 1 / len(data)

    with (remote if is_remote else server).pool(1) as pool:
        capsysbinary.readouterr()
        monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
        for data in (b"a\n", b"a\n", b"\xff\r\nno end", b"x" * MESSAGE_BYTES_MAX, b"a\n" * 9000):
            pool.apply(write, [data])
            assert capsysbinary.readouterr() == (data, b"done\n")
        with pytest.raises(ZeroDivisionError):
            pool.apply(write, [b""])
        assert capsysbinary.readouterr() == (b"", b"done\n")


def map_on_executor(server, function, items):
    with server.executor() as executor:
        return executor.map(function, items)


RUNS = {
    "executor": map_on_executor,
    "batches": lambda server, *given: server.map(*given),
    "lanes": lambda server, *given: server.map(*given, concurrency=2),
    "windows": lambda server, *given: server.map(*given, options=Options(cache=True)),
    "pipeline": lambda server, function, items: server.read(items).map(function).collect(),
}


@pytest.mark.parametrize("kind", RUNS)
def test_other_apis_print_hint_about_logs_command_once(remote, capsys, kind):
    list(RUNS[kind](remote, len, ["silent"]))
    assert "printed" not in capsys.readouterr().err
    for word in ("first", "second"):
        list(RUNS[kind](remote, print, [word]))
    output, errors = capsys.readouterr()
    assert not output
    _, arguments = errors.split("map-reduce logs ")
    job_id = remote.record(arguments.split()[0]).id
    assert [line.text for line in JobLog(remote._session, job_id).fetch_new()] == ["first"]
