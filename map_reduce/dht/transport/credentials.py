"""Loads the credentials with which a process proves that it belongs to a cluster.

**A token** is 256 random bits that only one user of a machine can read. It is never sent. Instead,
both ends prove with an HMAC that they know it. Tokens only work on loopback.

**Certificates** are a folder with three PEM files:

    authorities.pem    the cluster's trusted certificate authority, or two during a roll-over
    certificate.pem    this process's certificate, with its role and, for a node, its hosts
    key.pem            the certificate's private key, which other users must not be able to read

The files are reloaded when they change, so they can be renewed while the node is running. Existing
connections stay open, and new connections use the new files. If the new files are invalid, the
error is logged and the old certificates remain in use.

Before new files are used, the process tests them in an in-memory handshake with itself. An expired
or foreign certificate therefore fails when the node starts, not when it first contacts a neighbour.

The role is a URI among the certificate's subject alternative names, such as
``urn:map-reduce:role:node``. In addition, a client's extended key usage prevents it from acting as
a TLS server.
"""

from __future__ import annotations

import logging
import os
import ssl
import stat
import threading
import time
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.dht.transport.roles import WARN_DAYS, Caller, Role, normalize_host
from map_reduce.errors import ConfigError
from map_reduce.messages.identifiers import Address

log = logging.getLogger(__name__)

AUTHORITIES_NAME = "authorities.pem"
CERTIFICATE_NAME = "certificate.pem"
KEY_NAME = "key.pem"
ROLE_URI = "urn:map-reduce:role:"
TOKEN_BYTES = 32
FILE_BYTES_MAX = 1 << 20
WILDCARD_ADDRESSES = ("0.0.0.0", "::")
HOW_TO_GET_CERTIFICATES = (
    "map-reduce certs init, then map-reduce certs issue NAME --host {host}; then set "
    "MR_CERTS_FOLDER to the folder that they print"
)

_CLOCK = "If this machine's clock is right ({now})"

_ISSUER_CLOCK = "correct the clock of the machine that made the certificate"

_RENEW_ALL = "run map-reduce certs renew (or map-reduce up) on the machine that has the authority"

_RENEW = "renew it with map-reduce certs issue NAME --renew"

# Explanations for OpenSSL's certificate verification errors, by X509_V_ERR_* code.
_REASONS = {
    9: f"the certificate is not valid yet. {_CLOCK}, {_ISSUER_CLOCK}, and {_RENEW_ALL}",
    10: f"the certificate has expired. {_CLOCK}, {_RENEW_ALL}. If the certificate is new, "
    f"{_ISSUER_CLOCK} first",
    18: "the certificate was not issued by any authority",
    19: f"the certificate was issued by an authority that is not in {AUTHORITIES_NAME}",
    20: f"the certificate was issued by an authority that is not in {AUTHORITIES_NAME}",
    21: f"the certificate was issued by an authority that is not in {AUTHORITIES_NAME}",
    26: "the certificate is not valid for this use; for example, a node cannot use a client's "
    "certificate",
    62: f"the certificate is for another host; {_RENEW} with --host",
    64: f"the certificate is for another address; {_RENEW} with --host",
}

# Explanations for the TLS alerts that a peer can send.
_ALERTS = {
    "ALERT_CERTIFICATE_REQUIRED": "it requires a certificate, and none was sent",
    "ALERT_UNKNOWN_CA": f"it does not have our authority in its {AUTHORITIES_NAME}",
    "ALERT_CERTIFICATE_EXPIRED": "it says that our certificate has expired",
    "ALERT_BAD_CERTIFICATE": "it does not accept our certificate",
    "ALERT_UNSUPPORTED_CERTIFICATE": "it does not accept our certificate for this use",
    "ALERT_PROTOCOL_VERSION": "it does not speak TLS 1.3",
}

# The OpenSSL errors that indicate a peer that does not speak TLS.
_WITHOUT_TLS = ("WRONG_VERSION_NUMBER", "UNEXPECTED_EOF_WHILE_READING", "HTTP_REQUEST")


