"""The node's proxies for a fork server and its workers, with scripted sockets."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from map_reduce.workers import forkserver_protocol as protocol
from map_reduce.workers.launch import LaunchSettings
from map_reduce.workers.pool import forkserver_client as client


def scripted_socket(incoming):
    def recv(size):
        if not incoming:
            raise BlockingIOError
        return incoming.pop(0)

    return Mock(recv=recv)


@pytest.fixture
def machine(monkeypatch):
    machine = SimpleNamespace(now_s=100.0, state="state", mtimes=(1,), replies=[])
    process = Mock(requests=scripted_socket(machine.replies), last_message=b"", origin="state")
    process.process.poll.return_value = None
    machine.process = process
    poller = Mock(poll=lambda timeout_ms: [])
    monkeypatch.setattr(client, "select", Mock(poll=lambda: poller))
    monkeypatch.setattr(client, "time", Mock(monotonic=lambda: machine.now_s))
    monkeypatch.setattr(client, "PrestartedInterpreter", lambda *_: process)
    monkeypatch.setattr(client, "inherited_state", lambda: machine.state)
    monkeypatch.setattr(client, "read_package_folder_mtimes", lambda: machine.mtimes)
    return machine


def create_server(*packages, prestarted=None):
    return client.ForkServer(LaunchSettings("node", 0, None), prestarted, packages)


def test_server_imports_until_every_request_has_reply(machine):
    assert not create_server().is_importing
    server = create_server("a")
    server.import_more(["b"])
    server.import_more(["c"])
    for _ in range(3):
        assert (server.is_serving, server.is_importing) == (False, True)
        machine.replies.append(protocol.SERVING)
    assert (server.is_serving, server.is_importing) == (True, False)
    assert (server.has("abc"), server.has("ad")) == (True, False)


def test_installing_packages_outdates_only_preloading_servers(machine):
    servers = [create_server(), create_server("a"), create_server()]
    servers[2].import_more(["a"])
    assert all(server.is_fresh() for server in servers)
    machine.mtimes = (2,)
    servers[1].import_more(["b"])
    assert [server.is_fresh() for server in servers] == [True, False, False]
    machine.state = "changed"
    assert not servers[0].is_fresh()


def test_prestarted_interpreter_is_used_only_if_it_matches(machine):
    for matches in (True, False):
        prestarted = Mock(**{"matches.return_value": matches})
        server = create_server(prestarted=prestarted)
        assert (server.pid is prestarted.process.pid) == matches != prestarted.end.called


def test_fork_is_overdue_later_while_server_imports(machine):
    for is_importing, wait_s in [(False, client.FORK_WAIT_S), (True, client.IMPORT_WAIT_S)]:
        incoming = []
        process = client.ForkedProcess(Mock(is_importing=is_importing), scripted_socket(incoming))
        machine.now_s += wait_s
        assert not process.is_overdue
        machine.now_s += 1
        assert process.is_overdue
        incoming.append(protocol.FORKED + b"42")
        assert (process.is_overdue, process.pid) == (False, 42)


def test_exit_status_and_oom_kill_are_read_from_handle(machine):
    for messages, expected in [
        ([], (False, None, ())),
        ([b""], (False, None, ())),
        ([protocol.ENDED + b"0", b""], (True, 0, ())),
        ([protocol.OOM_KILLED + b"30 40", protocol.ENDED + b"-9"], (True, -9, (30, 40))),
    ]:
        process = client.ForkedProcess(Mock(), scripted_socket(messages))
        assert (process.has_ended(1), process.reap(1), process.oom_kill) == expected
