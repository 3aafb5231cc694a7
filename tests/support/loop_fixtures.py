"""Fixtures shared by the loop tests and the executor tests."""

import pytest
from waiting import eventually

from map_reduce import ServerInterface


@pytest.fixture(scope="module")
def server():
    """An embedded node with two workers."""
    with ServerInterface(slots=2, quiet=True) as interface:
        yield interface


class Gate:
    """A file that functions in workers can wait for."""

    def __init__(self, path):
        self.path = path

    def open(self):
        self.path.touch()

    def waiter(self):
        """Return a function that waits for it, and then returns True."""
        path = self.path
        return lambda: eventually(path.exists)


@pytest.fixture
def gate(tmp_path):
    return Gate(tmp_path / "gate")
