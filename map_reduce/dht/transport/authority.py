"""Manages a cluster's certificate authority (CA), which is a folder of keys and certificates.

    FOLDER/authorities.pem      the CA certificate, followed by the previous one during a roll-over
    FOLDER/authority-key.pem    the CA's private key; anyone who has it can issue certificates
    FOLDER/NAME/                the files to copy to the machine of a node or a client:
        authorities.pem, certificate.pem, key.pem

Other users have no access to the folders (mode 700) or the key files (600). Existing files are only
overwritten when the user asks for a renewal.
"""

from __future__ import annotations

import datetime
import os
import re
import tempfile
from collections.abc import Sequence
from pathlib import Path

from map_reduce.dht.transport.certificates import (
    CertificateAndKey,
    CertificateHolder,
    extend_authority,
    is_issued_by,
    issue,
    new_authority,
    now,
    parse_certificate_holder,
)
from map_reduce.dht.transport.credentials import (
    AUTHORITIES_NAME,
    CERTIFICATE_NAME,
    KEY_NAME,
    check_file,
)
from map_reduce.dht.transport.roles import Role
from map_reduce.errors import ConfigError

AUTHORITY_KEY_NAME = "authority-key.pem"
END_OF_CERTIFICATE = b"-----END CERTIFICATE-----\n"
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


def create_authority(folder: Path) -> None:
    """Create the certificate authority for a new cluster.

    Raises:
        ConfigError: the folder already contains an authority, or is not writable.
    """
    if (folder / AUTHORITY_KEY_NAME).exists() or (folder / AUTHORITIES_NAME).exists():
        raise ConfigError(
            f"{folder} already has an authority, which is not overwritten; use another --folder, "
            "or replace the authority with map-reduce certs roll-over"
        )
    authority = new_authority()
    _create_folder(folder)
    _write(folder / AUTHORITY_KEY_NAME, authority.key)
    _write(folder / AUTHORITIES_NAME, authority.certificate)


def issue_certificate(
    folder: Path, name: str, role: Role, hosts: Sequence[str], days: int, *, renew: bool = False
) -> Path:
    """Issue a certificate to a node or a client, and return the folder that contains its files.

    With ``renew``, replace the existing files, even if the certificate has expired. The new
    certificate has the same role and, by default, the same hosts.

    Raises:
        ConfigError: there is no authority, the folder already exists (without ``renew``) or does
            not exist (with ``renew``), or a host or the name is not valid in a certificate.
    """
    if not NAME.fullmatch(name):
        raise ConfigError(f"{name!r} is not a valid name; use letters, digits, '.', '_' and '-'")
    authority = _read_authority(folder)
    target = folder / name
    if renew:
        holder = _load_certificate_holder(target)
        role = holder.role
        hosts = hosts or holder.hosts
    elif target.exists():
        raise ConfigError(f"{target} already exists; pass --renew to replace its certificates")
    if role is Role.NODE and not hosts:
        raise ConfigError("a node's certificate needs its addresses; pass --host for each address")
    issued = issue(authority, role, name, hosts, days)
    _create_folder(target)
    _write(target / AUTHORITIES_NAME, (folder / AUTHORITIES_NAME).read_bytes())
    # A node that reloads the files between these two writes finds a key that does not match the
    # certificate. It keeps using the old pair until its next reload.
    _write(target / KEY_NAME, issued.key)
    _write(target / CERTIFICATE_NAME, issued.certificate)
    return target


def renew_expiring(folder: Path, within_days: float, days: int) -> list[Path]:
    """Renew all certificates that are not valid now, or will expire within ``within_days``.

    The new certificates are valid for ``days``. If the authority is not valid now, because it was
    created with a wrong clock, its period is extended. Returns the folders that have changed.

    Raises:
        ConfigError: there is no authority, or a certificate cannot be read.
    """
    authority = _read_authority(folder)
    holders = {member: _load_certificate_holder(member) for member in members(folder)}
    changed = set[Path]()
    if extended := extend_authority(authority):
        trusted = b"".join([extended.certificate, *_read_authority_certificates(folder)[1:]])
        # The authority's own file is written last, so that an interrupted renewal is repeated.
        changed.update(_distribute_authorities(folder, trusted))
        _write(folder / AUTHORITIES_NAME, trusted)
    due = now() + datetime.timedelta(days=within_days)
    for member, holder in holders.items():
        if holder.start > now() or holder.end < due:
            changed.add(issue_certificate(folder, member.name, Role.NODE, (), days, renew=True))
    return sorted(changed)