class Token:
    """The secret that one user's processes share. It is hidden from logs and tracebacks."""

    __slots__ = ("secret",)

    def __init__(self, secret: bytes) -> None:
        if len(secret) != TOKEN_BYTES:
            raise ConfigError(f"a token must have {TOKEN_BYTES} bytes, got {len(secret)}")
        self.secret = secret

    def __repr__(self) -> str:
        return "Token(…)"

    def check_listening(self, address: Address) -> None:
        """Raise ConfigError unless the address is on loopback. Tokens only work there."""
        if not address.is_loopback:
            raise ConfigError(
                f"cannot listen on {address}: without certificates a node listens on loopback "
                "only, because it runs the code that it receives. To create certificates: "
                + HOW_TO_GET_CERTIFICATES.format(
                    host="ADDRESS, the address at which other nodes reach this node"
                    if address.host in WILDCARD_ADDRESSES
                    else address.host
                )
            )


class LoadedCertificates(NamedTuple):
    """The TLS contexts loaded from a certificate folder, and the identity that they prove."""

    own: Caller
    expires: str
    expires_at_s: float  # Unix time
    server: ssl.SSLContext
    client: ssl.SSLContext
    # The time at which the certificate or its issuing authority expires, whichever is first.
    ends_at_s: float


class Certificates:
    """A process's certificate folder, which is reloaded when its files change. Thread-safe.

    Raises:
        ConfigError: a file is missing or invalid. The message names the file and the problem.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._lock = threading.Lock()
        self._stamp = _fingerprint_certificate_files(folder)
        self._loaded = load(folder)

    def __repr__(self) -> str:
        return f"Certificates({str(self.folder)!r})"

    @property
    def loaded(self) -> LoadedCertificates:
        """The current certificates. If the files have become invalid, the last valid version."""
        stamp = _fingerprint_certificate_files(self.folder)
        with self._lock:
            if stamp != self._stamp:
                self._stamp = stamp
                try:
                    self._loaded = load(self.folder)
                except ConfigError as error:
                    log.error(
                        "the new certificates cannot be used, so the old ones stay in use: %s",
                        error,
                    )
                else:
                    log.info("new certificates are in use, valid until %s", self._loaded.expires)
            return self._loaded

    def check_listening(self, address: Address) -> None:
        """Raise ConfigError unless the certificate allows a node to listen on this address."""
        own = self.loaded.own
        if own.role is not Role.NODE:
            raise ConfigError(
                f"{self.folder / CERTIFICATE_NAME} is for {own}; to run a node, create its "
                f"certificate with map-reduce certs issue NAME --host {address.host}"
            )
        if address.host in WILDCARD_ADDRESSES:
            raise ConfigError(
                f"cannot listen on {address}: other nodes know a node by the address that it "
                "listens on, so use the address or host name at which they reach it"
            )
        if not own.is_authorized_for_host(address.host):
            raise ConfigError(
                f"cannot listen on {address}: {self.folder / CERTIFICATE_NAME} is for "
                f"{', '.join(sorted(own.hosts or ()))}; create one with map-reduce certs issue "
                f"{own.name} --host {address.host}"
            )


Credentials = Token | Certificates


def _fingerprint_certificate_files(folder: Path) -> tuple[tuple[int, int, int] | None, ...]:
    """Return a value that changes whenever one of the certificate files changes."""
    stamps: list[tuple[int, int, int] | None] = []
    for name in (AUTHORITIES_NAME, CERTIFICATE_NAME, KEY_NAME):
        try:
            status = os.stat(folder / name)
        except OSError:
            # The file is missing or is being replaced. load() reports the error.
            stamps.append(None)
        else:
            # Use ctime instead of mtime, because archives restore the mtime, in whole seconds.
            stamps.append((status.st_ctime_ns, status.st_size, status.st_ino))
    return tuple(stamps)


def load(folder: Path) -> LoadedCertificates:
    """Load and verify the files in a certificate folder. Raises ConfigError if they are invalid."""
    authorities, certificate, key = (
        folder / name for name in (AUTHORITIES_NAME, CERTIFICATE_NAME, KEY_NAME)
    )
    for path in (authorities, certificate, key):
        check_file(path, private=path is key)
    server = _create_context(ssl.PROTOCOL_TLS_SERVER, authorities, certificate, key)
    client = _create_context(ssl.PROTOCOL_TLS_CLIENT, authorities, certificate, key)
    client.hostname_checks_common_name = False
    # Without session tickets, each connection does a full handshake, and no ticket shows up later
    # as unexpected data.
    server.num_tickets = 0
    own = _verify_own_certificate(server, certificate, key)
    caller = identify_caller(own)
    if caller is None:
        raise ConfigError(
            f"{certificate} names no role in a cluster; create one with map-reduce certs issue"
        )
    expires = str(own.get("notAfter", ""))
    expires_at_s = float(ssl.cert_time_to_seconds(expires))
    if expires_at_s - time.time() < 86400 * WARN_DAYS:
        log.warning("%s expires on %s; run map-reduce certs renew", certificate, expires)
    ends_at_s = min(expires_at_s, _find_issuer_expiry(own, server))
    return LoadedCertificates(caller, expires, expires_at_s, server, client, ends_at_s)


def _find_issuer_expiry(certificate: dict[str, Any], context: ssl.SSLContext) -> float:
    """Return the latest expiry time of the certificate's possible issuers, as Unix time."""
    authorities: list[dict[str, Any]] = context.get_ca_certs()
    return max(
        float(ssl.cert_time_to_seconds(str(authority["notAfter"])))
        for authority in authorities
        if authority["subject"] == certificate["issuer"]
    )


