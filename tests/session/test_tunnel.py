"""The choice between direct connections and ssh tunnels, and tunnel errors, with a fake ssh.

``cli/ssh_setup/test_tunnel_over_ssh.py`` uses real ssh servers.
"""

import contextlib
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import forwarding_ssh
import pytest
from certificate_folders import FOREIGN_AUTHORITY, make_folder
from raw_pyro import PIECE_REQUEST, PING_REQUEST, WAIT_S
from waiting import eventually

from map_reduce.dht.transport.connection_pool import DirectDialer
from map_reduce.dht.transport.credentials import Certificates
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.dht.transport.roles import Role
from map_reduce.errors import NoNodeError, NotListening, NotTrusted, Unreachable
from map_reduce.messages import Done
from map_reduce.messages.identifiers import Address
from map_reduce.server.discovery import ClusterFile, SshRoute, find_cluster, write_cluster_file
from map_reduce.session import tunnel as tunnel_module
from map_reduce.session.tunnel import Tunnel


class Site:
    """A node, and a factory for clients that connect to it through fake ssh hosts."""

    def __init__(self, folder, stack):
        self.folder, self.stack = folder, stack
        (folder / "logins").touch()
        self.ssh = (sys.executable, "-IS", forwarding_ssh.__file__, str(folder / "logins"))
        self.node = self.serve("node")

    def serve(self, name, **certificate):
        server = PyroTransport(Certificates(make_folder(self.folder / name, **certificate)))
        self.stack.callback(server.close)
        address = server.listen(Address("127.0.0.1", 0))
        server.serve(lambda request: Done())
        return address

    def reserve_port(self):
        """Return an address that refuses connections."""
        sock = self.stack.enter_context(socket.socket())
        sock.bind(("127.0.0.1", 0))
        return Address(*sock.getsockname())

    def connect(self, *hosts, is_required=True):
        self.tunnel = Tunnel(SshRoute(hosts, self.ssh, "", is_required), [self.node])
        certificates = Certificates(make_folder(self.folder / "bob", Role.CLIENT))
        client = PyroTransport(certificates, dialer=self.tunnel)
        self.stack.callback(client.close)
        self.tunnel.open()
        return client

    def logins(self):
        lines = (self.folder / "logins").read_text().splitlines()
        return [(host, int(pid)) for host, pid in map(str.split, lines)]

    def hosts(self):
        return [host for host, _ in self.logins()]


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(tunnel_module, "HEAD_START_S", WAIT_S)
    monkeypatch.setattr(tunnel_module, "NEXT_HOST_S", WAIT_S)
    monkeypatch.setattr(tunnel_module, "DIRECT_VALID_S", 0.0)
    monkeypatch.setattr(tunnel_module, "SEARCH_PAUSE_S", 0.01)
    with contextlib.ExitStack() as stack:
        yield Site(tmp_path, stack)


def reject_direct_connections(monkeypatch):
    def reject(*_):
        raise ConnectionRefusedError("by a firewall")

    monkeypatch.setattr(DirectDialer, "connect", reject)


def is_running(pid):
    state = subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, check=False)
    return state.stdout.strip()[:1] not in (b"", b"Z")


def test_reachable_ports_need_no_ssh_even_if_node_is_down(site):
    client = site.connect("a", is_required=False)
    assert client.call(site.node, PING_REQUEST, WAIT_S) == Done()
    with pytest.raises(NotListening):
        client.call(site.reserve_port(), PING_REQUEST, WAIT_S)
    assert site.hosts() == []


@pytest.mark.long
def test_fallback_to_ssh_uses_one_login_for_both_ports(site, monkeypatch):
    client = site.connect("a", "b", is_required=False)
    reject_direct_connections(monkeypatch)
    for request in (PING_REQUEST, PIECE_REQUEST):
        assert client.call(site.node, request, WAIT_S) == Done()
    assert site.hosts() == ["a"]


@pytest.mark.long
def test_blocked_port_and_failing_ssh_raise_generic_unreachable_error(site, monkeypatch):
    client = site.connect("locked", "off", is_required=False)
    reject_direct_connections(monkeypatch)

    def has_tried_twice():
        with pytest.raises(Unreachable) as caught:
            client.call(site.node, PING_REQUEST, 0.1)
        assert type(caught.value) is Unreachable
        return site.hosts().count("off") >= 2

    eventually(has_tried_twice, WAIT_S)
    # A rejected login is not retried, because servers ban clients after repeated failures.
    assert site.hosts().count("locked") == 1


