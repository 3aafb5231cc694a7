"""Exchange the first messages on a connection, by which both ends identify each other.

A node has two daemons. The control daemon is at the node's address, and its greeting says where
the other one is. The bulk daemon has its own port, and a caller must greet it with the number
that it drew when it began to listen. So a caller that sends or requests pieces of blocks cannot
reach another node that got the port after a restart. Both daemons want the same proof.

With certificates, the proof is the TLS handshake that comes before:

    caller                              control daemon             bulk daemon
      ◀═ TLS 1.3, both certificates ═════▶
      ── "map-reduce/9 control" ─────────▶
      ◀─ "map-reduce/9 bulk 4711 7f3a…" ──
      ◀═ TLS 1.3, both certificates ════════════════════════════════▶
      ── "map-reduce/9 7f3a…" ──────────────────────────────────────▶
      ◀─ "map-reduce/9" ─────────────────────────────────────────────

A token needs a challenge in both directions. Each end draws a nonce, and proves that it has the
token by an HMAC-SHA256 over the greeting, both nonces, the daemon's address and port as
each end sees them, and the name of the speaker:

      ── "map-reduce/9 control NONCE" ───▶
      ◀─ "map-reduce/9 NONCE PROOF" ──────   and from now on the caller trusts the daemon
      ── PROOF ──────────────────────────▶   and the daemon the caller
      ◀─ "map-reduce/9 bulk 4711 7f3a…" ──

The nonces prevent a proof from being used twice, and the speaker's name prevents it from being
sent back. The address protects against a process that took over a node's old port: it cannot
pass all messages on to a node and use the caller's proof there. Later messages are not
encrypted, so tokens are for loopback, where only the system sees them.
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
from map_reduce.dht.transport.frame_body import GREETING_BYTES_MAX, GREETING_HEAD, read_greeting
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
"""The name of a node's control daemon in greetings."""

NONCE_CHARACTERS = 32

PYRO4_TAG = b"PYRO"
"""The first bytes of each frame. A TLS handshake begins with another byte."""

_TOKEN_HOLDER = Caller(Role.NODE, "of this user")


class GreetingRefused(ConnectionError):
    """Another daemon listens there, or it refuses this caller."""


class OtherProtocol(GreetingRefused):
    """A node of an incompatible version listens there."""

    def __init__(self, protocol: int, version: str) -> None:
        super().__init__(f"the node runs {describe_mismatch(protocol, version)}")
        self.protocol = protocol


class CallerRejected(ConnectionError):
    """The caller has not proved that it belongs here. ``hint`` can be sent to it."""

    def __init__(self, hint: str) -> None:
        super().__init__(hint)
        self.hint = hint


class BulkPlane(NamedTuple):
    """The port and the instance name of a node's bulk daemon, from the greeting."""

    port: int
    instance: str

    def __str__(self) -> str:
        return f"{PROTOCOL} bulk {self.port} {self.instance}"

    def at(self, peer: Address) -> Address:
        """The bulk daemon's address, from the control daemon's."""
        return Address(peer.host, self.port)

    @classmethod
    def parse(cls, text: object) -> BulkPlane:
        """Raises ProtocolError if the text is not a control daemon's answer."""
        words = text.split(" ") if isinstance(text, str) else []
        if len(words) == 4 and words[:2] == [PROTOCOL, "bulk"]:
            port, instance = words[2:]
            if port.isascii() and port.isdigit() and 0 < int(port[:6]) < 65536 and instance:
                return cls(int(port), instance)
        raise ProtocolError(f"not the greeting of a node of this version: {text!r}")


