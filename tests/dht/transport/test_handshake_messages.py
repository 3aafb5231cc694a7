"""Both ends of the handshake, over a scripted in-memory channel."""

import hmac
import ssl
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from Pyro4.message import MSG_CONNECT, MSG_CONNECTFAIL, MSG_CONNECTOK

from map_reduce.dht.transport.channel import ConnectionLost, Frame
from map_reduce.dht.transport.credentials import ROLE_URI, TOKEN_BYTES, Certificates, Token
from map_reduce.dht.transport.frame_body import HANDSHAKE_BYTES_MAX, HANDSHAKE_HEAD
from map_reduce.dht.transport.handshake import (
    CONTROL,
    NONCE_CHARACTERS,
    BulkPlane,
    CallerRejected,
    HandshakeRejected,
    ProtocolMismatch,
    authenticate_caller,
    handshake_with_daemon,
)
from map_reduce.dht.transport.protocol_version import PROTOCOL, REFUSAL
from map_reduce.dht.transport.roles import Role
from map_reduce.errors import NotTrusted, ProtocolError
from map_reduce.messages.identifiers import Address

TOKEN, CERTIFICATES = Token(bytes(TOKEN_BYTES)), Mock(spec=Certificates, loaded=Mock())
NODE = Address("node", 7)
NONCE = "n" * NONCE_CHARACTERS
HELLO = f"{PROTOCOL} {CONTROL}"


class Script:
    """A fake channel. Each response is a string, an error, or a function of the sent strings."""

    def __init__(self, *responses, kind=MSG_CONNECT, role=None, first=b"\x16", tls_error=None):
        self.responses, self.kind, self.sent = list(responses), kind, []
        own, other = (lambda: ("node", 7)), (lambda: ("caller", 8))
        if kind != MSG_CONNECT:
            own, other = other, own
        self.sock = SimpleNamespace(getsockname=own, getpeername=other)
        names = [("URI", ROLE_URI + role.value)] if role else []
        self.certificate = lambda: {"subjectAltName": names}
        self.next_byte = lambda deadline: first
        self.encrypt = Mock(side_effect=tls_error)

    def send(self, kind, sequence, head, body, deadline):
        self.sent.append(body.decode())

    def receive(self, kinds, deadline, body_bytes_max):
        assert self.kind in kinds
        assert body_bytes_max == HANDSHAKE_BYTES_MAX
        response = self.responses.pop(0)
        if isinstance(response, Exception):
            raise response
        text = response(self.sent) if callable(response) else response
        return Frame(self.kind, 0, bytearray(HANDSHAKE_HEAD + text.encode()))


def proof(speaker, hello, challenge):
    """Return the proof that the wire protocol specifies for a connection to ``NODE``."""
    text = f"{PROTOCOL}\n{speaker}\n{hello}\n{challenge}\nnode 7"
    return hmac.new(TOKEN.secret, text.encode(), "sha256").hexdigest()


def accept(channel, credentials=TOKEN):
    return authenticate_caller(channel, credentials, CONTROL, 0.0)


def connect(channel, credentials=TOKEN):
    return handshake_with_daemon(channel, credentials, NODE, CONTROL, 0.0)


def test_bulk_announcement_round_trips_and_is_validated():
    for port in (1, 65535):
        assert BulkPlane.parse(str(BulkPlane(port, "x"))).at(NODE) == Address("node", port)
    tails = ("0 x", "65536 x", "100000 x", "+1 x", "\u0661 x", "1 ", "1", "1 x y")
    invalid = [None, "map-reduce/0 bulk 1 x", f"{PROTOCOL} other 1 x"]
    for text in invalid + [f"{PROTOCOL} bulk {tail}" for tail in tails]:
        with pytest.raises(ProtocolError):
            BulkPlane.parse(text)


def test_daemon_proves_token_and_accepts_only_proof_of_caller():
    hello = f"{HELLO} {NONCE}"
    channel = Script(hello, lambda sent: proof("caller", hello, sent[0].split()[1]))
    assert accept(channel).role is Role.NODE
    challenge = channel.sent[0].split()[1]
    assert len(challenge) == NONCE_CHARACTERS
    assert channel.sent == [f"{PROTOCOL} {challenge} {proof('daemon', hello, challenge)}"]
    for wrong in ("", proof("caller", hello, challenge), lambda sent: sent[0].split()[2]):
        with pytest.raises(CallerRejected, match="wrong token"):
            accept(Script(hello, wrong))


