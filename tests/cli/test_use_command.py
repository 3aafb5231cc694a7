"""``map-reduce use --nodes`` waits for all nodes to join, up to a timeout."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from map_reduce.cli import use
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.errors import ClusterError
from map_reduce.messages import GetRingView, Message, Request
from map_reduce.server.configs import NodeConfig
from map_reduce.server.node import Node
from map_reduce.server.tokens import credentials
from map_reduce.util.user_folders import FILE_VARIABLE

pytestmark = pytest.mark.long


class StallingNode(Node):
    """A node that blocks queries about its ring position until ``answers`` is set."""

    answers = threading.Event()
    held = 0

    def handle(self, request: Request) -> Message:
        if isinstance(request.body, GetRingView) and not self.answers.is_set():
            self.held += 1
            self.answers.wait()
        return super().handle(request)


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[StallingNode]:
    monkeypatch.setenv(FILE_VARIABLE, str(tmp_path / "cluster.json"))
    StallingNode.answers.set()
    made = StallingNode(PyroTransport(credentials()), config=NodeConfig(port=0, slots=1))
    yield made
    made.answers.set()
    made.close()


def test_use_accepts_complete_ring(node: StallingNode) -> None:
    # The Slurm scripts of all releases since 0.6.0 read the number of nodes from these words.
    assert " ring of 1 node " in use._save_cluster([str(node.address)], None, None, 1, "")


def test_timeout_aborts_polling_of_slow_nodes(
    node: StallingNode, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(use, "COMPLETE_S_MAX", 0.3)  # less than the timeout of one request
    node.answers.clear()
    with pytest.raises(ClusterError, match=r"not complete after 0\.3 s: its nodes did not respond"):
        use._save_cluster([str(node.address)], None, None, 1, "")
    assert node.held <= 1  # Ignoring the deadline would cause a retry with a longer timeout.
    assert not (tmp_path / "cluster.json").exists()