def identify_caller(certificate: dict[str, Any] | None) -> Caller | None:
    """Return the identity in a ``getpeercert`` certificate, or None if it has no valid role."""
    names = (certificate or {}).get("subjectAltName", ())
    roles = [value[len(ROLE_URI) :] for kind, value in names if value.startswith(ROLE_URI)]
    if len(roles) != 1 or roles[0] not in [role.value for role in Role]:
        return None
    hosts = frozenset(
        normalize_host(str(value).strip()) for kind, value in names if kind in ("DNS", "IP Address")
    )
    name = common_name(certificate or {}) or "without a name"
    return Caller(Role(roles[0]), name, hosts)


def common_name(certificate: dict[str, Any]) -> str:
    """Return the common name in a certificate from ``getpeercert``, or "" if it has none."""
    subject = dict(pair for part in certificate.get("subject", ()) for pair in part)
    return str(subject.get("commonName", ""))


def check_file(path: Path, *, private: bool) -> None:
    """Raise ConfigError if a file is unreadable, or if it is private but other users can access it.

    A private file must be owned by the current user, with no permissions for anyone else. It can
    also be owned by root and readable by this user's group, which is how containers and service
    managers mount secrets.
    """
    try:
        with open(path, "rb") as file:
            status = os.fstat(file.fileno())
    except FileNotFoundError:
        raise ConfigError(
            f"there is no {path}; a certificate folder contains {AUTHORITIES_NAME}, "
            f"{CERTIFICATE_NAME} and {KEY_NAME}, as created by map-reduce certs issue"
        ) from None
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from error
    if status.st_size > FILE_BYTES_MAX or not stat.S_ISREG(status.st_mode):
        raise ConfigError(f"{path} is not a certificate or key file")
    if not private:
        return
    if status.st_uid not in (os.getuid(), 0):
        raise ConfigError(
            f"{path} belongs to another user, who could replace it; use a copy that belongs to you"
        )
    is_provided_by_root = status.st_uid == 0 and os.getuid() != 0
    forbidden_bits = 0o027 if is_provided_by_root else 0o077
    if status.st_mode & forbidden_bits:
        raise ConfigError(
            f"{path} is open to other users (mode {stat.S_IMODE(status.st_mode):o}); run chmod "
            f"600 {path}, and if others may have read it, issue a new one"
        )


def _create_context(
    protocol: int, authorities: Path, certificate: Path, key: Path
) -> ssl.SSLContext:
    """Create a TLS 1.3 context that requires a peer certificate from one of these authorities."""
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    try:
        context.load_verify_locations(cafile=authorities)
    except (ssl.SSLError, OSError) as error:
        raise ConfigError(f"{authorities} holds no certificate in PEM form ({error})") from error
    try:
        context.load_cert_chain(certificate, key, password=_no_password)
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise ConfigError(
                f"{key} is not the key of {certificate}; they belong to different nodes"
            ) from error
        raise ConfigError(
            f"{certificate} and {key} are not a certificate and a key in PEM form, without "
            f"a password; if the two are swapped, swap them back ({error.reason or error})"
        ) from error
    except OSError as error:
        raise ConfigError(f"{certificate} or {key} cannot be read: {error}") from error
    return context


