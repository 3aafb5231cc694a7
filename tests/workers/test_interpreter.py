"""The flags, environment and life cycle of new interpreters, without starting a process."""

import os
import sys
from types import SimpleNamespace
from unittest import mock

import pytest

from map_reduce.system.names import HOST_VARIABLE, host_name
from map_reduce.util.environment import import_path
from map_reduce.workers import interpreter
from map_reduce.workers.interpreter import PrestartedInterpreter, inherited_state


def set_flags(monkeypatch, options=(), **flags):
    flags = SimpleNamespace(**{"no_site": 0, "ignore_environment": 0, **flags})
    monkeypatch.setattr(interpreter, "sys", SimpleNamespace(flags=flags, _xoptions=dict(options)))


def test_flags_are_inherited_except_for_reporting_options(monkeypatch):
    monkeypatch.setattr(interpreter, "builtins", builtins := SimpleNamespace())
    categories = "Deprecation", "PendingDeprecation", "Import", "Resource"
    for flags, options, expected in [
        ({"ignore_environment": 1, "optimize": 0}, {}, []),
        ({"optimize": 2, "bytes_warning": 1}, {}, ["-OO", "-b"]),
        ({"dont_write_bytecode": 1, "no_user_site": 1, "safe_path": True}, {}, ["-B", "-s", "-P"]),
        ({"no_site": 1}, {}, ["-S"]),
        ({}, {"importtime": True, "utf8": "0"}, ["-X", "utf8=0"]),
        ({}, {"dev": True}, ["-X", "dev", *(f"-Wignore::{name}Warning" for name in categories)]),
    ]:
        set_flags(monkeypatch, options, **flags)
        *actual, code = interpreter.boot_arguments("map_reduce.workers.child.worker")
        assert actual == [*expected, "-c"]
        assert "child.worker import main" in code
    builtins.quit = None
    set_flags(monkeypatch, no_site=1)
    assert "-S" not in interpreter.boot_arguments("map_reduce.workers.child.worker")


def test_ignored_python_variables_are_hidden_except_for_hash_seed(monkeypatch):
    environment = {"PYTHONPATH": "a", "PYTHONHASHSEED": "1", "MY_PYTHON": "b"}
    set_flags(monkeypatch)
    assert interpreter.boot_environment(environment) == environment
    set_flags(monkeypatch, ignore_environment=1)
    hidden = {"MAP_REDUCE_HIDDEN_PYTHONPATH": "a", "PYTHONHASHSEED": "1", "MY_PYTHON": "b"}
    assert interpreter.boot_environment(environment) == hidden


def test_user_variables_override_inherited_ones_but_not_the_hash_seed(monkeypatch):
    variables = {"A_TOKEN": "a", "B_TOKEN": "b", "HOME": "node", "LANG": "C"}
    monkeypatch.setattr(interpreter, "os", SimpleNamespace(environ=variables))
    own = {"HOME": "user", "PYTHONHASHSEED": "1"}
    assert interpreter.worker_environment(7, frozenset({"B_TOKEN"}), own) == {
        "B_TOKEN": "b",
        "HOME": "user",
        "LANG": "C",
        "PYTHONHASHSEED": "7",
        HOST_VARIABLE: host_name(),
        "MAP_REDUCE_WORKER_PATH": "\n".join(import_path()),
    }


def test_each_inherited_setting_changes_the_snapshot(monkeypatch):
    monkeypatch.setattr(interpreter, "processes", processes := mock.Mock())
    monkeypatch.setattr(interpreter, "sys", SimpleNamespace(path=(path := [*sys.path])))
    monkeypatch.setattr(interpreter, "os", system := mock.Mock(environ=os.environ))
    for change in [
        lambda: monkeypatch.setenv("CHANGED_BY_TEST", "1"),
        lambda: path.append("more"),
        lambda: system.getcwd.configure_mock(return_value="other"),
        lambda: system.getcwd.configure_mock(side_effect=FileNotFoundError),
        lambda: processes.read_umask.configure_mock(return_value=0o77),
        lambda: processes.library_folders.configure_mock(return_value=("lib",)),
    ]:
        before = inherited_state()
        assert inherited_state() == before
        change()
        assert inherited_state() != before


@pytest.mark.linux
class TestPrestartedInterpreter:
    @pytest.fixture
    def system(self, monkeypatch):
        """Fakes the descriptors: errors (3), the sockets (4, 5) and the lifeline (6, 7)."""
        fake = mock.Mock(closed=[])

        def make_socket(number):
            return mock.Mock(
                close=lambda: fake.closed.append(number),
                fileno=lambda: -1 if number in fake.closed else number,
            )

        fake.close = fake.closed.append
        fake.memfd_create.return_value = 3
        fake.socketpair.return_value = make_socket(4), make_socket(5)
        fake.pipe.return_value = 6, 7
        fake.read.return_value = [b"first", b"last"]
        fake.state.return_value = "origin"
        monkeypatch.setattr(interpreter, "os", fake)
        monkeypatch.setattr(interpreter, "socket", fake)
        monkeypatch.setattr(interpreter, "read_until_eof", fake.read)
        monkeypatch.setattr(interpreter, "inherited_state", fake.state)
        monkeypatch.setattr("map_reduce.system.processes.posix.start_in_session", fake.start)
        return fake

    def test_end_kills_once_and_closes_the_remaining_descriptors(self, system):
        started = PrestartedInterpreter("origin", {"A": "1"}, {"user": 1})
        assert system.start.call_args.args[1:] == ((5, 6), 3, {"A": "1"}, {"user": 1})
        assert started.requests.setblocking.call_args.args == (False,)
        assert sorted(system.closed) == [5, 6]
        started.end()
        started.end()
        assert started.process.mock_calls[:2] == [mock.call.kill(), mock.call.wait()]
        assert (started.process.kill.call_count, started.last_message) == (1, b"last")
        assert sorted(system.closed) == [3, 4, 5, 6, 7]

    def test_failed_start_closes_all_descriptors(self, system):
        system.start.side_effect = OSError("no process")
        with pytest.raises(OSError, match="no process"):
            PrestartedInterpreter("origin", {})
        assert sorted(system.closed) == [3, 4, 5, 6, 7]

    def test_timeout_does_not_wait_for_the_process(self, system):
        started = PrestartedInterpreter("origin", {})
        system.read.side_effect = TimeoutError
        started.process.poll.side_effect = [None, 0]
        assert [started.await_end(), started.await_end()] == [False, True]
        started.process.wait.assert_not_called()

    def test_match_requires_equal_environment_user_and_state(self, system):
        started = PrestartedInterpreter("origin", {"A": "1"}, {"user": 1})
        assert started.matches({"A": "1"}, {"user": 1})
        assert not started.matches({}, {"user": 1})
        assert not started.matches({"A": "1"}, {})
        system.state.return_value = "changed"
        assert not started.matches({"A": "1"}, {"user": 1})
