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
