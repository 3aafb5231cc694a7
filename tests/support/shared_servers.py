"""Servers shared by the tests of step semantics. Import all four fixtures into a conftest.py."""

from __future__ import annotations

import io
from collections.abc import Iterator

import pytest

from map_reduce import ServerInterface


@pytest.fixture(scope="session")
def printed() -> io.StringIO:
    """The captured output of user functions in the workers of ``worker_server``."""
    return io.StringIO()


@pytest.fixture(scope="session")
def worker_server(printed: io.StringIO) -> Iterator[ServerInterface]:
    """An embedded node with two workers."""
    with ServerInterface(slots=2, quiet=True, prints=printed) as interface:
        yield interface


@pytest.fixture(scope="session")
def inline_server() -> Iterator[ServerInterface]:
    with ServerInterface("inline", quiet=True) as interface:
        yield interface


@pytest.fixture
def server(request: pytest.FixtureRequest, inline_server: ServerInterface) -> ServerInterface:
    """The inline server, or ``worker_server`` if the test is marked ``workers``."""
    if request.node.get_closest_marker("workers"):
        return request.getfixturevalue("worker_server")
    return inline_server
