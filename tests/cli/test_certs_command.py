"""Tests the files, errors and messages of ``map-reduce certs``."""

from __future__ import annotations

import stat
import sys
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest
from certificate_folders import write_folder
from cryptography.x509 import load_pem_x509_certificate

from map_reduce.cli.entry_point import main
from map_reduce.dht.transport.authority import issue_certificate
from map_reduce.dht.transport.certificates import CertificateAndKey, issue, now
from map_reduce.dht.transport.credentials import Certificates
from map_reduce.dht.transport.roles import Role
from map_reduce.errors import ConfigError

Run = Callable[..., str]


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    return tmp_path / "map-reduce" / "certs"


@pytest.fixture
def run(folder: Path, capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs ``map-reduce certs``, and returns its stdout and stderr."""

    def certs(*arguments: str, status: int = 0) -> str:
        assert main(["certs", *arguments]) == status
        return "".join(capsys.readouterr())

    return certs


@pytest.mark.long
def test_init_and_issue_create_node_and_client_certificates(run: Run, folder: Path) -> None:
    assert "map-reduce certs issue NODE --host ADDRESS" in run("init")
    output = run("issue", "n1", "--host", "10.0.0.5", "--host", "node1.example.org")
    assert f"copy {folder / 'n1'}" in output
    assert "MR_CERTS_FOLDER" in output
    run("issue", "--client", "bob")
    node, client = (Certificates(folder / name).loaded.own for name in ("n1", "bob"))
    assert (node.role, node.hosts) == (Role.NODE, {"10.0.0.5", "node1.example.org"})
    assert (client.role, client.hosts) == (Role.CLIENT, frozenset())
    shown = run("show").splitlines()
    assert len(shown) == 3
    assert "authority" in shown[0]
    assert "client bob, until" in shown[1]
    assert "node n1 at 10.0.0.5, node1.example.org, until" in shown[2]


def test_network_flag_covers_all_host_addresses_in_network(run: Run, folder: Path) -> None:
    run("init")
    run("issue", "nodes", "--network", "10.0.0.0/30", "--host", "node")
    own = Certificates(folder / "nodes").loaded.own
    assert own.hosts == {"10.0.0.1", "10.0.0.2", "node"}


def test_files_are_private_to_their_owner(run: Run, folder: Path) -> None:
    run("init")
    run("issue", "n1", "--host", "::1")
    for path in (folder, *folder.rglob("*")):
        mode = stat.S_IMODE(path.stat().st_mode)
        assert mode == (0o700 if path.is_dir() else 0o600), path


def test_existing_certificates_are_never_overwritten(run: Run, folder: Path) -> None:
    run("init")
    run("issue", "n1", "--host", "::1")
    before = {path: path.read_bytes() for path in folder.rglob("*.pem")}
    assert "already has an authority" in run("init", status=2)
    assert "already exists; pass --renew" in run("issue", "n1", "--host", "::1", status=2)
    assert "already exists" in run("issue", "--client", "n1", status=2)
    assert {path: path.read_bytes() for path in folder.rglob("*.pem")} == before


def test_renewing_keeps_role_and_hosts(run: Run, folder: Path) -> None:
    run("init")
    run("issue", "n1", "--host", "10.0.0.5", "--days", "1")
    before = Certificates(folder / "n1").loaded
    run("issue", "n1", "--renew")
    after = Certificates(folder / "n1").loaded
    assert after.own == before.own
    assert after.expires_at_s > before.expires_at_s
    run("issue", "n1", "--renew", "--host", "10.0.0.6")
    assert Certificates(folder / "n1").loaded.own.hosts == {"10.0.0.6"}
    assert "there is no" in run("issue", "n2", "--renew", status=2)


def expire(folder: Path) -> None:
    """Replace a node's certificate with one that expired a day ago."""
    authority = CertificateAndKey(
        (folder.parent / "authorities.pem").read_bytes(),
        (folder.parent / "authority-key.pem").read_bytes(),
    )
    start = now() - timedelta(days=3)
    own = issue(authority, Role.NODE, folder.name, ["10.0.0.5", "node1"], 2, start)
    write_folder(folder, authority.certificate, own)


def test_issue_renews_an_expired_certificate(run: Run, folder: Path) -> None:
    run("init")
    run("issue", "n1", "--host", "10.0.0.5")
    expire(folder / "n1")
    with pytest.raises(ConfigError, match=r"has expired.*map-reduce certs renew"):
        Certificates(folder / "n1")
    run("issue", "n1", "--renew")
    assert Certificates(folder / "n1").loaded.own.hosts == {"10.0.0.5", "node1"}
    (folder / "n1" / "certificate.pem").write_text("no certificate")
    assert "cannot be renewed" in run("issue", "n1", "--renew", status=2)


@pytest.mark.long
def test_renew_affects_only_certificates_that_expire_soon(run: Run, folder: Path) -> None:
    run("init")
    for name in ("n1", "n2"):
        run("issue", name, "--host", "10.0.0.5")
    run("issue", "--client", "bob", "--days", "20")
    expire(folder / "n1")
    output = run("renew").splitlines()
    assert [line.rpartition("/")[2] for line in output] == ["bob", "n1"]
    assert Certificates(folder / "bob").loaded.own.role is Role.CLIENT
    assert run("renew") == ""
    assert len(run("renew", "--within", "1000").splitlines()) == 3


def test_new_certificates_tolerate_one_hour_of_clock_skew(run: Run, folder: Path) -> None:
    run("init")
    run("issue", "n1", "--host", "10.0.0.5")
    an_hour_ago = now() - timedelta(hours=1)
    for name in ("authorities.pem", "n1/certificate.pem"):
        read = load_pem_x509_certificate((folder / name).read_bytes())
        assert read.not_valid_before_utc < an_hour_ago


@pytest.mark.long
def test_roll_over_trusts_old_authority_until_finished(run: Run, folder: Path) -> None:
    run("init")
    run("issue", "n1", "--host", "::1")
    assert str(folder / "n1") in run("roll-over")
    assert "a roll-over is in progress" in run("roll-over", status=2)
    Certificates(folder / "n1")  # The old CA, which issued this one, is still trusted.
    run("issue", "n2", "--host", "::1")
    assert len(run("show").splitlines()) == 4
    output = run("roll-over", "--finish")
    assert "certs issue n1 --renew" in output
    assert "certs issue n2 --renew" not in output
    Certificates(folder / "n2")
    with pytest.raises(ConfigError, match="not in authorities"):
        Certificates(folder / "n1")
    assert "n1: " in run("show")


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["issue", "n1", "--host", "*.example.org"], "neither an address nor the name of one"),
        (["issue", "n1", "--host", "10.0.0.5:9000"], "without a port"),
        (["issue", "n1", "--host", "ä.example"], "neither an address"),
        (["issue", "n1", "--host", ""], "neither an address"),
        (["issue", "n1"], "--host"),
        (["issue"], "--client NAME"),
        (["issue", "n1", "--client", "bob", "--host", "::1"], "--client NAME"),
        (["issue", "--client", "bob", "--host", "::1"], "has no address"),
        (["issue", "../n1", "--host", "::1"], "is not a valid name"),
        (["issue", "n1", "--host", "::1", "--days", "0"], "--days"),
        (["issue", "n1", "--network", "10.0.0.0/16"], "at most 256 addresses"),
        (["issue", "n1", "--network", "10.0.0.1/24"], "is not a network"),
        (["issue", "--client", "bob", "--network", "10.0.0.0/30"], "has no address"),
    ],
)
def test_issue_rejects_invalid_arguments(
    run: Run, folder: Path, arguments: list[str], says: str
) -> None:
    run("init")
    assert says in run(*arguments, status=2)
    assert [path for path in folder.iterdir() if path.is_dir()] == []


def test_commands_fail_clearly_without_authority(run: Run) -> None:
    assert "map-reduce certs init" in run("issue", "n1", "--host", "::1", status=2)
    assert "map-reduce certs init" in run("roll-over", status=2)
    assert "there is no" in run("show", status=2)


def test_world_readable_authority_key_is_rejected(run: Run, folder: Path) -> None:
    run("init")
    (folder / "authority-key.pem").chmod(0o644)
    with pytest.raises(ConfigError, match="chmod 600"):
        issue_certificate(folder, "n1", Role.NODE, ["::1"], 1)


def test_missing_cryptography_package_gives_install_hint(
    run: Run, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run("init")
    monkeypatch.setitem(sys.modules, "cryptography", None)
    monkeypatch.delattr("map_reduce.dht.transport.authority")
    monkeypatch.delitem(sys.modules, "map_reduce.dht.transport.authority")
    monkeypatch.delitem(sys.modules, "map_reduce.dht.transport.certificates")
    assert "pip install cryptography" in run("issue", "n1", "--host", "::1", status=2)
    assert "authority" in run("show")