def _no_password() -> str:
    """Return an empty password, so that OpenSSL does not prompt if a key is encrypted."""
    return ""


def _verify_own_certificate(server: ssl.SSLContext, certificate: Path, key: Path) -> dict[str, Any]:
    """Verify this process's certificate against its own trusted authorities, and return it.

    Raises:
        ConfigError: the verification failed.
    """
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    # Only the server's verification of the client is being tested.
    client.verify_mode = ssl.CERT_NONE
    client.load_cert_chain(certificate, key, password=_no_password)
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    server_end = server.wrap_bio(to_server, to_client, server_side=True)
    client_end = client.wrap_bio(to_client, to_server)
    for end in (client_end, server_end, client_end, server_end):
        try:
            end.do_handshake()
        except ssl.SSLWantReadError:
            continue
        except ssl.SSLCertVerificationError as error:
            raise ConfigError(
                f"{certificate} cannot be used: {explain_rejection(error)}"
            ) from error
        except ssl.SSLError as error:
            raise ConfigError(f"{certificate} cannot be used: {error.reason}") from error
    try:
        return server_end.getpeercert() or {}
    except (ssl.SSLError, ValueError) as error:
        raise ConfigError(f"{certificate} has names that cannot be read ({error})") from error


def explain_rejection(error: ssl.SSLCertVerificationError) -> str:
    """Return a human-readable reason why this process rejected a certificate."""
    if error.verify_code not in _REASONS:
        return f"the certificate is not valid: {error.verify_message}"
    return _REASONS[error.verify_code].format(now=format_utc(time.time()))


def format_utc(unix_s: float) -> str:
    """Format a Unix time to the minute, in the same time zone on every machine."""
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(unix_s))


def explain_handshake_error(error: OSError) -> str:
    """Return a human-readable reason why a TLS handshake failed."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return explain_rejection(error)
    reason = getattr(error, "reason", None) or ""
    for alert, meaning in _ALERTS.items():
        if reason.endswith(alert):
            return meaning
    # Python 3.11.2 reports an unexpected EOF as SSLZeroReturnError.
    is_closed = isinstance(error, ssl.SSLZeroReturnError)
    if is_closed or reason in _WITHOUT_TLS:
        return "it does not speak TLS: it runs without certificates, or is another program"
    return reason or str(error)


def describe(folder: Path) -> str:
    """Return one line for each authority, and for each certificate in the folder or its subfolders.

    Raises:
        ConfigError: the folder contains no certificates.
    """
    lines = _describe_authorities(folder / AUTHORITIES_NAME)
    holders = sorted(path.parent for path in folder.glob(f"**/{CERTIFICATE_NAME}"))
    return "\n".join(lines + [_describe_own_certificate(holder) for holder in holders])


def _describe_authorities(path: Path) -> list[str]:
    check_file(path, private=False)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(cafile=path)
        certificates: list[dict[str, Any]] = context.get_ca_certs()
    except (ssl.SSLError, ValueError) as error:
        raise ConfigError(f"{path} holds no certificate in PEM form ({error})") from error
    lines = []
    for certificate in certificates:
        name = common_name(certificate) or "an authority"
        lines.append(f"{name}: {_format_expiry(str(certificate.get('notAfter', '')))}")
    return lines


def _describe_own_certificate(folder: Path) -> str:
    try:
        loaded = load(folder)
    except ConfigError as error:
        return f"{folder}: {error}"
    hosts = ", ".join(sorted(loaded.own.hosts or ()))
    at = f" at {hosts}" if hosts else ""
    return f"{folder}: {loaded.own}{at}, {_format_expiry(loaded.expires)}"


def _format_expiry(text: str) -> str:
    days = (ssl.cert_time_to_seconds(text) - time.time()) / 86400
    return f"until {text} ({days:.0f} days)"
