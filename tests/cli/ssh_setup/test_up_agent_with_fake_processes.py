"""Tests the host's agent on a temporary folder. Processes, signals and sockets are fakes."""

import errno
import io
import json
import os
import signal
import sys
import time
import zipfile
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest
from loop_fakes import Clock

from map_reduce.cli.ssh_setup import agent
from map_reduce.cli.ssh_setup.agent import OWNER_VARIABLE, WORKER_VARIABLES, StepError

pytestmark = pytest.mark.linux

NODE_PID = 10
SETUP = {"release": "r1", "environment": {"MR_HANDOVER_S_MAX": "3"}, "init": ""}


class Host:
    """A host with an agent, and a table of processes that maps each pid to its /proc files."""

    def __init__(self, monkeypatch, base):
        self.base = base
        self.folder = base / "id" / "a.invalid"
        self.processes = {}
        self.signals = []
        self.ignored_signals = set()
        self.node_output = b""
        self.becomes_ready = True
        self.clock = Clock(monkeypatch, agent)
        self.socket = Mock()
        self.subprocess = Mock(Popen=Mock(side_effect=self._start_node))
        self.subprocess.run.return_value = Mock(returncode=0, stdout=b"True\n")
        for name, fake in {
            "POLL_S": 1.0,
            "socket": self.socket,
            "subprocess": self.subprocess,
            "venv": SimpleNamespace(create=self._create_environment),
            "describe_platform": lambda: ("linux", "x86_64", ()),
            "_kill_stale_agents": Mock(),
            "_list_processes": lambda: [*self.processes],
            "_read_process": lambda pid, name: self.processes.get(pid, {}).get(name, []),
            "_send_signal": self._send_signal,
        }.items():
            monkeypatch.setattr(agent, name, fake)
        agent.time.time = time.time
        monkeypatch.setattr(os, "umask", lambda _: 0o027)
        self.agent = agent.HostAgent()

    def inspect(self, address="a.invalid", port=9000, **saved):
        return self.agent.inspect("a", str(self.base), "id", address, port, **saved)

    def add_process(self, pid, folder):
        self.processes[pid] = {"environ": [f"{OWNER_VARIABLE}={folder}".encode()]}

    def start(self, setup=SETUP):
        self.agent.start(setup, {"MR_PORT": "9000"}, ["a:1", "b:1"])

    def _send_signal(self, pid, number):
        self.signals.append((pid, number))
        if number not in self.ignored_signals:
            del self.processes[pid]

    def _start_node(self, command, *, env, pass_fds, stdout, **_):
        self.add_process(NODE_PID, env[OWNER_VARIABLE])
        stdout.write(self.node_output)
        if self.becomes_ready:
            os.write(pass_fds[0], b"ready\n")
        return Mock(pid=NODE_PID)

    def _create_environment(self, prefix, symlinks):
        (prefix / "lib/python3/site-packages").mkdir(parents=True)
        (prefix / "bin").mkdir()
        (prefix / "bin/python").symlink_to(sys._base_executable)


@pytest.fixture
def host(monkeypatch, tmp_path):
    host = Host(monkeypatch, tmp_path)
    host.inspect()
    host.folder.mkdir(parents=True)
    return host


def test_address_defaults_to_server_side_of_ssh_connection(host, monkeypatch):
    monkeypatch.setenv("SSH_CONNECTION", "client 1 fd00::2 22")
    assert host.inspect()["address"] == "a.invalid"
    facts = host.inspect("")
    assert (facts["address"], facts["folder"]) == ("fd00::2", str(host.base / "id/fd00--2"))
    monkeypatch.delenv("SSH_CONNECTION")
    with pytest.raises(StepError, match="does not report its address"):
        host.inspect("")


@pytest.mark.parametrize(
    ("follows_ssh", "is_lost", "expected"),
    [(True, True, "127.0.0.2"), (True, False, "127.0.0.1"), (False, True, "127.0.0.1")],
)
def test_only_lost_ssh_address_is_replaced_and_folder_is_kept(
    host, monkeypatch, follows_ssh, is_lost, expected
):
    monkeypatch.setenv("SSH_CONNECTION", "client 1 127.0.0.2 22")
    agent.socket.socket = MagicMock()
    if is_lost:
        probe = agent.socket.socket().__enter__()
        probe.bind.side_effect = OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")
    facts = host.inspect("127.0.0.1", follows_ssh=follows_ssh, node_folder="first")
    assert (facts["address"], facts["folder"]) == (expected, str(host.base / "id/first"))
    assert facts["is_ssh_address"] == (expected == "127.0.0.2")


def test_new_host_avoids_folder_of_host_that_had_its_address(host):
    assert host.inspect(other_folders=["a.invalid"])["folder"] == f"{host.folder}+"


def test_only_another_clusters_node_on_same_address_and_port_is_reported(host):
    for cluster, folder, port, expected in (
        ("other", "a.invalid", 9000, "other"),
        ("id", "a.invalid", 9000, ""),
        ("other", "b.invalid", 9000, ""),
        ("other", "a.invalid", 9002, ""),
    ):
        python = f"/x/{cluster}/{folder}/releases/r/bin/python"
        line = f"{python} -m map_reduce node --join=a.invalid:{port}"
        host.processes[5] = {"cmdline": line.encode().split()}
        assert host.inspect()["other_cluster"] == expected


