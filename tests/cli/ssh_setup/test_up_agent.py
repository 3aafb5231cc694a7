"""Tests the ``up`` agent in a local process, with a shell in place of ssh."""

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from map_reduce.cli.ssh_setup.agent import OWNER_VARIABLE
from map_reduce.cli.ssh_setup.fleet import Fleet
from map_reduce.cli.ssh_setup.hosts import HostError, SshHost
from map_reduce.cli.ssh_setup.state import Deployment

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="hosts run Linux")

NO_SSH = ("sh", "-c", 'for last do :; done; exec sh -c "$last"', "ssh")

SLOW_TO_STOP = """
import signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print("up", flush=True)
for _ in range(2):
    signal.sigwait([signal.SIGTERM])
    print("told", flush=True)
"""


@pytest.fixture
def connect(tmp_path):
    """Provide a function that connects to the agent of one host."""
    usual = Deployment(ssh=NO_SSH, python=sys.executable, folder=str(tmp_path))
    with contextlib.ExitStack() as closers:

        def connect(name="a", deployment=usual):
            fleet = Fleet(deployment, [SshHost(name, "127.0.0.1")], print)
            closers.callback(fleet.close)
            fleet.connect()
            return fleet

        yield connect


@pytest.mark.long
def test_new_agent_terminates_previous_agent_on_same_host_only(connect):
    earlier, other = connect("a"), connect("b")
    connect("a")
    assert other.request("b", "try_ports", targets=[]) == []
    with pytest.raises(HostError):
        earlier.request("a", "try_ports", targets=[])


@pytest.mark.long
def test_stopping_node_is_awaited_and_not_reported_as_running(connect):
    first = connect()
    folder = Path(first.facts["a"].folder)
    folder.mkdir(parents=True)
    environment = {**os.environ, OWNER_VARIABLE: str(folder)}
    command = [sys.executable, "-c", SLOW_TO_STOP]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as node:
        try:
            assert node.stdout.readline() == "up\n"
            setup = {"release": "old", "environment": {}}
            (folder / "node.json").write_text(json.dumps({"pid": node.pid, "setup": setup}))
            interrupted = connect()
            assert interrupted.running == {"a"}
            interrupted._connections["a"]._send('["stop", {}]', ())
            assert node.stdout.readline() == "told\n"

            again = connect()
            assert not again.running
            again.request("a", "listen", ports=[])
            assert node.wait(60) == 0
        finally:
            node.kill()


@pytest.mark.long
@pytest.mark.parametrize("changed", ["packages", "python"])
def test_installed_release_is_ignored_if_packages_or_python_changed(connect, changed):
    release = Path(connect().facts["a"].folder) / "releases" / "one"
    package = release / "lib" / "python3" / "site-packages" / "tool-1.dist-info"
    package.mkdir(parents=True)
    (release / "bin").mkdir()
    (release / "bin" / "python").symlink_to(sys._base_executable)
    (release / "complete").write_text(package.name)
    assert connect().facts["a"].releases == ("one",)
    if changed == "packages":
        package.rename(package.with_name("tool-2.dist-info"))
    else:
        (release / "bin" / "python").unlink()
        (release / "bin" / "python").touch()
    assert connect().facts["a"].releases == ()


def test_output_of_rejecting_login_shell_is_reported(connect):
    refusing = Deployment(ssh=("sh", "-c", "echo This account is closed; exit 1"))
    (message,) = connect(deployment=refusing).describe_failures()
    assert "This account is closed" in message