def _load_certificate_holder(member: Path) -> CertificateHolder:
    path = member / CERTIFICATE_NAME
    check_file(path, private=False)
    try:
        return parse_certificate_holder(path.read_bytes())
    except ConfigError as error:
        raise ConfigError(f"{path} cannot be renewed: {error}") from error


def roll_over(folder: Path) -> list[Path]:
    """Start rotating the certificate authority.

    The new authority signs all certificates from now on, and both the old and the new one are
    trusted. Returns the node and client folders whose ``authorities.pem`` was updated.

    Raises:
        ConfigError: there is no authority, or a roll-over is already in progress.
    """
    old = _read_authority_certificates(folder)
    if len(old) > 1:
        raise ConfigError(
            f"{folder / AUTHORITIES_NAME} holds {len(old)} authorities, because a roll-over is "
            "in progress; finish it with map-reduce certs roll-over --finish"
        )
    _read_authority(folder)
    authority = new_authority()
    trusted = authority.certificate + old[0]
    _write(folder / AUTHORITIES_NAME, trusted)
    _write(folder / AUTHORITY_KEY_NAME, authority.key)
    return _distribute_authorities(folder, trusted)


def finish_roll_over(folder: Path) -> list[Path]:
    """Finish rotating the certificate authority, so that only the new one is trusted.

    Returns the updated node and client folders. Raises ConfigError if there is no authority.
    """
    trusted = _read_authority_certificates(folder)[0]
    _write(folder / AUTHORITIES_NAME, trusted)
    return _distribute_authorities(folder, trusted)


def find_outdated_folders(folder: Path) -> list[Path]:
    """Return the folders whose certificates were issued by a previous authority."""
    authority = _read_authority_certificates(folder)[0]
    return [
        member
        for member in members(folder)
        if not is_issued_by((member / CERTIFICATE_NAME).read_bytes(), authority)
    ]


def members(folder: Path) -> list[Path]:
    """Return the certificate folders of all nodes and clients."""
    return sorted(path.parent for path in folder.glob(f"*/{CERTIFICATE_NAME}"))


def _distribute_authorities(folder: Path, trusted: bytes) -> list[Path]:
    folders = members(folder)
    for member in folders:
        _write(member / AUTHORITIES_NAME, trusted)
    return folders


def _read_authority_certificates(folder: Path) -> list[bytes]:
    """Return the PEM certificate of each trusted authority, including its END line."""
    path = folder / AUTHORITIES_NAME
    if not path.exists():
        raise ConfigError(f"{folder} has no authority; create one with map-reduce certs init")
    check_file(path, private=False)
    parts = path.read_bytes().split(END_OF_CERTIFICATE)
    return [part + END_OF_CERTIFICATE for part in parts if part.strip()]


def _read_authority(folder: Path) -> CertificateAndKey:
    certificate = _read_authority_certificates(folder)[0]
    check_file(folder / AUTHORITY_KEY_NAME, private=True)
    return CertificateAndKey(certificate, (folder / AUTHORITY_KEY_NAME).read_bytes())


def _create_folder(folder: Path) -> None:
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    except OSError as error:
        raise ConfigError(f"{folder} cannot be created: {error.strerror}") from error


def _write(path: Path, data: bytes) -> None:
    """Write a file atomically, with permissions for the current user only."""
    try:
        descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=".making-")  # mode 600
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
        os.replace(name, path)
    except OSError as error:
        raise ConfigError(f"{path} cannot be written: {error.strerror}") from error
