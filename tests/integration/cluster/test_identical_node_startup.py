"""Nodes that all start with the same command, like the containers of a replicated service."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from memory_ring import QUICK
from transport_in_memory import MemoryNetwork, MemoryTransport
from waiting import eventually

from map_reduce.client.server_interface import ServerInterface
from map_reduce.messages.identifiers import Address
from map_reduce.server.configs import NodeConfig
from map_reduce.server.node import Node

pytestmark = pytest.mark.long

COMMAND = [sys.executable, "-m", "map_reduce"]


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for one in sockets:
            one.bind(("127.0.0.1", 0))
        return [one.getsockname()[1] for one in sockets]


class Alike:
    """Nodes with fixed ports and data folders, each configured with the addresses of all nodes."""

    def __init__(self, count: int, folder: Path) -> None:
        self.addresses = [f"127.0.0.1:{port}" for port in free_ports(count)]
        self.environ = {
            **os.environ,
            "MR_CLUSTER_ID": "alike",
            "MR_DEAD_AFTER": "2",
            "MR_STABILIZE_INTERVAL": "0.2",
            "MAP_REDUCE_CLUSTER_FILE": str(folder / "cluster.json"),
            # Killed nodes leave temporary files, so keep those in the test's folder.
            "TMPDIR": str(folder),
        }
        self._folder = folder
        self._nodes: list[subprocess.Popen[bytes]] = []

    def start(self, *numbers: int) -> None:
        joins = [flag for address in self.addresses for flag in ("--join", address)]
        for number in numbers:
            port = self.addresses[number].rpartition(":")[2]
            data = ["--data-folder", str(self._folder / str(number))]
            command = [*COMMAND, "node", "--port", port, "--slots", "1", *data, "--found", *joins]
            self._nodes.append(
                subprocess.Popen(
                    command,
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    env=self.environ,
                )
            )

    def kill_all(self) -> None:
        while self._nodes:
            node = self._nodes.pop()
            node.send_signal(signal.SIGKILL)
            node.wait()

    def call(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*COMMAND, *arguments],
            capture_output=True,
            text=True,
            env=self.environ,
            timeout=110,
            check=False,
        )

    def await_ring_of(self, count: int) -> None:
        done = self.call("use", *self.addresses, "--nodes", str(count))
        assert done.returncode == 0, done.stderr
        assert f"uses this ring of {count}" in done.stdout


@pytest.fixture
def alike(tmp_path: Path) -> Iterator[Alike]:
    nodes = Alike(3, tmp_path)
    yield nodes
    nodes.kill_all()


@pytest.mark.slow
def test_nodes_started_with_same_command_form_one_ring_that_survives_restart(
    alike: Alike,
) -> None:
    alike.start(2, 1, 0)
    alike.await_ring_of(3)
    pinged = alike.call("ping", "--address", alike.addresses[1])
    assert pinged.returncode == 0, pinged.stderr
    assert "is a ring member, with 2 successors" in pinged.stdout
    assert '"cluster_id": "alike"' in alike.call("status", "--json").stdout
    with ServerInterface(alike.addresses[0], quiet=True) as server:
        job = server.startup(
            [1, 2, 3], lambda n, item: [("all", item)], lambda key, items: sum(items)
        )
        # Poll the state, because fetching the results would release the job.
        eventually(lambda: job.state == "done")

    alike.kill_all()
    assert alike.call("ping", "--address", alike.addresses[1]).returncode == 1
    # Restart without node 0, which created the ring.
    alike.start(1, 2)
    alike.await_ring_of(2)
    with ServerInterface(alike.addresses[1], quiet=True) as server:
        assert server.attach(job.id).result(60) == {"all": 6}

    forgotten = alike.call("use", "--forget")
    assert "forgot cluster alike" in forgotten.stdout
    assert "no cluster is configured" in alike.call("status").stderr


def test_restarted_node_rejoins_its_ring_regardless_of_join_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("map_reduce.server.joining.START_S_MAX", 0.1)
    network = MemoryNetwork()
    nodes: list[Node] = []

    def start(port: int, *seeds: Address, cluster_id: str = "") -> None:
        folder = tmp_path / str(port)
        config = NodeConfig(
            host="embedded", port=port, slots=1, data_folder=folder, cluster_id=cluster_id
        )
        nodes.append(Node(MemoryTransport(network), cluster=QUICK, config=config, join=seeds))

    def are_one_ring() -> bool:
        known = [
            node._parts.repair.services.ring._member._whole_ring
            for node in nodes
            if node._parts.repair.services
        ]
        return known == [(node.peers.member,) for node in reversed(nodes)]

    try:
        start(1)
        start(2, nodes[0].address)
        eventually(are_one_ring)
        for node in nodes:
            assert node._parts.repair.services is not None
            node._count_nodes(node._parts.repair.services)
        nodes.pop(0).close()
        # Restart without a join address, as when the ring was created.
        start(1)
        eventually(are_one_ring)
        nodes.pop(0).close()
        # Restart with a join address that no longer exists.
        start(2, Address("embedded", 9))
        eventually(are_one_ring)
        nodes.pop(0).close()
        start(1, cluster_id="another")
        assert nodes[1]._parts.ring.service.view()[1] == (nodes[1].peers.member,)
    finally:
        for node in nodes:
            node.close()
