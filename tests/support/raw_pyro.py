"""A raw client that builds Pyro4 frames by hand, and a node to send them to."""

from __future__ import annotations

import contextlib
import hmac
import secrets
import socket
import struct
import threading
from collections.abc import Callable

from map_reduce.dht.transport.credentials import Token
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.dht.transport.pyro_server import ConnectionLimits, ConnectionStage
from map_reduce.messages import BlockChunk, Done, GetChunk, Message, Ping, Request
from map_reduce.messages.identifiers import Address

WAIT_S = 30.0

CONNECT, CONNECTOK, CONNECTFAIL, INVOKE, RESULT, PING = range(1, 7)
EXCEPTION, COMPRESSED, ONEWAY, BATCH, META_ON_CONNECT, ITEMSTREAM, KEEPSERIALIZED = (
    1 << bit for bit in range(7)
)
SERIALIZER_ID = 77

TOKEN = Token(bytes(range(32)))


class RawClient:
    """A client that exchanges raw bytes with a Pyro4 daemon."""

    def __init__(self, address: Address) -> None:
        self.sock = socket.create_connection((address.host, address.port), WAIT_S)

    @staticmethod
    def frame(
        kind: int,
        body: bytes = b"",
        *,
        flags: int = 0,
        serializer: int = SERIALIZER_ID,
        sequence: int = 0,
        annotations: bytes = b"",
        size: int | None = None,
        tag: bytes = b"PYRO",
        version: int = 48,
    ) -> bytes:
        """Build a Pyro4 frame: a 24-byte header with a checksum, the annotations and the body."""
        size = len(body) if size is None else size
        fields = (version, kind, flags, sequence, size, serializer, len(annotations), 0)
        total = (sum(fields) + 0x34E9) & 0xFFFF
        return struct.pack("!4sHHHHiHHHH", tag, *fields, total) + annotations + body

    def send(self, data: bytes) -> None:
        # The daemon is allowed to close the connection at any time.
        with contextlib.suppress(OSError):
            self.sock.sendall(data)

    def handshake(self, plane: str = "control", secret: bytes = TOKEN.secret) -> bytes:
        """Perform the client's handshake with ``secret``, and return the daemon's last frame."""
        hello = f"map-reduce/13 {plane} {secrets.token_hex(16)}"
        self.send(self.frame(CONNECT, b"h" + hello.encode()))
        answer = self.receive()
        words = answer[25:].decode().split(" ")
        if len(words) != 3:
            return answer
        proof = compute_proof(secret, "caller", hello, words[1], self.sock.getpeername())
        self.send(self.frame(CONNECT, b"h" + proof))
        return self.receive()

    def receive(self) -> bytes:
        """Read until a complete frame is received or the daemon closes the connection."""
        data = b""
        with contextlib.suppress(ConnectionResetError):
            while len(data) < 24 or len(data) < 24 + struct.unpack("!i", data[12:16])[0]:
                more = self.sock.recv(65536)
                if not more:
                    break
                data += more
        return data

    def reset(self) -> None:
        """Abort the connection with a TCP reset."""
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.sock.close()

    def close(self) -> None:
        self.sock.close()


def compute_proof(
    secret: bytes, speaker: str, hello: str, challenge: str, daemon: tuple[object, ...]
) -> bytes:
    """Compute the handshake's HMAC proof independently of the library's implementation."""
    transcript = f"map-reduce/13\n{speaker}\n{hello}\n{challenge}\n{daemon[0]} {daemon[1]}"
    return hmac.new(secret, transcript.encode(), "sha256").hexdigest().encode()


def prove_as_daemon(sock: socket.socket, secret: bytes = TOKEN.secret) -> None:
    """Perform the daemon's side of the handshake, except for the final confirmation."""
    hello = sock.recv(65536)[25:].decode()
    challenge = secrets.token_hex(16)
    proof = compute_proof(secret, "daemon", hello, challenge, sock.getsockname())
    sock.sendall(RawClient.frame(CONNECTOK, f"hmap-reduce/13 {challenge} ".encode() + proof))
    sock.recv(65536)


def accept_handshake_and_request(sock: socket.socket) -> None:
    """Complete the daemon's side of the handshake, then read and discard one request."""
    prove_as_daemon(sock)
    sock.sendall(RawClient.frame(CONNECTOK, b"hmap-reduce/13 bulk 9 token"))
    sock.recv(65536)


PING_REQUEST = Request("", None, Ping())
PIECE_REQUEST = Request("", None, GetChunk("a block", 0, 1))
CALL = b"cmap_reduce\nrpc\n"
# Number of handlers in the node under attack.
HANDLERS_MAX = 4
HELLO_FRAME = RawClient.frame(CONNECT, b"hmap-reduce/13 control " + b"1" * 32)

RawClients = Callable[[Address], RawClient]
Impostor = Callable[[Callable[[socket.socket], None]], Address]
Transports = Callable[..., PyroTransport]
Until = Callable[[Callable[[], bool]], None]


class Node:
    """A listening transport that tests send malformed or excessive traffic to."""

    def __init__(self) -> None:
        self.handled: list[Message] = []
        # Tests clear this event to delay the node's responses.
        self.pause = self._may_answer = threading.Event()
        self.pause.set()
        limits = ConnectionLimits(handshake_s_max=WAIT_S, frame_s_max=WAIT_S)
        self.transport = PyroTransport(
            TOKEN, request_handlers_max=HANDLERS_MAX, bulk_handlers_max=HANDLERS_MAX, limits=limits
        )
        self.address = self.transport.listen(Address("127.0.0.1", 0))
        self.transport.serve(self._handle)

    def _handle(self, request: Request) -> Message:
        self.handled.append(request.body)
        self._may_answer.wait(WAIT_S)
        return BlockChunk(bytes(1 << 20), 1) if isinstance(request.body, GetChunk) else Done()

    def loops(self) -> int:
        return sum(thread.name.endswith(" loop") for thread in threading.enumerate())

    def stages(self) -> list[ConnectionStage]:
        """Return the stage of each connection to the control daemon."""
        served = self.transport._daemons[0].transportServer._served
        return [channel.stage_since[0] for channel in served.values()]

    def threads(self) -> int:
        """Return the number of threads that are serving connections."""
        return sum(" connection from " in thread.name for thread in threading.enumerate())

    def assert_unharmed(self) -> None:
        """Assert that the node still serves a new client on both the control and bulk planes."""
        with contextlib.closing(PyroTransport(TOKEN)) as other:
            assert other.call(self.address, PING_REQUEST, WAIT_S) == Done()
            assert other.call(self.address, PIECE_REQUEST, WAIT_S) == BlockChunk(bytes(1 << 20), 1)
        assert self.loops() == 2
