"""TLS certificates: validation, error messages and renewal."""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import ssl
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from certificate_folders import AUTHORITY, FOREIGN_AUTHORITY, LOOPBACK, make_folder, write_folder
from raw_pyro import PIECE_REQUEST, PING_REQUEST, WAIT_S, Impostor, Transports

from map_reduce.dht.transport.certificates import issue, new_authority
from map_reduce.dht.transport.credentials import (
    AUTHORITIES_NAME,
    KEY_NAME,
    Certificates,
    Token,
    _fingerprint_certificate_files,
    load,
)
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.dht.transport.roles import Role
from map_reduce.errors import ConfigError, NotTrusted, Unreachable
from map_reduce.messages import Done, Message, Notify, Rejected, Request
from map_reduce.messages.identifiers import Address, Member

ANYWHERE = Address("127.0.0.1", 0)
Serve = Callable[..., Address]


@pytest.fixture
def serve(transport: Transports) -> Serve:
    """A factory that starts a node with a folder's certificates, and returns its address."""

    def make(folder: Path, **settings: object) -> Address:
        server = transport(Certificates(folder), **settings)
        address: Address = server.listen(ANYWHERE)
        server.serve(lambda request: Done())
        return address

    return make


@pytest.fixture
def client(transport: Transports, tmp_path: Path) -> PyroTransport:
    return transport(Certificates(make_folder(tmp_path / "bob", Role.CLIENT)))


def unusable(folder: Path) -> str:
    with pytest.raises(ConfigError) as caught:
        Certificates(folder)
    return str(caught.value)


def test_valid_certificate_is_loaded_with_strict_tls_settings(tmp_path: Path) -> None:
    loaded = Certificates(make_folder(tmp_path / "n1", hosts=["10.0.0.5", "Node1", "::1"])).loaded
    assert loaded.own.role is Role.NODE
    assert loaded.own.name == "n1"
    assert loaded.own.hosts == {"10.0.0.5", "node1", "::1"}
    for context in (loaded.server, loaded.client):
        assert context.minimum_version is ssl.TLSVersion.TLSv1_3
        assert context.verify_mode is ssl.CERT_REQUIRED
        # Only the cluster's own authority is trusted.
        assert [*map(len, (context.get_ca_certs(), context.get_ca_certs()))] == [1, 1]
    assert loaded.client.check_hostname


def test_expired_certificate_is_rejected(tmp_path: Path) -> None:
    text = unusable(make_folder(tmp_path / "n1", days=1, days_ago=2))
    assert "has expired" in text
    assert str(tmp_path / "n1") in text


def test_not_yet_valid_certificate_is_rejected(tmp_path: Path) -> None:
    assert "not valid yet" in unusable(make_folder(tmp_path / "n1", days_ago=-1))


def test_certificate_from_untrusted_authority_is_rejected(tmp_path: Path) -> None:
    folder = make_folder(tmp_path / "n1", trusted=FOREIGN_AUTHORITY.certificate)
    assert "not in authorities.pem" in unusable(folder)


def test_key_of_another_certificate_is_rejected(tmp_path: Path) -> None:
    folder, other = make_folder(tmp_path / "n1"), make_folder(tmp_path / "n2")
    (folder / KEY_NAME).write_bytes((other / KEY_NAME).read_bytes())
    assert "is not the key of" in unusable(folder)


def test_swapped_key_and_certificate_files_are_rejected_with_hint(tmp_path: Path) -> None:
    folder = make_folder(tmp_path / "n1")
    certificate, key = folder / "certificate.pem", folder / KEY_NAME
    certificate.rename(folder / "x")
    key.rename(certificate)
    (folder / "x").rename(key)
    assert "swap them back" in unusable(folder)


@pytest.mark.parametrize("name", ["authorities.pem", "certificate.pem", "key.pem"])
@pytest.mark.parametrize("content", [b"", b"\xff" * 100, b"-----BEGIN CERTIFICATE-----\nAA=="])
def test_error_names_damaged_or_missing_file(tmp_path: Path, name: str, content: bytes) -> None:
    folder = make_folder(tmp_path / "n1")
    (folder / name).write_bytes(content)
    assert name in unusable(folder)
    (folder / name).unlink()
    assert name in unusable(folder)


def test_key_readable_by_other_users_is_rejected(tmp_path: Path) -> None:
    folder = make_folder(tmp_path / "n1")
    for mode in (0o644, 0o640, 0o604):
        (folder / KEY_NAME).chmod(mode)
        assert f"chmod 600 {folder / KEY_NAME}" in unusable(folder)


