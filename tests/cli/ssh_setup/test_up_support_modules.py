"""Tests the routes, certificates, ssh replies and platforms of ``up``, without any connection."""

import io
import json
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from map_reduce.cli.ssh_setup import agent, certificates, planning, route, ssh, state
from map_reduce.cli.ssh_setup.hosts import HostError, SshHost, merge_hosts
from map_reduce.cli.ssh_setup.planning import HostPlatform
from map_reduce.cli.ssh_setup.state import Deployment
from map_reduce.dht.transport.roles import Role
from map_reduce.errors import ConfigError, NoNodeError

HOSTS = tuple(SshHost(name, f"{name}.invalid") for name in "abc")


def test_listening_hosts_are_probed_through_a_tunnel_that_avoids_failed_hosts(monkeypatch):
    monkeypatch.setattr(route, "Tunnel", tunnel := Mock())
    monkeypatch.setattr(route, "find_closed_ports", direct := Mock())
    opened = tunnel.return_value.open
    opened().accepts = lambda address, _: address.host != "b.invalid" and address.port == 9000
    deployment = Deployment(hosts=HOSTS)
    assert route.find_listening_hosts(deployment, HOSTS[1:], ["c"]) == [HOSTS[2]]
    assert tunnel.call_args.args[0].hosts == ("a", "b")
    opened.side_effect = NoNodeError("down")
    assert route.find_listening_hosts(deployment, HOSTS) == []
    assert (tunnel.return_value.close.call_count, direct.call_count) == (2, 0)


def test_only_missing_certificates_are_issued(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr("getpass.getuser", lambda: "_al ice")
    monkeypatch.setattr(certificates, "authority", authority := Mock(AUTHORITY_KEY_NAME="key"))
    folder = state.certs_folder()
    authority.renew_expiring.return_value = [folder / n for n in ("al-ice", "node-a", "bob")]
    shown = []
    assert certificates.issue_certificates(HOSTS[:1], shown.append) == folder / "al-ice"
    assert [text.split()[3] for text in shown] == ["bob"]
    for name in ("key", "al-ice", "node-a.invalid"):
        (folder / name).mkdir(parents=True)
    certificates.issue_certificates(HOSTS[:2], shown.append)
    authority.create_authority.assert_called_once_with(folder)
    authority.renew_expiring.assert_called_with(folder, 30, 365)
    assert [call.args[1:] for call in authority.issue_certificate.call_args_list] == [
        ("al-ice", Role.CLIENT, (), 365),
        ("node-a.invalid", Role.NODE, ["a.invalid"], 365),
        ("node-b.invalid", Role.NODE, ["b.invalid"], 365),
    ]


def test_connection_sends_agent_once_and_ignores_other_output(monkeypatch, tmp_path):
    mark = agent.REPLY_MARK
    output = f'welcome\n{mark}{{"result": 1}}\n{mark}{{"error": "no"}}\nbye\n\n{mark}{{"secret'
    process = Mock(stdin=io.BytesIO(), stdout=io.BytesIO(output.encode()), wait=lambda *_: 1)
    threads = Mock(Thread=lambda target, **_: SimpleNamespace(start=target))
    config = Mock(connect_timeout_s=lambda _: 3)
    monkeypatch.setattr(ssh, "subprocess", Mock(Popen=lambda *_, **__: process))
    monkeypatch.setattr(ssh, "threading", threads)
    monkeypatch.setattr(ssh, "HostConfig", lambda *_: config)
    (wheel := tmp_path / "w.whl").write_bytes(b"wheel")
    connection = ssh.SshConnection(Deployment(), SshHost("a", init="prepare"))
    assert connection.request("first", x=1) == 1
    with pytest.raises(HostError, match=r"^no$"):
        connection.request("second", [wheel])
    sent = io.BytesIO(process.stdin.getvalue())
    assert sent.readline() == b"prepare\n"
    assert b"def serve_requests" in sent.read(int(sent.readline()))
    assert json.loads(sent.readline()) == ["first", {"x": 1}]
    assert json.loads(sent.readline()) == ["second", {"files": {"w.whl": 5}}]
    assert sent.read() == b"wheel"
    limits = [call.args[0] for call in threads.Timer.call_args_list]
    assert limits == [3 + ssh.FIRST_REPLY_S_MAX, ssh.REPLY_S_MAX]
    assert threads.Timer().cancel.call_count == 2
    monkeypatch.setattr(ssh, "REPLY_S_MAX", 0)
    with pytest.raises(HostError, match=r"its command exited \(bye\)"):
        connection.request("third")
    process.wait = lambda *_: -9
    with pytest.raises(ssh.HostUnreachableError, match="no answer within"):
        connection.request("fourth")
    connection.close()
    assert process.terminate.called
    assert process.stdin.closed


def test_binaries_need_same_machine_and_at_least_the_same_glibc():
    here = HostPlatform("linux", "x86_64", (2, 28))
    for changes, is_compatible in (
        ({}, True),
        ({"glibc": (2, 29)}, True),
        ({"glibc": (2, 27)}, False),
        ({"machine": "aarch64"}, False),
        ({"system": "darwin"}, False),
    ):
        assert here._replace(**changes).is_binary_compatible_with(here) == is_compatible
    assert not here.is_binary_compatible_with(here._replace(glibc=()))
    assert here.wheel_tags()[0] == "manylinux_2_28_x86_64"
    assert "manylinux_2_5_x86_64" in here.wheel_tags()


def test_port_must_be_unprivileged_and_leave_room_for_bulk_port():
    for port in (1024, 65534):
        assert planning.apply_flags(Deployment(), {"port": port}, ()).port == port
    for port in (1023, 65535):
        with pytest.raises(ConfigError, match="--port must be"):
            planning.apply_flags(Deployment(), {"port": port}, ())


def test_host_flag_is_kept_if_omitted_and_cleared_if_empty():
    known = SshHost("a", "a.invalid", "python", "init")
    for named, merged in (
        (SshHost("a"), known),
        (SshHost("a", "a.invalid", python=""), SshHost("a", "a.invalid", "", "init")),
        (SshHost("a", init=""), SshHost("a", "a.invalid", "python", "")),
    ):
        assert merge_hosts([known], [named]) == [merged]
