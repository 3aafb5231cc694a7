"""Issuing, renewing and rolling over the certificates in an authority's folder."""

import pytest

from map_reduce.dht.transport import authority, credentials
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
    role, hosts, end = parse_certificate_holder((member / CERTIFICATE_NAME).read_bytes())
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