def test_node_starts_with_merged_environment_after_listeners_are_closed(host, monkeypatch):
    for name in ("SSH_AUTH_SOCK", "KEPT", "CHANGED", WORKER_VARIABLES):
        monkeypatch.setenv(name, "host")
    host.add_process(3, host.folder)
    host.agent.listen([9000, 9001])
    assert not host.processes
    setup = SETUP | {"environment": {"CHANGED": "up", "MR_PORT": "1", WORKER_VARIABLES: "A"}}
    host.start(setup)
    assert host.socket.create_server().close.call_count == 2
    (command,), details = host.subprocess.Popen.call_args
    assert command[0] == str(host.folder / "releases/r1/bin/python")
    assert command[3:5] + command[6:] == ["node", "--found", "--join=a:1", "--join=b:1"]
    expected = {"SSH_AUTH_SOCK": None, "KEPT": "host", "CHANGED": "up", "MR_PORT": "9000"}
    expected |= {WORKER_VARIABLES: "A host", "MR_DATA_FOLDER": str(host.folder / "data")}
    assert {name: details["env"].get(name) for name in expected} == expected
    assert details["env"]["PATH"].startswith(str(host.folder / "releases/r1/bin"))
    assert (details["umask"], details["start_new_session"]) == (0o027, True)
    assert host.inspect()["running"] == setup
    host.add_process(NODE_PID, "/reused/pid")
    assert host.inspect()["running"] is None


def test_busy_port_and_foreign_address_have_different_errors(host):
    for number, words in ((errno.EADDRINUSE, "is in use"), (errno.EADDRNOTAVAIL, "cannot listen")):
        host.socket.create_server.side_effect = OSError(number, "failed")
        with pytest.raises(StepError, match=words):
            host.agent.listen([9000])


def test_failed_start_kills_node_and_quotes_only_new_log_lines(host, monkeypatch):
    monkeypatch.setattr(agent, "LOG_BYTES_MAX", 4)
    host.becomes_ready = False
    (host.folder / "node.log").write_text("old\n")
    for output, reason, is_rotated in ((b"x\n", "x", False), (b"1\n2\n3\n4\n", "2 / 3 / 4", True)):
        host.node_output = output
        with pytest.raises(StepError, match=rf"did not start \({reason}\)"):
            host.start()
        assert (host.folder / "node.old.log").exists() == is_rotated
        assert not host.processes


def test_stop_allows_time_for_handover_and_kills_only_own_processes(host):
    term, kill = (NODE_PID, signal.SIGTERM), (NODE_PID, signal.SIGKILL)
    worker = (11, signal.SIGKILL)
    for ignored, signals, seconds in (
        ((), [term, worker], 0),
        ({signal.SIGTERM}, [term, kill, worker], 2 * 3 + agent.EXIT_S_MAX),
    ):
        host.start()
        host.add_process(11, host.folder)
        host.add_process(12, f"{host.folder}2")
        host.signals, host.ignored_signals, start_s = [], ignored, host.clock.now_s
        host.agent.stop()
        assert (host.signals, [*host.processes]) == (signals, [12])
        assert host.clock.now_s - start_s == seconds + agent.POLL_S
        assert not [*host.folder.glob("*.json")]
    host.start()
    host.ignored_signals = {signal.SIGTERM, signal.SIGKILL}
    with pytest.raises(StepError, match="did not exit"):
        host.agent.stop()
    assert host.inspect()["running"] is None


def test_release_is_listed_only_while_complete_and_unmodified(host, monkeypatch):
    with zipfile.ZipFile(wheel := io.BytesIO(), "w") as archive:
        archive.writestr("p-1.dist-info/METADATA", "")

    def install(release):
        stream = io.BytesIO(wheel.getvalue() + b"next request")
        monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=stream))
        is_compiled = host.agent.install(release, {"p.whl": len(wheel.getvalue())})
        assert stream.read() == b"next request"
        return is_compiled

    assert install("r1")
    host.subprocess.run().stdout = b"False\n"
    assert not install("r2")
    assert sorted(host.inspect()["releases"]) == ["r1", "r2"]
    (host.folder / "releases/r1/lib/python3/site-packages/q-1.dist-info").mkdir()
    assert host.inspect()["releases"] == ["r2"]
    install("r1")
    (host.folder / "releases/r2/bin/python").unlink()
    assert host.inspect()["releases"] == ["r1"]
    host.agent.remove_other_releases("r1")
    host.subprocess.run.return_value = Mock(returncode=1, stderr=b"no ssl")
    with pytest.raises(StepError, match="no ssl"):
        install("r3")
    assert os.listdir(host.folder / "releases") == ["r1"]


def test_certificates_are_replaced_and_delete_keeps_other_nodes(host):
    for text in ("old", "new"):
        host.agent.write_certificates(files := {"a.pem": text, "b.pem": "b"})
        assert host.inspect()["certificates"] == agent.digest_files(files)
    (other := host.folder.with_name("b.invalid")).mkdir()
    host.agent.delete()
    assert [*host.folder.parent.iterdir()] == [other]
    other.rmdir()
    host.agent.delete()
    assert not host.folder.parent.exists()


def test_agent_continues_after_an_error_unless_files_are_unread(monkeypatch, capsys):
    fake = Mock(ok=lambda: 1, fail=Mock(side_effect=StepError("no")))
    monkeypatch.setattr(agent, "HostAgent", lambda: fake)
    requests = [["fail", {}], ["ok", {}], ["fail", {"files": {}}], ["ok", {}]]
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=map(json.dumps, requests)))
    agent.serve_requests()
    _, *lines = capsys.readouterr().out.split(agent.REPLY_MARK)
    assert [*map(json.loads, lines)] == [{"error": "no"}, {"result": 1}, {"error": "no"}]
