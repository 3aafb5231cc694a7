"""Creates folders of valid and invalid certificates for tests."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path

from map_reduce.dht.transport.certificates import CertificateAndKey, issue, new_authority, now
from map_reduce.dht.transport.credentials import AUTHORITIES_NAME, CERTIFICATE_NAME, KEY_NAME
from map_reduce.dht.transport.roles import Role

LOOPBACK = ("127.0.0.1", "::1", "localhost")
AUTHORITY = new_authority()
FOREIGN_AUTHORITY = new_authority()


def write_folder(folder: Path, authorities: bytes, own: CertificateAndKey) -> Path:
    """Write the CA bundle, private key and certificate to ``folder``, replacing existing files."""
    folder.mkdir(exist_ok=True)
    for name, data in (
        (AUTHORITIES_NAME, authorities),
        (KEY_NAME, own.key),
        (CERTIFICATE_NAME, own.certificate),
    ):
        path = folder / name
        path.write_bytes(data)
        path.chmod(0o600)
    return folder


def make_folder(
    folder: Path,
    role: Role = Role.NODE,
    hosts: Sequence[str] = LOOPBACK,
    *,
    authority: CertificateAndKey = AUTHORITY,
    trusted: bytes | None = None,
    days: int = 30,
    days_ago: float = 1,
) -> Path:
    """Create a node's or client's certificate folder.

    The certificate became valid ``days_ago`` days ago, and has a lifetime of ``days`` days.
    """
    if role is Role.CLIENT:
        hosts = ()
    own = issue(authority, role, folder.name, hosts, days, now() - timedelta(days=days_ago))
    return write_folder(folder, trusted or authority.certificate, own)