@pytest.mark.skipif(os.getuid() != 0, reason="needs to give a file away")
def test_key_owned_by_another_user_is_rejected(tmp_path: Path) -> None:
    folder = make_folder(tmp_path / "n1")
    os.chown(folder / KEY_NAME, 65534, 65534)
    assert "belongs to another user" in unusable(folder)


def test_certificate_without_valid_role_is_rejected(tmp_path: Path) -> None:
    class NoRole:
        value = "king"

    own = issue(AUTHORITY, NoRole(), "x", LOOPBACK, 1)  # type: ignore[arg-type]
    assert "no role" in unusable(write_folder(tmp_path / "x", AUTHORITY.certificate, own))


def test_certificate_expires_no_later_than_its_authority(tmp_path: Path) -> None:
    old = new_authority(days=5)
    both = AUTHORITY.certificate + old.certificate
    folder = make_folder(tmp_path / "n1", authority=old, trusted=both)
    ends_at_s = load(folder).ends_at_s
    assert 4 < (ends_at_s - time.time()) / 86400 < 6


def test_certificate_close_to_expiry_logs_renewal_hint(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    Certificates(make_folder(tmp_path / "n1", days=3, days_ago=0))
    assert "certs renew" in caplog.text


def test_node_can_listen_only_on_hosts_in_its_certificate(
    transport: Transports, tmp_path: Path
) -> None:
    server = transport(Certificates(make_folder(tmp_path / "n1", hosts=["127.0.0.1"])))
    with pytest.raises(ConfigError, match=r"is for 127\.0\.0\.1.*--host 127\.0\.0\.2"):
        server.listen(Address("127.0.0.2", 0))
    for host in ("0.0.0.0", "::"):
        with pytest.raises(ConfigError, match="use the address or host name"):
            server.listen(Address(host, 0))
    assert server.listen(ANYWHERE).port


def test_client_certificate_cannot_be_used_to_listen(client: PyroTransport) -> None:
    with pytest.raises(ConfigError, match="is for client bob"):
        client.listen(ANYWHERE)


def test_host_name_certificate_works_by_name_but_not_by_ip_address(
    transport: Transports, tmp_path: Path, client: PyroTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    from map_reduce.dht.transport import resolver

    def look_up(host: str) -> tuple[str, ...]:
        return {"node1.test": ("127.0.0.1",)}[host]

    monkeypatch.setattr(resolver, "resolve_host", look_up)
    caller = transport(Certificates(tmp_path / "bob"))
    server = transport(Certificates(make_folder(tmp_path / "n1", hosts=["node1.test"])))
    address = server.listen(Address("node1.test", 0))
    server.serve(lambda request: Done())
    assert address.host == "node1.test"
    for request in (PING_REQUEST, PIECE_REQUEST):
        assert caller.call(address, request, WAIT_S) == Done()
    with pytest.raises(NotTrusted, match="for another address"):
        client.call(Address("127.0.0.1", address.port), PING_REQUEST, WAIT_S)


def test_clients_and_nodes_can_call_control_and_bulk_ports(
    serve: Serve, client: PyroTransport, transport: Transports, tmp_path: Path
) -> None:
    address = serve(make_folder(tmp_path / "n1"))
    node = transport(Certificates(make_folder(tmp_path / "n2")))
    for caller in (client, node):
        for request in (PING_REQUEST, PIECE_REQUEST):
            assert caller.call(address, request, WAIT_S) == Done()


def test_ring_messages_require_node_certificate_for_sender_host(
    serve: Serve, client: PyroTransport, transport: Transports, tmp_path: Path
) -> None:
    address = serve(make_folder(tmp_path / "n1"))
    node = transport(Certificates(make_folder(tmp_path / "n2")))
    me = Member(Address("127.0.0.1", 9), 1)
    notify = Notify(me)
    refused = client.call(address, Request("", None, notify), WAIT_S)
    assert isinstance(refused, Rejected)
    assert "client bob" in refused.reason
    assert node.call(address, Request("", me, notify), WAIT_S) == Done()
    elsewhere = Request("", Member(Address("192.0.2.1", 9), 1), notify)
    assert "not for 192.0.2.1" in str(node.call(address, elsewhere, WAIT_S))


def swapped(certificates: Certificates, folder: Path) -> Certificates:
    """Replace the loaded certificate with another folder's, bypassing local validation."""
    contexts = [ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)]
    for context in contexts:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.load_cert_chain(folder / "certificate.pem", folder / KEY_NAME)
    server, client = contexts
    client.load_verify_locations(cadata=AUTHORITY.certificate.decode())
    client.verify_mode = ssl.CERT_REQUIRED
    certificates._loaded = certificates._loaded._replace(client=client, server=server)
    return certificates


@pytest.mark.parametrize(
    ("wrong", "says"),
    [
        ({"authority": FOREIGN_AUTHORITY}, "does not have our authority"),
        ({"days": 1, "days_ago": 2}, "has expired"),
        ({"days_ago": -1}, "does not accept our certificate"),
    ],
    ids=["foreign", "expired", "too early"],
)
def test_caller_with_invalid_certificate_is_rejected(
    serve: Serve, transport: Transports, tmp_path: Path, wrong: dict[str, object], says: str
) -> None:
    address = serve(make_folder(tmp_path / "n1"))
    folder = make_folder(tmp_path / "eve", **wrong)  # type: ignore[arg-type]
    honest = Certificates(make_folder(tmp_path / "bob", Role.CLIENT))
    liar = transport(swapped(honest, folder))
    with pytest.raises(Unreachable, match=f"{says}|closed|reset"):
        liar.call(address, PING_REQUEST, WAIT_S)


def test_caller_without_certificate_is_rejected(
    serve: Serve, transport: Transports, tmp_path: Path
) -> None:
    address = serve(make_folder(tmp_path / "n1"))
    certificates = Certificates(make_folder(tmp_path / "bob", Role.CLIENT))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(tmp_path / "bob" / AUTHORITIES_NAME)
    certificates._loaded = certificates._loaded._replace(client=context)
    with pytest.raises(Unreachable, match=r"requires a certificate|closed|reset"):
        transport(certificates).call(address, PING_REQUEST, WAIT_S)


@pytest.mark.parametrize(
    ("wrong", "says"),
    [
        ({"authority": FOREIGN_AUTHORITY}, "authority that is not in"),
        ({"days": 1, "days_ago": 2}, "has expired"),
        ({"days_ago": -1}, "not valid yet"),
        ({"hosts": ["127.0.0.2"]}, "for another address"),
        ({"hosts": ["localhost"]}, "for another address"),
        ({"role": Role.CLIENT}, "not valid for this use"),
    ],
    ids=["foreign", "expired", "too early", "elsewhere", "a name of it", "a client's"],
)
def test_caller_rejects_node_with_invalid_certificate(
    transport: Transports,
    client: PyroTransport,
    tmp_path: Path,
    wrong: dict[str, object],
    says: str,
) -> None:
    honest = Certificates(make_folder(tmp_path / "n1"))
    server = transport(honest)
    address = server.listen(ANYWHERE)
    asked: list[Message] = []
    server.serve(lambda request: asked.append(request.body) or Done())  # type: ignore[func-returns-value]
    folder = make_folder(tmp_path / "eve", **wrong)  # type: ignore[arg-type]
    swapped(honest, folder)
    for request in (PING_REQUEST, PIECE_REQUEST):
        with pytest.raises(NotTrusted, match=f"{address}.*{says}"):
            client.call(address, request, WAIT_S)
    assert asked == []


def first_of_tls() -> bytes:
    """Return the bytes of a TLS ClientHello."""
    outgoing = ssl.MemoryBIO()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client = context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="node")
    with contextlib.suppress(ssl.SSLWantReadError):
        client.do_handshake()
    return outgoing.read()


