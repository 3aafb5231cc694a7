"""The certificate authority of a cluster, as a folder of keys and certificates.

    FOLDER/authorities.pem      the authority, followed by the one that it replaces, if any
    FOLDER/authority-key.pem    its key: with it, anybody can issue certificates
    FOLDER/NAME/                what is copied to the machine of a node or a client:
        authorities.pem, certificate.pem, key.pem

Folders (mode 700) and key files (600) are closed to other users. Existing files are only
overwritten on a request to renew them.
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
    is_issued_by,
    issue,
    new_authority,
    now,
    read_holder,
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


def make_authority(folder: Path) -> None:
    """Make the authority of a new cluster.

    Raises:
        ConfigError: there already is one, or the folder cannot be written to.
    """
    if (folder / AUTHORITY_KEY_NAME).exists() or (folder / AUTHORITIES_NAME).exists():
        raise ConfigError(
            f"{folder} already has an authority, which is not overwritten; use another --folder, "
            "or replace the authority with map-reduce certs roll-over"
        )
    authority = new_authority()
    _make_folder(folder)
    _write(folder / AUTHORITY_KEY_NAME, authority.key)
    _write(folder / AUTHORITIES_NAME, authority.certificate)


def issue_to(
    folder: Path, name: str, role: Role, hosts: Sequence[str], days: int, *, renew: bool = False
) -> Path:
    """Make the folder of a node or a client. Renewing makes new files for the same hosts, even if
    the certificate has expired.

    Raises:
        ConfigError: there is no authority; or the folder already exists (not renewing) or does not
            exist (renewing); or a certificate cannot contain a host or the name.
    """
    if not NAME.fullmatch(name):
        raise ConfigError(f"{name!r} is not a valid name; use letters, digits, '.', '_' and '-'")
    authority = _read_authority(folder)
    target = folder / name
    if renew:
        holder = _read_holder(target)
        role = holder.role
        hosts = hosts or holder.hosts
    elif target.exists():
        raise ConfigError(f"{target} already exists; pass --renew to replace its certificates")
    if role is Role.NODE and not hosts:
        raise ConfigError("a node's certificate needs its addresses; pass --host for each address")
    issued = issue(authority, role, name, hosts, days)
    _make_folder(target)
    _write(target / AUTHORITIES_NAME, (folder / AUTHORITIES_NAME).read_bytes())
    # A node that reads the files between these two writes finds a key that does not fit the
    # certificate. It then uses the old pair until it reads them again.
    _write(target / KEY_NAME, issued.key)
    _write(target / CERTIFICATE_NAME, issued.certificate)
    return target


def renew_due(folder: Path, within_days: float, days: int) -> list[Path]:
    """Renew all certificates that end within ``within_days`` or have ended; return their folders.
    The new ones last ``days``.

    Raises:
        ConfigError: there is no authority, or a certificate cannot be read.
    """
    _read_authority(folder)
    due = now() + datetime.timedelta(days=within_days)
    renewed = [member for member in members(folder) if _read_holder(member).end < due]
    for member in renewed:
        issue_to(folder, member.name, Role.NODE, (), days, renew=True)
    return renewed


def _read_holder(member: Path) -> CertificateHolder:
    path = member / CERTIFICATE_NAME
    check_file(path, private=False)
    try:
        return read_holder(path.read_bytes())
    except ConfigError as error:
        raise ConfigError(f"{path} cannot be renewed: {error}") from error


def roll_over(folder: Path) -> list[Path]:
    """Begin to replace the authority: the new one signs from now on, and both are trusted.

    Returns the folders whose list of authorities changed, too.

    Raises:
        ConfigError: there is no authority, or it is already being replaced.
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
    """Trust only the new authority; returns and raises as :func:`roll_over`."""
    trusted = _read_authority_certificates(folder)[0]
    _write(folder / AUTHORITIES_NAME, trusted)
    return _distribute_authorities(folder, trusted)


def find_outdated_folders(folder: Path) -> list[Path]:
    """Return the folders whose certificates are of an earlier authority."""
    authority = _read_authority_certificates(folder)[0]
    return [
        member
        for member in members(folder)
        if not is_issued_by((member / CERTIFICATE_NAME).read_bytes(), authority)
    ]


def members(folder: Path) -> list[Path]:
    """Return the folders of nodes and clients."""
    return sorted(path.parent for path in folder.glob(f"*/{CERTIFICATE_NAME}"))


def _distribute_authorities(folder: Path, trusted: bytes) -> list[Path]:
    folders = members(folder)
    for member in folders:
        _write(member / AUTHORITIES_NAME, trusted)
    return folders


def _read_authority_certificates(folder: Path) -> list[bytes]:
    """Return the certificates of the authorities, each with its last line."""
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


def _make_folder(folder: Path) -> None:
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    except OSError as error:
        raise ConfigError(f"{folder} cannot be created: {error.strerror}") from error


def _write(path: Path, data: bytes) -> None:
    """Write the file in one step, closed to other users."""
    try:
        descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=".making-")  # mode 600
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
        os.replace(name, path)
    except OSError as error:
        raise ConfigError(f"{path} cannot be written: {error.strerror}") from error
