import random

import pytest
from shared_servers import inline_server, printed, server, worker_server  # noqa: F401  # fixtures


@pytest.fixture
def read(server):  # noqa: F811
    return server.read


@pytest.fixture
def letters(tmp_path):
    path = tmp_path / "letters.txt"
    path.write_text("a\nb\nc\n")
    return path


class CallLog:
    """Logs every call to a file. Unlike a counter, it includes failed and duplicate attempts."""

    def __init__(self, path):
        self.path = path
        path.touch()

    def wrap(self, name, function=lambda item: item):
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


@pytest.fixture
def unseeded_script():
    """Reseed the global generators from the OS, to undo any seeding by other tests."""
    import numpy as np

    state, bits = random.getstate(), np.random.get_bit_generator()
    random.seed()
    np.random.set_bit_generator(np.random.MT19937())
    yield
    random.setstate(state)
    np.random.set_bit_generator(bits)