CLOSE_NOTIFY = b"\x15\x03\x03\x00\x02\x01\x00"


@pytest.mark.parametrize("end", [b"", CLOSE_NOTIFY], ids=["silent", "told"])
def test_aborted_tls_handshake_is_not_logged_as_rejection(
    end: bytes,
    serve: Serve,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Make the server start the handshake before it notices that the caller has disconnected.
    monkeypatch.setattr("map_reduce.dht.transport.pyro_server.has_left", lambda sock: False)
    node = serve(make_folder(tmp_path / "n1"))
    with (
        caplog.at_level(logging.DEBUG, "map_reduce.dht.transport"),
        socket.create_connection((node.host, node.port), WAIT_S) as caller,
    ):
        caller.sendall(first_of_tls() + end)
        caller.shutdown(socket.SHUT_WR)
        while caller.recv(100):
            pass
    assert "the caller gave up" in caplog.text
    assert "refused" not in caplog.text


def test_token_and_certificate_peers_reject_each_other(
    serve: Serve, client: PyroTransport, transport: Transports, tmp_path: Path
) -> None:
    with_certificates = serve(make_folder(tmp_path / "n1"))
    by_token = transport(Token(bytes(32)))
    with_token = by_token.listen(ANYWHERE)
    by_token.serve(lambda request: Done())
    with pytest.raises(NotTrusted, match="does not speak TLS"):
        client.call(with_token, PING_REQUEST, WAIT_S)
    with pytest.raises(Unreachable, match=r"requires certificates.*MR_CERTS_FOLDER") as caught:
        transport(Token(bytes(32))).call(with_certificates, PING_REQUEST, WAIT_S)
    # If ``connected`` were true, the caller would treat the node as busy and retry.
    assert not caught.value.connected


def test_server_with_old_tls_version_is_rejected(
    client: PyroTransport, impostor: Impostor, tmp_path: Path
) -> None:
    folder = make_folder(tmp_path / "n1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.load_cert_chain(folder / "certificate.pem", folder / KEY_NAME)
    address = impostor(lambda sock: context.wrap_socket(sock, server_side=True) and None)
    with pytest.raises(NotTrusted):
        client.call(address, PING_REQUEST, WAIT_S)


def test_renewed_certificates_are_used_for_new_connections(
    serve: Serve, transport: Transports, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    node, bob = tmp_path / "n1", tmp_path / "bob"
    certificates = Certificates(make_folder(bob, Role.CLIENT))
    first = transport(certificates)
    address = serve(make_folder(node))
    assert first.call(address, PING_REQUEST, WAIT_S) == Done()
    kept = first._pool.take(address)
    assert kept is not None
    first._pool.release(kept)
    with caplog.at_level(logging.INFO, "map_reduce.dht.transport"):
        make_folder(node, authority=FOREIGN_AUTHORITY)
        with pytest.raises(NotTrusted):
            transport(certificates).call(address, PING_REQUEST, WAIT_S)
        # The pooled connection still works.
        assert first.call(address, PING_REQUEST, WAIT_S) == Done()
        make_folder(bob, Role.CLIENT, authority=FOREIGN_AUTHORITY)
        assert transport(certificates).call(address, PING_REQUEST, WAIT_S) == Done()
    assert caplog.text.count("new certificates are in use") >= 2


def test_certificate_change_is_detected_despite_unchanged_mtime(tmp_path: Path) -> None:
    former = _fingerprint_certificate_files(make_folder(tmp_path))
    key = tmp_path / KEY_NAME
    status = key.stat()
    # Change the contents, but keep the size and the inode.
    key.write_bytes(key.read_bytes()[::-1])
    os.utime(key, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert _fingerprint_certificate_files(tmp_path) != former


def test_old_certificates_stay_in_use_while_new_files_are_inconsistent(
    serve: Serve, client: PyroTransport, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    node = tmp_path / "n1"
    address = serve(make_folder(node))
    key = (node / KEY_NAME).read_bytes()
    (node / KEY_NAME).write_bytes(make_folder(tmp_path / "n2").joinpath(KEY_NAME).read_bytes())
    assert client.call(address, PING_REQUEST, WAIT_S) == Done()
    assert "the old ones stay in use" in caplog.text
    (node / KEY_NAME).write_bytes(key)
    assert client.call(address, PIECE_REQUEST, WAIT_S) == Done()


@pytest.mark.long
def test_authority_rotation_causes_no_downtime(
    serve: Serve, transport: Transports, tmp_path: Path
) -> None:
    """After every rotation step, both nodes and the client can still connect to both nodes."""
    new = new_authority()
    both, new_alone = new.certificate + AUTHORITY.certificate, new.certificate
    folders = {
        name: make_folder(tmp_path / name, role)
        for name, role in (("n1", Role.NODE), ("n2", Role.NODE), ("bob", Role.CLIENT))
    }
    addresses = [serve(folders["n1"]), serve(folders["n2"])]

    def all_reach_all() -> None:
        for folder in folders.values():
            caller = transport(Certificates(folder))
            for address in addresses:
                assert caller.call(address, PING_REQUEST, WAIT_S) == Done()

    all_reach_all()
    for folder in folders.values():
        (folder / AUTHORITIES_NAME).write_bytes(both)
        all_reach_all()
    for folder in folders.values():
        role = Role.CLIENT if folder.name == "bob" else Role.NODE
        make_folder(folder, role, authority=new, trusted=both)
        all_reach_all()
    for folder in folders.values():
        (folder / AUTHORITIES_NAME).write_bytes(new_alone)
        all_reach_all()
    old = transport(Certificates(make_folder(tmp_path / "old", Role.CLIENT, trusted=both)))
    with pytest.raises(Unreachable):
        old.call(addresses[0], PING_REQUEST, WAIT_S)
