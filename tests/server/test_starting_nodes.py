"""A starting node either waits for its seed node or creates a new ring."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pytest

from map_reduce._version import PYTHON, VERSION
from map_reduce.dht.ring import service
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.errors import NotListening
from map_reduce.messages import Cluster, GetCluster, Message, Rejected, Request
from map_reduce.messages.identifiers import Address
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.node import Node
from map_reduce.server.tokens import credentials

pytestmark = pytest.mark.long

ANYWHERE = Address("127.0.0.1", 0)

Start = Callable[..., Node]


@pytest.fixture
def start() -> Iterator[Start]:
    """A factory for nodes on local ports, which are closed after the test."""
    with ExitStack() as closers:

        def begin(port: int = 0, **how: Any) -> Node:
            config = NodeConfig(host=ANYWHERE.host, port=port, slots=1)
            node = Node(PyroTransport(credentials(None)), config=config, **how)
            closers.callback(node.close)
            return node

        yield begin


def test_joining_node_waits_for_seed_node_to_start(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused = threading.Event()
    call = PyroTransport.call

    def noting(transport: PyroTransport, *given: Any) -> Message:
        try:
            return call(transport, *given)
        except NotListening:
            refused.set()
            raise

    monkeypatch.setattr(PyroTransport, "call", noting)
    with socket.socket() as free:
        free.bind((ANYWHERE.host, 0))
        port = free.getsockname()[1]
    with ThreadPoolExecutor(1) as threads:
        second = threads.submit(start, join=[Address(ANYWHERE.host, port)])
        assert refused.wait(30)
        first = start(port)
        assert second.result(timeout=30).peers.cluster_id == first.peers.cluster_id


def test_node_creates_ring_if_seed_node_is_in_no_ring(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "JOIN_S_MAX", 0.1)

    def answer(request: Request) -> Message:
        if isinstance(request.body, GetCluster):
            return Cluster("c" * 32, ClusterConfig().settings(), PYTHON, VERSION)
        return Rejected("not a member yet")

    starting = PyroTransport(credentials(None))
    address = starting.listen(ANYWHERE)
    starting.serve(answer)
    try:
        assert start(join=[address], found=True).address.port
    finally:
        starting.close()
