"""Fixtures shared by the loop tests and the executor tests."""

import pytest
from waiting import Gate

from map_reduce import ServerInterface


@pytest.fixture(scope="module")
def server():
    """An embedded node with two workers."""
    with ServerInterface(slots=2, quiet=True) as interface:
        yield interface


@pytest.fixture
def gate(tmp_path):
    return Gate(tmp_path / "gate")
