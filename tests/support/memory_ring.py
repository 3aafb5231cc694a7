"""Runs complete nodes in the test's process, connected by an in-memory network."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from transport_in_memory import EMBEDDED, MemoryNetwork, MemoryTransport
from waiting import eventually

from map_reduce.messages.identifiers import Address
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.node import Node
from map_reduce.session.cluster import connect

QUICK = ClusterConfig(stabilize_interval_s=0.05)


class MemoryRing:
    """A ring of complete nodes with workers, connected by an in-memory network.

    Args:
        folder: the parent of the nodes' data folders, or None to persist nothing.
        cluster: the ring's settings. QUICK detects membership changes fast, but uses CPU when idle.
        settings: additional NodeConfig fields for each node.
    """

    def __init__(
        self, size: int, folder: Path | None = None, cluster: ClusterConfig = QUICK, **settings: Any
    ) -> None:
        self._network = MemoryNetwork()
        self._folder = folder
        self._cluster = cluster
        self._settings = settings
        self.nodes: list[Node] = []
        for _ in range(size):
            self.add()
        self.access = connect([self.nodes[0].address], MemoryTransport(self._network))
        eventually(self._knows_all_nodes, what="that all masters know all nodes")

    def _knows_all_nodes(self) -> bool:
        directories = [node._parts.ring.directory for node in self.nodes]
        for directory in directories:
            # Refresh explicitly, instead of waiting a second for the periodic refresh.
            directory.refresh()
        return all(len(directory.nodes) == len(self.nodes) for directory in directories)

    def add(self) -> Node:
        """Start another node, and join it to the ring."""
        seeds: list[Address] = [node.address for node in self.nodes[:1]]
        data = None if self._folder is None else self._folder / str(len(self.nodes))
        config = NodeConfig(
            host=EMBEDDED.host, port=EMBEDDED.port, slots=1, data_folder=data, **self._settings
        )
        node = Node(
            MemoryTransport(self._network), cluster=self._cluster, config=config, join=seeds
        )
        self.nodes.append(node)
        return node

    def close(self) -> None:
        self.access.close()
        for node in reversed(self.nodes):
            node.close()
