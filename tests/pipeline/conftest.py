import io

import pytest

from map_reduce import ServerInterface


@pytest.fixture(scope="session")
def printed():
    """What the functions of all tests have printed."""
    return io.StringIO()


@pytest.fixture(scope="session")
def server(printed):
    """An embedded node with two workers."""
    with ServerInterface(slots=2, quiet=True, prints=printed) as interface:
        yield interface


@pytest.fixture
def read(server):
    return server.read


@pytest.fixture
def letters(tmp_path):
    path = tmp_path / "letters.txt"
    path.write_text("a\nb\nc\n")
    return path


class CallLog:
    """Notes every call in a file. Unlike a counter, it also sees attempts that do not count."""

    def __init__(self, path):
        self.path = path
        path.touch()

    def noting(self, name, function=lambda item: item):
        path = self.path

        def noted(*arguments):
            with open(path, "a") as file:
                file.write(f"{name}\n")
            return function(*arguments)

        return noted

    def count(self, name):
        return self.path.read_text().split().count(name)


@pytest.fixture
def calls(tmp_path):
    return CallLog(tmp_path / "calls.log")
