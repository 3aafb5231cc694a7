"""Make keys and certificates, and store them in folders.

    FOLDER/authorities.pem      the authority, first; and the one that it takes the place of
    FOLDER/authority-key.pem    its key: whoever has this can make nodes
    FOLDER/NAME/                what is copied to the machine of a node or a client:
        authorities.pem, certificate.pem, key.pem

Folders (mode 700) and key files (600) are closed to other users. Existing files are only
overwritten on a request to renew them.
"""

from __future__ import annotations

import datetime
import ipaddress
import os
import re
import secrets
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from map_reduce.errors import ConfigError
from map_reduce.transport.credentials import (
    AUTHORITIES_NAME,
    CERTIFICATE_NAME,
    KEY_NAME,
    ROLE_URI,
    check_file,
)
from map_reduce.transport.wire import Role

try:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
except ImportError as error:
    raise ConfigError(
        "making certificates needs the package cryptography; run pip install 'map-reduce[certs]' "
        f"({error})"
    ) from error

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
        holder = _holder(target)
        role, hosts = holder.role, hosts or holder.hosts
    elif target.exists():
        raise ConfigError(f"{target} already exists; pass --renew to replace its certificates")
    if role is Role.NODE and not hosts:
        raise ConfigError("a node's certificate needs its addresses; pass --host for each address")
    made = issue(authority, role, name, hosts, days)
    _make_folder(target)
    _write(target / AUTHORITIES_NAME, (folder / AUTHORITIES_NAME).read_bytes())
    # A node that reads the files between these two writes finds a key that does not fit the
    # certificate. It then uses the old pair until it reads them again.
    _write(target / KEY_NAME, made.key)
    _write(target / CERTIFICATE_NAME, made.certificate)
    return target


def renew_due(folder: Path, within_days: float, days: int) -> list[Path]:
    """Renew all certificates that end within ``within_days`` or have ended; return their folders.
    The new ones last ``days``.

    Raises:
        ConfigError: there is no authority, or a certificate cannot be read.
    """
    _read_authority(folder)
    due = now() + datetime.timedelta(days=within_days)
    renewed = [member for member in members(folder) if _holder(member).end < due]
    for member in renewed:
        issue_to(folder, member.name, Role.NODE, (), days, renew=True)
    return renewed


def _holder(member: Path) -> Holder:
    path = member / CERTIFICATE_NAME
    check_file(path, private=False)
    try:
        return holder_of(path.read_bytes())
    except ConfigError as error:
        raise ConfigError(f"{path} cannot be renewed: {error}") from error


def roll_over(folder: Path) -> list[Path]:
    """Begin to replace the authority: the new one signs from now on, and both are trusted.

    Returns the folders whose list of authorities changed, too.

    Raises:
        ConfigError: there is no authority, or it is already being replaced.
    """
    old = _authorities(folder)
    if len(old) > 1:
        raise ConfigError(
            f"{folder / AUTHORITIES_NAME} holds {len(old)} authorities, because a roll-over has "
            "begun; finish it with map-reduce certs roll-over --finish"
        )
    _read_authority(folder)
    authority = new_authority()
    trusted = authority.certificate + old[0]
    _write(folder / AUTHORITIES_NAME, trusted)
    _write(folder / AUTHORITY_KEY_NAME, authority.key)
    return _tell(folder, trusted)


def finish_roll_over(folder: Path) -> list[Path]:
    """Trust only the new authority; returns and raises as :func:`roll_over`."""
    trusted = _authorities(folder)[0]
    _write(folder / AUTHORITIES_NAME, trusted)
    return _tell(folder, trusted)


def not_renewed(folder: Path) -> list[Path]:
    """Return the folders whose certificates are of an earlier authority."""
    subject = x509.load_pem_x509_certificate(_authorities(folder)[0]).subject
    certificates = {member: (member / CERTIFICATE_NAME).read_bytes() for member in members(folder)}
    return [
        member
        for member, certificate in certificates.items()
        if x509.load_pem_x509_certificate(certificate).issuer != subject
    ]


def members(folder: Path) -> list[Path]:
    """Return the folders of nodes and clients."""
    return sorted(path.parent for path in folder.glob(f"*/{CERTIFICATE_NAME}"))


def _tell(folder: Path, trusted: bytes) -> list[Path]:
    told = members(folder)
    for member in told:
        _write(member / AUTHORITIES_NAME, trusted)
    return told


