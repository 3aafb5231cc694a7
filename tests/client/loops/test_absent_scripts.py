"""Loops whose script is killed, suspended or disconnected, on a node with short timeouts."""

import signal
import subprocess
import sys
import threading

import pytest
from waiting import eventually

from map_reduce import ServerInterface
from map_reduce.cli import main
from map_reduce.client.history.listing import all_jobs
from map_reduce.client.loops import node_links
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.errors import JobCancelledError
from map_reduce.scheduling.loops import lender
from map_reduce.server import health
from map_reduce.server.configs import NodeConfig
from map_reduce.server.node import Node
from map_reduce.server.tokens import credentials

pytestmark = [pytest.mark.long, pytest.mark.slow]

ITEMS = 12

SCRIPT = """
import sys, time
from map_reduce import ServerInterface
list(ServerInterface(sys.argv[1], quiet=True).map(time.sleep, [600]))
"""


@pytest.fixture
def node(monkeypatch):
    # This timeout must exceed the lifetime of an idle call stream.
    monkeypatch.setattr(lender, "SCRIPT_ABSENT_S", 2.5)
    monkeypatch.setattr(health, "INTERVAL_S", 0.05)
    config = NodeConfig(host="127.0.0.1", port=0, slots=1)
    node = Node(PyroTransport(credentials(None)), config=config)
    yield node
    node.close()


@pytest.fixture
def server(node):
    with ServerInterface(str(node.address), quiet=True) as server:
        yield server


@pytest.fixture
def is_cut_off(monkeypatch):
    """An event that simulates a network outage: while it is set, links to nodes cannot send."""
    event, send = threading.Event(), node_links.RemoteLink._send

    def send_when_connected(link, message):
        eventually(lambda: not event.is_set())
        return send(link, message)

    monkeypatch.setattr(node_links.RemoteLink, "_send", send_when_connected)
    monkeypatch.setattr(node_links.LivenessRequest, "renew", lambda attendance: True)
    monkeypatch.setattr(node_links, "HOLD_S", 0.05)
    yield event
    event.clear()


def list_phases(server):
    return [job.phase for job in all_jobs(server._session)]


@pytest.mark.skipif(not hasattr(signal, "SIGSTOP"), reason="it stops a process")
def test_call_keeps_running_while_script_is_suspended(node, server, monkeypatch):
    pool, sweeps = node._parts.local.pool, []
    with subprocess.Popen([sys.executable, "-c", SCRIPT, str(node.address)]) as script:
        try:
            eventually(lambda: pool.running() and server.jobs())
            script.send_signal(signal.SIGSTOP)
            monkeypatch.setattr(node._lender, "_evict_suspended_loops", lambda: sweeps.append(None))
            eventually(lambda: len(sweeps) > 60)
            assert (pool.busy(), list_phases(server)) == (1, ["map"])
        finally:
            script.kill()
    eventually(lambda: not pool.busy() and list_phases(server) == ["cancelled"])


def test_disconnected_script_resumes_without_losing_or_repeating_calls(
    node, server, is_cut_off, gate
):
    wait, folder = gate.waiter(), gate.path.parent

    def call(number):
        with open(folder / "calls", "a") as file:
            file.write(f"{number} ")
        if number:
            wait()
        return [number] * 100_000

    results = server.map(call, range(ITEMS), concurrency=2, calls_max=ITEMS)
    got = [next(results)]
    is_cut_off.set()
    gate.open()
    eventually(lambda: list_phases(server) == ["cancelled"])
    is_cut_off.clear()
    eventually(lambda: list_phases(server) == ["map"])
    assert [*got, *results] == [[number] * 100_000 for number in range(ITEMS)]
    assert sorted(map(int, (folder / "calls").read_text().split())) == [*range(ITEMS)]
    eventually(lambda: list_phases(server) == ["done"])


def test_loop_of_disconnected_script_can_be_cancelled(node, server, is_cut_off, capsys):
    results = server.map(abs, range(10**9))
    next(results)
    [job] = eventually(server.jobs)
    target = [job.id[:8], "--address", str(node.address)]
    assert main(["fetch", *target]) == 1
    assert "only to its script" in capsys.readouterr().err
    is_cut_off.set()
    eventually(lambda: list_phases(server) == ["cancelled"])
    assert main(["cancel", *target]) == 0
    is_cut_off.clear()
    with pytest.raises(JobCancelledError, match="cancelled by"):
        list(results)
