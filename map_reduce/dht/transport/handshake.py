"""Implements the handshake, in which both ends of a new connection authenticate each other.

A node has two daemons. The control daemon listens on the node's address, and its handshake
announces the port of the bulk daemon. A caller of the bulk daemon must present the random instance
name that this daemon generated when it started listening. This ensures that chunks of blocks are
never exchanged with another node that took over the port after a restart. Both daemons require the
same authentication.

With certificates, a TLS handshake authenticates both ends first:

    caller                              control daemon             bulk daemon
      ◀═ TLS 1.3, both certificates ═════▶
      ── "map-reduce/13 control" ────────▶
      ◀─ "map-reduce/13 bulk 4711 7f3a…" ─
      ◀═ TLS 1.3, both certificates ════════════════════════════════▶
      ── "map-reduce/13 7f3a…" ─────────────────────────────────────▶
      ◀─ "map-reduce/13" ────────────────────────────────────────────

A token requires mutual challenge-response authentication. Each end generates a nonce, and proves
that it knows the token with an HMAC-SHA256. The HMAC covers the first message, both nonces, the
daemon's address and port as each end sees them, and the sender's role:

      ── "map-reduce/13 control NONCE" ──▶
      ◀─ "map-reduce/13 NONCE PROOF" ─────   now the caller trusts the daemon
      ── PROOF ──────────────────────────▶   now the daemon trusts the caller
      ◀─ "map-reduce/13 bulk 4711 7f3a…" ─

The nonces prevent replay attacks, and the sender's role prevents reflection attacks. The address
prevents relay attacks: a process that has taken over a node's old port cannot forward the messages
to a real node and use the caller's proof there. Later messages are not encrypted, so tokens are
restricted to loopback, where only the OS can see the traffic.
"""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import secrets
import ssl
from typing import NamedTuple

from Pyro4 import message

from map_reduce.dht.transport.channel import Channel, ConnectionLost
from map_reduce.dht.transport.credentials import (
    Certificates,
    Credentials,
    Token,
    explain_handshake_error,
    identify_caller,
)
from map_reduce.dht.transport.frame_body import HANDSHAKE_BYTES_MAX, HANDSHAKE_HEAD, read_handshake
from map_reduce.dht.transport.protocol_version import (
    PROTOCOL,
    REFUSAL,
    describe_mismatch,
    find_other_protocol,
)
from map_reduce.dht.transport.roles import Caller, Role
from map_reduce.errors import NotTrusted, ProtocolError
from map_reduce.messages.identifiers import Address

CONTROL = "control"
"""The name that identifies a node's control daemon in the handshake."""

NONCE_CHARACTERS = 32

PYRO4_TAG = b"PYRO"
"""The first bytes of every Pyro4 frame. A TLS handshake starts with a different byte."""

_TOKEN_HOLDER = Caller(Role.NODE, "of this user")


class HandshakeRejected(ConnectionError):
    """The handshake reached the wrong daemon, or the daemon rejected this caller."""


class ProtocolMismatch(HandshakeRejected):
    """The node at this address uses an incompatible protocol version."""

    def __init__(self, protocol: int, version: str) -> None:
        super().__init__(f"the node runs {describe_mismatch(protocol, version)}")
        self.protocol = protocol


class CallerRejected(ConnectionError):
    """The caller failed to authenticate. ``hint`` is an explanation that is safe to send to it."""

    def __init__(self, hint: str) -> None:
        super().__init__(hint)
        self.hint = hint


class BulkPlane(NamedTuple):
    """The port and instance name of a node's bulk daemon, as announced in the handshake."""

    port: int
    instance: str

    def __str__(self) -> str:
        return f"{PROTOCOL} bulk {self.port} {self.instance}"

    def at(self, peer: Address) -> Address:
        """Return the bulk daemon's address, given the control daemon's address."""
        return Address(peer.host, self.port)

    @classmethod
    def parse(cls, text: object) -> BulkPlane:
        """Parse a control daemon's welcome message. Raises ProtocolError if it is invalid."""
        words = text.split(" ") if isinstance(text, str) else []
        if len(words) == 4 and words[:2] == [PROTOCOL, "bulk"]:
            port, instance = words[2:]
            if port.isascii() and port.isdigit() and 0 < int(port[:6]) < 65536 and instance:
                return cls(int(port), instance)
        raise ProtocolError(f"not the greeting of a node of this version: {text!r}")


