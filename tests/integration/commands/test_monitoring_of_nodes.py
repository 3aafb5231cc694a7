"""The monitoring data that real nodes report."""

from __future__ import annotations

import http.client
import re
import signal
from pathlib import Path

import pytest
from memory_ring import MemoryRing
from waiting import eventually

from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import Unreachable
from map_reduce.server import node as node_module
from map_reduce.session.node_process import NodeLaunch, terminate_all

pytestmark = pytest.mark.long


def ask(port: int, path: str, timeout_s: float = 30.0) -> tuple[int, str]:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=timeout_s)
    try:
        connection.request("GET", path)
        reply = connection.getresponse()
        return reply.status, reply.read().decode()
    finally:
        connection.close()


def test_node_exports_metrics_and_health_check_times_out_while_frozen(tmp_path: Path) -> None:
    log = tmp_path / "log"
    with open(log, "wb") as file:
        settings = {"MR_METRICS_ADDRESS": "127.0.0.1:0"}
        launch = NodeLaunch(slots=1, output=file.fileno(), settings=settings)
    try:
        node = launch.await_ready()
        with ServerInterface(str(node.address), quiet=True) as server:
            job = server.startup(
                ["a b", "b"], lambda n, line: [(w, 1) for w in line.split()], sum_up
            )
            assert job.result() == {"a": 1, "b": 2}
        match = re.search(r"http://127.0.0.1:(\d+)/metrics", log.read_text())
        assert match is not None, "it says where they are"
        port = int(match[1])
        eventually(lambda: ask(port, "/health") == (200, '{"healthy": true, "problems": []}\n'))
        ended = 'map_reduce_jobs_ended_total{state="done"} 1.0'
        text = eventually(lambda: ended in (metrics := ask(port, "/metrics")[1]) and metrics)
        assert re.search(r"^map_reduce_read_bytes_total [1-9]", text, re.MULTILINE)
        node.process.send_signal(signal.SIGSTOP)
        try:
            with pytest.raises(TimeoutError):
                ask(port, "/health", 0.5)
        finally:
            node.process.send_signal(signal.SIGCONT)
        eventually(lambda: ask(port, "/alive")[0] == 200)
    finally:
        terminate_all([launch.process])


def sum_up(key: str, values: list[int]) -> int:
    return sum(values)


def test_node_self_check_fails_while_ring_lock_is_held(monkeypatch: pytest.MonkeyPatch) -> None:
    ring = MemoryRing(1)
    try:
        (node,) = ring.nodes
        assert node.vitals().problems == ()
        monkeypatch.setattr(node_module, "SELF_REQUEST_TIMEOUT_S", 0.2)
        with node._parts.ring.service._lock, pytest.raises(Unreachable):
            node.vitals()
    finally:
        ring.close()
