"""Cluster fixtures: in-process rings on an in-memory network, and a ring of real processes."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest
from memory_ring import MemoryRing
from one_folder import module_folder, working_folder  # noqa: F401  # fixtures

from map_reduce.client.server_interface import ServerInterface
from map_reduce.server.configs import ClusterConfig
from map_reduce.session.cluster import Session
from map_reduce.session.local_cluster import LocalCluster


@pytest.fixture(scope="module")
def ring_of() -> Iterator[Callable[[int], Session]]:
    """A factory that returns a session for a ring of n nodes, starting the ring on first use.

    The rings are closed after each module, because their maintenance would slow down later tests.
    """
    rings: dict[int, MemoryRing] = {}

    def access_to(size: int) -> Session:
        if size not in rings:
            rings[size] = MemoryRing(size, cluster=ClusterConfig())
        return rings[size].access

    try:
        yield access_to
    finally:
        for ring in rings.values():
            ring.close()


@pytest.fixture(scope="session")
def server() -> Iterator[ServerInterface]:
    """A shared embedded node with two workers. Tests must not change its state."""
    with ServerInterface(slots=2, quiet=True) as interface:
        yield interface


@pytest.fixture(scope="session")
def local_cluster() -> Iterator[LocalCluster]:
    """A cluster of three node processes."""
    with LocalCluster(3) as cluster:
        yield cluster