def authenticate_caller(
    channel: Channel, credentials: Credentials, plane: str, deadline: float
) -> Caller:
    """Perform the server side of the handshake for the daemon named ``plane``.

    Returns the caller's identity.

    Raises:
        CallerRejected: the caller failed to authenticate.
        TimeoutError, ConnectionError, ProtocolError: the channel failed.
    """
    if isinstance(credentials, Certificates):
        return _authenticate_by_certificate(channel, credentials, plane, deadline)
    hello = receive_text(channel, (message.MSG_CONNECT,), deadline)
    nonce = _check_hello(hello, plane, words_max=3)
    if len(nonce) != NONCE_CHARACTERS:
        raise CallerRejected("this node requires the token of its user, or runs another version")
    challenge = secrets.token_hex(NONCE_CHARACTERS // 2)
    transcript = (hello, challenge, _format_endpoint(channel.sock.getsockname()))
    response = f"{PROTOCOL} {challenge} {_compute_proof(credentials, 'daemon', transcript)}"
    send_text(channel, message.MSG_CONNECTOK, response, deadline)
    proof = receive_text(channel, (message.MSG_CONNECT,), deadline)
    if not hmac.compare_digest(proof, _compute_proof(credentials, "caller", transcript)):
        raise CallerRejected(
            "wrong token: this node belongs to another user, or was started with another token"
        )
    return _TOKEN_HOLDER


def _authenticate_by_certificate(
    channel: Channel, certificates: Certificates, plane: str, deadline: float
) -> Caller:
    # A caller without certificates starts with a plain Pyro4 frame instead of TLS.
    if channel.next_byte(deadline) == PYRO4_TAG[:1]:
        receive_text(channel, (message.MSG_CONNECT,), deadline)
        raise CallerRejected(
            "this node requires certificates: set MR_CERTS_FOLDER to your certificate folder"
        )
    try:
        channel.encrypt(certificates.loaded.server, deadline, server_side=True)
    except (ssl.SSLEOFError, ssl.SSLZeroReturnError) as error:
        # This is not a failed authentication: on a busy node, many callers time out and disconnect.
        raise ConnectionLost("the caller gave up", midway=False) from error
    except ssl.SSLError as error:
        raise CallerRejected(explain_handshake_error(error)) from error
    caller = identify_caller(channel.certificate())
    hello = receive_text(channel, (message.MSG_CONNECT,), deadline)
    _check_hello(hello, plane, words_max=2)
    if caller is None:
        raise CallerRejected("the certificate names no role in a cluster")
    return caller


def _check_hello(hello: str, plane: str, words_max: int) -> str:
    """Validate the caller's first message, and return its nonce, or "" if it has none.

    Raises CallerRejected if the message is for another protocol or another daemon.
    """
    words = hello.split(" ")
    if words[0] != PROTOCOL or len(words) > words_max:
        raise CallerRejected(REFUSAL)
    if len(words) < 2 or not hmac.compare_digest(words[1], plane):
        raise CallerRejected("another node answers at this address")
    return words[2] if len(words) == 3 else ""


def handshake_with_daemon(
    channel: Channel, credentials: Credentials, address: Address, plane: str, deadline: float
) -> str:
    """Perform the client side of the handshake with the daemon named ``plane`` at ``address``.

    Returns the daemon's welcome message.

    Raises:
        NotTrusted: one end does not accept the other's credentials.
        HandshakeRejected: the daemon reports that it is not the requested one.
        TimeoutError, ConnectionError, ProtocolError: the channel failed.
    """
    try:
        if isinstance(credentials, Certificates):
            _log_in_with_certificate(channel, credentials, address, plane, deadline)
        else:
            _log_in_with_token(channel, credentials, address, plane, deadline)
        return _receive_welcome(channel, deadline)
    except ConnectionLost as error:
        if isinstance(error.__cause__, ssl.SSLError):
            raise NotTrusted(f"{address}: {explain_handshake_error(error.__cause__)}") from error
        raise


def _log_in_with_certificate(
    channel: Channel, certificates: Certificates, address: Address, plane: str, deadline: float
) -> None:
    try:
        channel.encrypt(certificates.loaded.client, deadline, host=address.host)
    except ssl.SSLError as error:
        raise NotTrusted(f"{address}: {explain_handshake_error(error)}") from error
    node = identify_caller(channel.certificate())
    if node is None or node.role is not Role.NODE:
        raise NotTrusted(f"{address}: its certificate does not belong to a node")
    # If the daemon has already closed the connection, the next read can still receive its reason.
    with contextlib.suppress(ConnectionLost):
        send_text(channel, message.MSG_CONNECT, f"{PROTOCOL} {plane}", deadline)


def _log_in_with_token(
    channel: Channel, token: Token, address: Address, plane: str, deadline: float
) -> None:
    hello = f"{PROTOCOL} {plane} {secrets.token_hex(NONCE_CHARACTERS // 2)}"
    send_text(channel, message.MSG_CONNECT, hello, deadline)
    try:
        words = _receive_welcome(channel, deadline).split(" ")
    except ConnectionLost as error:
        if error.midway:
            raise
        hint = "if it requires certificates, set MR_CERTS_FOLDER to your certificate folder"
        raise ConnectionLost(f"{error} during the greeting; {hint}", midway=False) from error
    if len(words) != 3 or words[0] != PROTOCOL or len(words[1]) != NONCE_CHARACTERS:
        raise ProtocolError("not the greeting of a node of this version")
    transcript = (hello, words[1], _format_endpoint(channel.sock.getpeername()))
    if not hmac.compare_digest(words[2], _compute_proof(token, "daemon", transcript)):
        raise NotTrusted(
            f"{address}: it does not have this user's token: it belongs to another user, or was "
            "started with another MAP_REDUCE_TOKEN_FILE"
        )
    send_text(channel, message.MSG_CONNECT, _compute_proof(token, "caller", transcript), deadline)


def _receive_welcome(channel: Channel, deadline: float) -> str:
    kinds = (message.MSG_CONNECTOK, message.MSG_CONNECTFAIL)
    frame = channel.receive(kinds, deadline, body_bytes_max=HANDSHAKE_BYTES_MAX)
    text = read_handshake(frame.body)
    if frame.kind == message.MSG_CONNECTFAIL:
        if other := find_other_protocol(text):
            raise ProtocolMismatch(*other)
        raise HandshakeRejected(f"it refused the greeting: {text[:200]!r}")
    return text


def send_text(channel: Channel, kind: int, text: str, deadline: float) -> None:
    """Send one handshake message."""
    channel.send(kind, 0, HANDSHAKE_HEAD, text.encode(), deadline)


def receive_text(channel: Channel, kinds: tuple[int, ...], deadline: float) -> str:
    """Receive one handshake message. Raises the same errors as ``Channel.receive``."""
    return read_handshake(channel.receive(kinds, deadline, body_bytes_max=HANDSHAKE_BYTES_MAX).body)


def _format_endpoint(name: tuple[object, ...]) -> str:
    """Format a socket address so that both ends of the connection get the same string."""
    return f"{name[0]} {name[1]}"


def _compute_proof(token: Token, speaker: str, transcript: tuple[str, str, str]) -> str:
    text = "\n".join((PROTOCOL, speaker, *transcript))
    return hmac.new(token.secret, text.encode(), hashlib.sha256).hexdigest()