def _authorities(folder: Path) -> list[bytes]:
    """Return the certificates of the authorities, each with its last line."""
    path = folder / AUTHORITIES_NAME
    if not path.exists():
        raise ConfigError(f"{folder} has no authority; create one with map-reduce certs init")
    check_file(path, private=False)
    parts = path.read_bytes().split(END_OF_CERTIFICATE)
    return [part + END_OF_CERTIFICATE for part in parts if part.strip()]


def _read_authority(folder: Path) -> Pair:
    certificate = _authorities(folder)[0]
    check_file(folder / AUTHORITY_KEY_NAME, private=True)
    return Pair(certificate, (folder / AUTHORITY_KEY_NAME).read_bytes())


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


# ----------------------------------------------------------------------
# The keys and certificates: of an authority, and signed by it for nodes and clients.
#
# Each certificate has one role, as a URI among its names, with the matching extended key usage: a
# node can be both ends of a TLS connection, a client only the calling end. Keys use the curve
# P-256: every OpenSSL supports it, and a handshake takes about a millisecond.


AUTHORITY_DAYS = 3650
BACKDATED = datetime.timedelta(hours=2)
"""Certificates are valid from this long before they were made, because some machines' clocks are up
to an hour behind."""


class Pair(NamedTuple):
    """A certificate and its private key, in PEM form."""

    certificate: bytes
    key: bytes


def new_authority(days: int = AUTHORITY_DAYS) -> Pair:
    """Make an authority, which can sign nodes and clients but no further authorities."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = _common_name(f"map-reduce authority {secrets.token_hex(4)}")
    builder = _builder(name, name, key.public_key(), days, now() - BACKDATED)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(_key_usage(signs_certificates=True), critical=True)
    identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    builder = builder.add_extension(
        x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier), critical=False
    )
    return Pair(_pem(builder.sign(key, hashes.SHA256())), _key_pem(key))


def issue(
    authority: Pair,
    role: Role,
    name: str,
    hosts: Sequence[str],
    days: int,
    start: datetime.datetime | None = None,
) -> Pair:
    """Make the certificate of a node that listens at ``hosts`` (addresses or names), or of a
    client.

    ``start``: when it becomes valid; by default now.

    Raises:
        ConfigError: a certificate cannot contain one of the hosts.
    """
    issuer = x509.load_pem_x509_certificate(authority.certificate)
    signing_key = serialization.load_pem_private_key(authority.key, password=None)
    if not isinstance(signing_key, ec.EllipticCurvePrivateKey):
        raise ConfigError("the authority's key is not one that map-reduce certs init made")
    key = ec.generate_private_key(ec.SECP256R1())
    builder = _builder(
        _common_name(name), issuer.subject, key.public_key(), days, start or now() - BACKDATED
    )
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if role is Role.NODE:
        usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
    names = [x509.UniformResourceIdentifier(ROLE_URI + role.value), *map(_general_name, hosts)]
    issuer_key = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    for extension, critical in (
        (x509.BasicConstraints(ca=False, path_length=None), True),
        (_key_usage(signs_certificates=False), True),
        (x509.ExtendedKeyUsage(usages), False),
        (x509.SubjectAlternativeName(names), False),
        (x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(issuer_key), False),
    ):
        builder = builder.add_extension(extension, critical)
    return Pair(_pem(builder.sign(signing_key, hashes.SHA256())), _key_pem(key))


class Holder(NamedTuple):
    """The owner of a certificate, even if it has expired."""

    role: Role
    hosts: list[str]
    end: datetime.datetime


def holder_of(certificate: bytes) -> Holder:
    """Read a certificate that was made here, without checking its validity.

    Raises:
        ConfigError: this is no such certificate.
    """
    try:
        read = x509.load_pem_x509_certificate(certificate)
        names = read.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        (uri,) = names.get_values_for_type(x509.UniformResourceIdentifier)
        role = Role(uri.removeprefix(ROLE_URI))
    except (ValueError, x509.ExtensionNotFound) as error:
        raise ConfigError(f"it is not a certificate that map-reduce certs made: {error}") from error
    hosts = [*names.get_values_for_type(x509.DNSName)]
    hosts += map(str, names.get_values_for_type(x509.IPAddress))
    return Holder(role, sorted(hosts), read.not_valid_after_utc)


def now() -> datetime.datetime:
    return datetime.datetime.now(datetime.timezone.utc)


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    days: int,
    start: datetime.datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(start + datetime.timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        pass
    if "*" in host or ":" in host or not host.isascii() or not host.strip(". "):
        raise ConfigError(
            f"--host {host!r} is neither an address nor the name of one host; write the address "
            "at which nodes reach it, without a port, as in 10.0.0.5 or node1.example.org"
        )
    return x509.DNSName(host)


def _key_usage(signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _common_name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