@pytest.mark.long
def test_failing_ssh_hosts_are_skipped(site):
    client = site.connect("off", "locked", "strict", "a", "b")
    assert client.call(site.node, PING_REQUEST, WAIT_S) == Done()
    assert [host for host, pid in site.logins() if is_running(pid)] == ["a"]


@pytest.mark.long
def test_hanging_login_is_killed_when_next_host_succeeds(site, monkeypatch):
    monkeypatch.setattr(tunnel_module, "NEXT_HOST_S", 0.1)
    site.connect("frozen", "a")
    assert [host for host, pid in site.logins() if is_running(pid)] == ["a"]


@pytest.mark.long
def test_next_host_is_used_if_ssh_exits(site):
    client = site.connect("a", "b")
    assert client.call(site.node, PING_REQUEST, WAIT_S) == Done()
    ((_, pid),) = site.logins()
    os.kill(pid, signal.SIGKILL)
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    assert client.call(site.node, PING_REQUEST, WAIT_S) == Done()
    assert site.hosts() == ["a", "b"]


@pytest.mark.long
def test_connection_refused_and_untrusted_certificate_are_detected_through_ssh(site):
    client = site.connect("a")
    with pytest.raises(NotListening):
        client.call(site.reserve_port(), PING_REQUEST, WAIT_S)
    with pytest.raises(NotTrusted):
        client.call(site.serve("other", authority=FOREIGN_AUTHORITY), PING_REQUEST, WAIT_S)


@pytest.mark.long
def test_routing_error_behind_tunnel_is_not_reported_as_connection_refused(site):
    with pytest.raises(Unreachable, match=r"apart cannot reach it .*No route") as caught:
        site.connect("apart").call(site.node, PING_REQUEST, WAIT_S)
    assert type(caught.value) is Unreachable


@pytest.mark.long
@pytest.mark.parametrize(
    ("host", "words", "has_answered"),
    [
        ("strict", "strict: its ssh server forbids forwarding", True),
        ("locked", "ssh-copy-id locked", True),
        ("off", "No route to host", False),
    ],
)
def test_error_explains_why_tunnel_failed(site, host, words, has_answered):
    with pytest.raises(NoNodeError, match=words) as caught:
        site.connect(host)
    assert caught.value.untrusted == has_answered


KILLED_SCRIPT = """
import os, sys
from map_reduce.server.discovery import SshRoute
from map_reduce.session.ssh_master import SshMaster
from map_reduce.util.ssh_config import HostConfig

ssh = tuple(sys.argv[1:])
master = SshMaster(SshRoute(("frozen",), ssh), HostConfig(ssh, "", "frozen"))
if os.fork():
    print(master._folder, flush=True)
sys.stdin.read()
"""


@pytest.mark.long
def test_ssh_process_and_folder_are_cleaned_up_when_script_is_killed(site):
    command = [sys.executable, "-c", KILLED_SCRIPT, *site.ssh]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as script:
        folder = Path(script.stdout.readline().decode().strip())
        ((_, pid),) = eventually(site.logins, WAIT_S)
        assert folder.stat().st_mode & 0o777 == 0o700
        script.kill()
        eventually(lambda: not is_running(pid), WAIT_S)
        assert not folder.exists()
        script.communicate()


@pytest.mark.parametrize("variables", [{}, {"MR_CERTS_FOLDER": "/certs"}])
def test_address_listed_in_cluster_file_uses_its_ssh_route(tmp_path, variables):
    route, path = SshRoute(("a",)), tmp_path / "cluster.json"
    write_cluster_file(ClusterFile("c", ("127.0.0.1:9000",), 0, route=route), path)
    environ = {"MAP_REDUCE_CLUSTER_FILE": str(path), **variables}
    assert find_cluster(None, environ).route == route
    assert find_cluster("127.0.0.1:9000", environ).route == route
    assert find_cluster("127.0.0.1:9100", environ).route is None
