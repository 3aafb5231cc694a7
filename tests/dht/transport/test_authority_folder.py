"""Issuing, renewing and rolling over the certificates in an authority's folder."""

import datetime

import pytest

from map_reduce.dht.transport import authority, certificates, credentials
from map_reduce.dht.transport.authority import issue_certificate
from map_reduce.dht.transport.certificates import now, parse_certificate_holder
from map_reduce.dht.transport.credentials import AUTHORITIES_NAME, CERTIFICATE_NAME
from map_reduce.dht.transport.roles import Role
from map_reduce.errors import ConfigError

HOSTS = ["127.0.0.1", "localhost"]


@pytest.fixture
def folder(tmp_path):
    folder = tmp_path / "ca"
    authority.create_authority(folder)
    issue_certificate(folder, "bob", Role.CLIENT, (), 5)
    issue_certificate(folder, "n1", Role.NODE, HOSTS, 20)
    return folder


def summary(member):
    """Return the role, the hosts and the remaining days of a folder's certificate."""
    role, hosts, _, end = parse_certificate_holder((member / CERTIFICATE_NAME).read_bytes())
    return role, hosts, round((end - now()).total_seconds() / 86400)


def test_only_expiring_certificates_are_renewed_with_same_role_and_hosts(folder):
    bob, node = folder / "bob", folder / "n1"
    assert authority.renew_expiring(folder, 10, 90) == [bob]
    assert [summary(bob), summary(node)] == [(Role.CLIENT, [], 90), (Role.NODE, HOSTS, 20)]
    assert authority.renew_expiring(folder, 30, 60) == [node]
    assert summary(node) == (Role.NODE, HOSTS, 60)
    issue_certificate(folder, "n1", Role.CLIENT, ["::1"], 7, renew=True)
    assert summary(node) == (Role.NODE, ["::1"], 7)
    lines = credentials.describe(folder).splitlines()
    assert len(lines) == 3
    assert lines[2].startswith(f"{node}: node n1 at ::1, until")
    assert lines[2].endswith("(7 days)")
    assert not [path for path in (folder, *folder.rglob("*")) if path.stat().st_mode & 0o077]


def test_invalid_requests_are_rejected(folder):
    for name, role, renew, text in (
        ("bob", Role.CLIENT, False, "already exists"),
        ("new", Role.CLIENT, True, "there is no"),
        ("new", Role.NODE, False, "needs its addresses"),
        ("a/b", Role.CLIENT, False, "not a valid name"),
    ):
        with pytest.raises(ConfigError, match=text):
            issue_certificate(folder, name, role, (), 5, renew=renew)
    (folder / authority.AUTHORITY_KEY_NAME).chmod(0o644)
    with pytest.raises(ConfigError, match="open to other users"):
        authority.roll_over(folder)
    (folder / AUTHORITIES_NAME).unlink()
    with pytest.raises(ConfigError, match="has no authority"):
        authority.finish_roll_over(folder)
    with pytest.raises(ConfigError, match="already has an authority"):
        authority.create_authority(folder)


def test_old_certificates_are_trusted_until_roll_over_is_finished(folder):
    members = bob, node = [folder / "bob", folder / "n1"]
    assert authority.find_outdated_folders(folder) == []
    assert authority.roll_over(folder) == members == authority.find_outdated_folders(folder)
    with pytest.raises(ConfigError, match="in progress"):
        authority.roll_over(folder)
    issue_certificate(folder, "n1", Role.NODE, (), 5, renew=True)
    assert authority.find_outdated_folders(folder) == [bob]
    assert [credentials.load(member).own.name for member in members] == ["bob", "n1"]
    assert authority.finish_roll_over(folder) == members
    assert (folder / AUTHORITIES_NAME).read_bytes() == (node / AUTHORITIES_NAME).read_bytes()
    assert credentials.load(node).own.name == "n1"
    with pytest.raises(ConfigError, match="cannot be used"):
        credentials.load(bob)


def set_clock(monkeypatch, days):
    """Shift the clock with which certificates are made, but not the one that verifies them."""
    for module in (authority, certificates):
        monkeypatch.setattr(module, "now", lambda: now() + datetime.timedelta(days=days))


@pytest.mark.parametrize("days", [1, 5000, -400, -5000])
def test_certificates_made_with_wrong_clock_name_it_and_are_renewed(tmp_path, monkeypatch, days):
    set_clock(monkeypatch, days)
    authority.create_authority(tmp_path)
    node = issue_certificate(tmp_path, "n1", Role.NODE, HOSTS, 365)
    with pytest.raises(ConfigError, match="clock of the machine that made the certif") as raised:
        credentials.load(node)
    assert "map-reduce certs renew" in str(raised.value)
    set_clock(monkeypatch, 0)
    assert authority.renew_expiring(tmp_path, 30, 365) == [node]
    assert credentials.load(node).own.role is Role.NODE
    assert authority.renew_expiring(tmp_path, 30, 365) == []


@pytest.mark.parametrize("days", [5000, -5000])
def test_renewal_with_wrong_clock_keeps_issued_certificates_valid(folder, monkeypatch, days):
    copy = (folder / "n1").rename(folder.parent / "copy")
    set_clock(monkeypatch, days)
    authority.renew_expiring(folder, 30, 365)
    (copy / AUTHORITIES_NAME).write_bytes((folder / AUTHORITIES_NAME).read_bytes())
    assert credentials.load(copy).own.role is Role.NODE
