"""Rings to run jobs on: in this process over a memory network, and of real processes."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest
from memory_ring import MemoryRing
from one_folder import folder_of_module, working_folder  # noqa: F401  # fixtures

from map_reduce.client.server_interface import ServerInterface
from map_reduce.server.configs import ClusterConfig
from map_reduce.session.cluster import Session
from map_reduce.session.local_cluster import LocalCluster


@pytest.fixture(scope="module")
def ring_of() -> Iterator[Callable[[int], Session]]:
    """``ring_of(n)``: access to a ring of n nodes, which starts when it is first asked for.

    The rings end with the module, because their upkeep would slow down all later tests.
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
    """An embedded node with two workers, for jobs that leave it as it was."""
    with ServerInterface(slots=2, quiet=True) as interface:
        yield interface


@pytest.fixture(scope="session")
def local_cluster() -> Iterator[LocalCluster]:
    """Three real processes."""
    with LocalCluster(3) as cluster:
        yield cluster
