"""Creates X.509 keys and certificates in memory.

Each certificate has one role, which is stored as a URI among its subject alternative names. The
extended key usage matches the role: a node can be a TLS server or client, whereas a client can only
be a TLS client. Keys use the P-256 curve, because every OpenSSL version supports it and a handshake
takes only about a millisecond.
"""

from __future__ import annotations

import datetime
import ipaddress
import secrets
from collections.abc import Sequence
from typing import NamedTuple

from map_reduce.dht.transport.credentials import ROLE_URI
from map_reduce.dht.transport.roles import Role
from map_reduce.errors import ConfigError

try:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
except ImportError as error:
    raise ConfigError(
        "making certificates needs the package cryptography; run pip install cryptography "
        f"({error})"
    ) from error


AUTHORITY_DAYS = 3650

BACKDATED = datetime.timedelta(hours=2)
"""How far new certificates are backdated, because some machines' clocks are up to an hour slow."""


class CertificateAndKey(NamedTuple):
    """A certificate and its private key, both in PEM format."""

    certificate: bytes
    key: bytes


def new_authority(days: int = AUTHORITY_DAYS) -> CertificateAndKey:
    """Create a certificate authority that can sign leaf certificates, but not intermediate CAs."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = _common_name(f"map-reduce authority {secrets.token_hex(4)}")
    return _sign_authority(name, key, days, now() - BACKDATED)


def extend_authority(authority: CertificateAndKey) -> CertificateAndKey | None:
    """Return the authority with a period that includes the present, or None if it already does.

    The name and the key stay the same, and the period only grows. So all issued certificates stay
    valid, even if this machine's clock is wrong.
    """
    old = x509.load_pem_x509_certificate(authority.certificate)
    if old.not_valid_before_utc <= now() <= old.not_valid_after_utc:
        return None
    start = min(old.not_valid_before_utc, now() - BACKDATED)
    end = max(old.not_valid_after_utc, now() + datetime.timedelta(days=AUTHORITY_DAYS))
    return _sign_authority(old.subject, _load_signing_key(authority), (end - start).days + 1, start)


def _load_signing_key(authority: CertificateAndKey) -> ec.EllipticCurvePrivateKey:
    key = serialization.load_pem_private_key(authority.key, password=None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ConfigError("the authority's key was not created by map-reduce certs init")
    return key


def _sign_authority(
    name: x509.Name, key: ec.EllipticCurvePrivateKey, days: int, start: datetime.datetime
) -> CertificateAndKey:
    builder = _new_builder(name, name, key.public_key(), days, start)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(_key_usage(signs_certificates=True), critical=True)
    identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    builder = builder.add_extension(
        x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier), critical=False
    )
    return CertificateAndKey(_pem(builder.sign(key, hashes.SHA256())), _key_pem(key))


def issue(
    authority: CertificateAndKey,
    role: Role,
    name: str,
    hosts: Sequence[str],
    days: int,
    start: datetime.datetime | None = None,
) -> CertificateAndKey:
    """Issue a certificate for a client, or for a node that listens on ``hosts``.

    Args:
        hosts: IP addresses or host names.
        start: start of the validity period. By default, the certificate is valid immediately.

    Raises:
        ConfigError: one of the hosts is not valid in a certificate.
    """
    issuer = x509.load_pem_x509_certificate(authority.certificate)
    signing_key = _load_signing_key(authority)
    key = ec.generate_private_key(ec.SECP256R1())
    builder = _new_builder(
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
    return CertificateAndKey(_pem(builder.sign(signing_key, hashes.SHA256())), _key_pem(key))


class CertificateHolder(NamedTuple):
    """The role, hosts and validity period of a certificate, which may have expired."""

    role: Role
    hosts: list[str]
    start: datetime.datetime
    end: datetime.datetime


def parse_certificate_holder(certificate: bytes) -> CertificateHolder:
    """Parse a certificate that this module issued, without verifying it.

    Raises:
        ConfigError: the data is not a certificate in this module's format.
    """
    try:
        parsed = x509.load_pem_x509_certificate(certificate)
        names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        (uri,) = names.get_values_for_type(x509.UniformResourceIdentifier)
        role = Role(uri.removeprefix(ROLE_URI))
    except (ValueError, x509.ExtensionNotFound) as error:
        raise ConfigError(
            f"it is not a certificate created by map-reduce certs: {error}"
        ) from error
    hosts = [*names.get_values_for_type(x509.DNSName)]
    hosts += map(str, names.get_values_for_type(x509.IPAddress))
    return CertificateHolder(
        role, sorted(hosts), parsed.not_valid_before_utc, parsed.not_valid_after_utc
    )


def is_issued_by(certificate: bytes, authority: bytes) -> bool:
    """Return whether the certificate names the authority as its issuer, ignoring the signature."""
    subject = x509.load_pem_x509_certificate(authority).subject
    return x509.load_pem_x509_certificate(certificate).issuer == subject


def now() -> datetime.datetime:
    return datetime.datetime.now(datetime.timezone.utc)


def _new_builder(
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
            f"--host {host!r} is neither an address nor the name of one host; use the address "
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