def test_daemon_rejects_invalid_hello_without_sending_proof():
    for hello, hint in (
        (f"map-reduce/0 {CONTROL} {NONCE}", "speaks"),
        (f"{HELLO} {NONCE} more", "speaks"),
        (PROTOCOL, "another node"),
        (f"{PROTOCOL} other {NONCE}", "another node"),
        (HELLO, "requires the token"),
        (f"{HELLO} {NONCE[1:]}", "requires the token"),
        (f"{HELLO} {NONCE}n", "requires the token"),
    ):
        channel = Script(hello)
        with pytest.raises(CallerRejected, match=hint):
            accept(channel)
        assert channel.sent == []


def test_caller_sends_proof_only_after_valid_proof_of_daemon():
    channel = Script(
        lambda sent: f"{PROTOCOL} {NONCE} {proof('daemon', sent[0], NONCE)}",
        "welcome",
        kind=MSG_CONNECTOK,
    )
    assert connect(channel) == "welcome"
    assert channel.sent[1:] == [proof("caller", channel.sent[0], NONCE)]
    for response, error in (
        (f"{PROTOCOL} {NONCE} wrong", NotTrusted),
        (f"{PROTOCOL} {NONCE}", ProtocolError),
        (f"{PROTOCOL} {NONCE} wrong more", ProtocolError),
        (f"{PROTOCOL} {NONCE[1:]} wrong", ProtocolError),
        (f"map-reduce/0 {NONCE} wrong", ProtocolError),
    ):
        channel = Script(response, kind=MSG_CONNECTOK)
        with pytest.raises(error):
            connect(channel)
        assert len(channel.sent) == 1


def test_rejection_is_protocol_mismatch_only_for_other_protocol():
    for text, kind in ((REFUSAL, HandshakeRejected), ("speaks map-reduce/3", ProtocolMismatch)):
        with pytest.raises(HandshakeRejected) as caught:
            connect(Script(text, kind=MSG_CONNECTFAIL))
        assert caught.type is kind
    assert caught.value.protocol == 3


def test_lost_connection_hints_at_certificates_only_if_nothing_was_received():
    for midway in (False, True):
        with pytest.raises(ConnectionLost) as caught:
            connect(Script(ConnectionLost("closed", midway), kind=MSG_CONNECTOK))
        assert caught.value.midway == midway
        assert ("MR_CERTS_FOLDER" in str(caught.value)) != midway


def test_daemon_with_certificates_requires_tls_role_and_valid_hello():
    for role in Role:
        assert accept(Script(HELLO, role=role), CERTIFICATES).role is role
    for channel, error, hint in (
        (Script(HELLO, first=b"P"), CallerRejected, "requires certificates"),
        (Script(HELLO), CallerRejected, "no role"),
        (Script(f"{HELLO} {NONCE}", role=Role.NODE), CallerRejected, "speaks"),
        (Script(tls_error=ssl.SSLError("broken")), CallerRejected, "broken"),
        (Script(tls_error=ssl.SSLEOFError()), ConnectionLost, "gave up"),
        (Script(tls_error=ssl.SSLZeroReturnError()), ConnectionLost, "gave up"),
    ):
        with pytest.raises(error, match=hint):
            accept(channel, CERTIFICATES)


def test_caller_with_certificates_trusts_only_node_at_requested_host():
    channel = Script("welcome", kind=MSG_CONNECTOK, role=Role.NODE)
    assert (connect(channel, CERTIFICATES), channel.sent) == ("welcome", [HELLO])
    channel.encrypt.assert_called_once_with(CERTIFICATES.loaded.client, 0.0, host=NODE.host)
    alert = ConnectionLost("closed", midway=False)
    alert.__cause__ = ssl.SSLError("alert")
    for channel in (
        *(Script(role=role) for role in (None, *Role) if role is not Role.NODE),
        Script(tls_error=ssl.SSLError("broken")),
        Script(alert, kind=MSG_CONNECTOK, role=Role.NODE),
    ):
        with pytest.raises(NotTrusted):
            connect(channel, CERTIFICATES)