def authenticate_caller(
    channel: Channel, credentials: Credentials, plane: str, deadline: float
) -> Caller:
    """Identify the caller that has connected to the daemon called ``plane``.

    Raises:
        Rejected: the caller did not prove that it belongs here.
        TimeoutError, ConnectionError, ProtocolError: as the channel does.
    """
    if isinstance(credentials, Certificates):
        return _authenticate_by_certificate(channel, credentials, plane, deadline)
    hello = receive_text(channel, (message.MSG_CONNECT,), deadline)
    nonce = _check_hello(hello, plane, words_max=3)
    if len(nonce) != NONCE_CHARACTERS:
        raise CallerRejected("this node requires the token of its user, or runs another version")
    challenge = secrets.token_hex(NONCE_CHARACTERS // 2)
    transcript = (hello, challenge, _format_endpoint(channel.sock.getsockname()))
    answer = f"{PROTOCOL} {challenge} {_make_proof(credentials, 'daemon', transcript)}"
    send_text(channel, message.MSG_CONNECTOK, answer, deadline)
    proof = receive_text(channel, (message.MSG_CONNECT,), deadline)
    if not hmac.compare_digest(proof, _make_proof(credentials, "caller", transcript)):
        raise CallerRejected(
            "wrong token: this node belongs to another user, or was started with another token"
        )
    return _TOKEN_HOLDER


def _authenticate_by_certificate(
    channel: Channel, certificates: Certificates, plane: str, deadline: float
) -> Caller:
    if channel.next_byte(deadline) == PYRO4_TAG[:1]:  # a caller without certificates
        receive_text(channel, (message.MSG_CONNECT,), deadline)
        raise CallerRejected(
            "this node requires certificates: set MR_CERTS_FOLDER to your certificate folder"
        )
    try:
        channel.encrypt(certificates.loaded.server, deadline, server_side=True)
    except (ssl.SSLEOFError, ssl.SSLZeroReturnError) as error:  # a busy node lets many wait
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
    """The third word of a hello, or "". Raises Rejected if it is meant for another daemon."""
    words = hello.split(" ")
    if words[0] != PROTOCOL or len(words) > words_max:
        raise CallerRejected(REFUSAL)
    if len(words) < 2 or not hmac.compare_digest(words[1], plane):
        raise CallerRejected("another node answers at this address")
    return words[2] if len(words) == 3 else ""


def greet_daemon(
    channel: Channel, credentials: Credentials, address: Address, plane: str, deadline: float
) -> str:
    """Greet the daemon called ``plane`` at ``address``, and return its welcome.

    Raises:
        NotTrusted: one of the two ends does not accept the other's proof.
        GreetingRefused: another daemon listens there, by its own account.
        TimeoutError, ConnectionError, ProtocolError: as the channel does.
    """
    try:
        if isinstance(credentials, Certificates):
            _introduce_by_certificate(channel, credentials, address, plane, deadline)
        else:
            _introduce_by_token(channel, credentials, address, plane, deadline)
        return _receive_welcome(channel, deadline)
    except ConnectionLost as error:
        if isinstance(error.__cause__, ssl.SSLError):
            raise NotTrusted(f"{address}: {explain_handshake_error(error.__cause__)}") from error
        raise


def _introduce_by_certificate(
    channel: Channel, certificates: Certificates, address: Address, plane: str, deadline: float
) -> None:
    try:
        channel.encrypt(certificates.loaded.client, deadline, host=address.host)
    except ssl.SSLError as error:
        raise NotTrusted(f"{address}: {explain_handshake_error(error)}") from error
    node = identify_caller(channel.certificate())
    if node is None or node.role is not Role.NODE:
        raise NotTrusted(f"{address}: its certificate does not belong to a node")
    with contextlib.suppress(ConnectionLost):  # the reason can still be received
        send_text(channel, message.MSG_CONNECT, f"{PROTOCOL} {plane}", deadline)


def _introduce_by_token(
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
    if not hmac.compare_digest(words[2], _make_proof(token, "daemon", transcript)):
        raise NotTrusted(
            f"{address}: it does not have this user's token: it belongs to another user, or was "
            "started with another MAP_REDUCE_TOKEN_FILE"
        )
    send_text(channel, message.MSG_CONNECT, _make_proof(token, "caller", transcript), deadline)


def _receive_welcome(channel: Channel, deadline: float) -> str:
    kinds = (message.MSG_CONNECTOK, message.MSG_CONNECTFAIL)
    frame = channel.receive(kinds, deadline, body_bytes_max=GREETING_BYTES_MAX)
    text = read_greeting(frame.body)
    if frame.kind == message.MSG_CONNECTFAIL:
        if other := find_other_protocol(text):
            raise OtherProtocol(*other)
        raise GreetingRefused(f"it refused the greeting: {text[:200]!r}")
    return text


def send_text(channel: Channel, kind: int, text: str, deadline: float) -> None:
    """Send a frame of the greeting."""
    channel.send(kind, 0, GREETING_HEAD, text.encode(), deadline)


def receive_text(channel: Channel, kinds: tuple[int, ...], deadline: float) -> str:
    """Receive a frame of the greeting. Raises as the channel does."""
    return read_greeting(channel.receive(kinds, deadline, body_bytes_max=GREETING_BYTES_MAX).body)


def _format_endpoint(name: tuple[object, ...]) -> str:
    """A socket's address in a form that is equal at both ends."""
    return f"{name[0]} {name[1]}"


def _make_proof(token: Token, speaker: str, transcript: tuple[str, str, str]) -> str:
    text = "\n".join((PROTOCOL, speaker, *transcript))
    return hmac.new(token.secret, text.encode(), hashlib.sha256).hexdigest()
