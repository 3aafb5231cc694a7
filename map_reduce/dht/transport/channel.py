"""Sends and receives Pyro4 frames over one socket, with deadlines and strict validation.

A Pyro4 frame consists of a 24-byte header (which ``Pyro4.message.Message`` packs and checks),
annotations and a body. This module accepts only a small subset of the possible headers, and rejects
all others *before it reads anything beyond the header*:

    type          CONNECT, CONNECTOK, CONNECTFAIL, INVOKE, RESULT or PING, as the reader expects
    flags         none (no batch, one-way, stream, keep-serialized or exception flag), except for
                  compression if both ends have enabled it
    serializer    only our own, so no other serializer ever decodes anything
    annotations   none
    body          no longer than the reader's limit

Pyro4's timeout applies to each ``recv``, so a peer that trickles bytes could block a reader
forever. Here, the deadline applies to the whole frame: the socket's timeout is set to the remaining
time before each system call.

The receive buffer doubles as data is received. It is not allocated from the size in the header.

If TLS is used, it starts before the first frame. :meth:`Channel.abort` and :meth:`Channel.is_quiet`
then bypass TLS and use the underlying socket.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
import time
from collections.abc import Container
from typing import Any, NamedTuple

from Pyro4 import errors as pyro_errors
from Pyro4 import message

from map_reduce.dht.transport.frame_body import CALL_NAMES_BYTES_MAX, SERIALIZER_ID
from map_reduce.dht.transport.wire import MESSAGE_BYTES_MAX
from map_reduce.errors import BlockCorruptError, ProtocolError
from map_reduce.util.compression import compress, decompress

BODY_BYTES_MAX = MESSAGE_BYTES_MAX + CALL_NAMES_BYTES_MAX
INITIAL_BUFFER_BYTES = 256 * 1024

JOINED_BYTES_MAX = 16 * 1024
"""Maximum size of a frame whose parts are concatenated, so that TLS sends a single record."""

DEADLINE_SLACK_S = 0.01
"""Maximum delay in detecting that a frame's deadline has passed."""

# A compressed body starts with its uncompressed length, in this many bytes.
_LENGTH_BYTES = 4
_HEADER_BYTES = message.Message.header_size


class Frame(NamedTuple):
    """A received frame: its Pyro4 message type, its sequence number, and its body."""

    kind: int
    sequence: int
    body: bytearray


class ConnectionLost(ConnectionError):
    """The peer closed or reset the connection.

    Attributes:
        midway: whether part of the expected frame had already been received.
    """

    def __init__(self, reason: str, midway: bool) -> None:
        super().__init__(reason)
        self.midway = midway


class Channel:
    """A connection that carries frames. Apart from :meth:`abort`, it is not thread-safe."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self._was_aborted = False
        # The deadline behind the socket's current timeout, and the time at which that timeout was
        # set.
        self._deadline = self._timeout_set_at = 0.0
        self._allowed_flags = 0
        self._compresses = False
        self._set_options()

    def _set_options(self) -> None:
        # The local socket of an ssh tunnel has no TCP options.
        if self.sock.family == socket.AF_UNIX:
            return
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

    def encrypt(
        self,
        context: ssl.SSLContext,
        deadline: float,
        *,
        server_side: bool = False,
        host: str | None = None,
    ) -> None:
        """Upgrade the connection to TLS. A client verifies that the server is ``host``.

        Raises:
            TimeoutError: the handshake did not complete before the deadline.
            ssl.SSLError: the peer does not use TLS, or its certificate was rejected.
            ConnectionLost: the connection was closed.
        """
        try:
            self._set_deadline(deadline, "the TLS handshake")
            wrapped = context.wrap_socket(
                self.sock,
                server_side=server_side,
                do_handshake_on_connect=False,
                server_hostname=host,
            )
            self.sock = wrapped
            self._deadline = 0.0
            # A concurrent cut() has no effect while wrap_socket() is detaching the old socket
            # object, so check for it here.
            if self._was_aborted:
                raise ConnectionLost("closed by this process", midway=False)
            self._set_deadline(deadline, "the TLS handshake")
            wrapped.do_handshake()
        except (TimeoutError, ssl.SSLError, ConnectionLost):
            raise
        except (OSError, ValueError) as error:
            # The ssl module can raise ValueError if the connection was closed early.
            raise ConnectionLost(f"the TLS handshake: {error}", midway=False) from error

    def next_byte(self, deadline: float) -> bytes:
        """Return the next byte without consuming it.

        Raises:
            TimeoutError: no data was received before the deadline.
            ConnectionLost: the connection was closed.
        """
        self._set_deadline(deadline, "receiving")
        try:
            byte = self.sock.recv(1, socket.MSG_PEEK)
        except TimeoutError:
            raise
        except OSError as error:
            raise ConnectionLost(f"receiving: {error}", midway=False) from error
        if not byte:
            raise ConnectionLost("the peer closed the connection", midway=False)
        return byte

    def enable_compression(self, *, sends: bool) -> None:
        """Start accepting compressed frames. With ``sends``, also compress outgoing frames.

        A frame is only sent compressed if that makes it smaller.

        Compression is meant for a script's connections. They carry its functions and the items and
        results of its loops, none of which are stored in compressed blocks.
        """
        self._allowed_flags = message.FLAGS_COMPRESSED
        self._compresses = sends

    def certificate(self) -> dict[str, Any] | None:
        """Return the peer's certificate, which :meth:`encrypt` has verified.

        Returns None without TLS, or if OpenSSL accepted the certificate but cannot parse its names.
        """
        try:
            return self.sock.getpeercert() if isinstance(self.sock, ssl.SSLSocket) else None
        except (ssl.SSLError, ValueError):
            return None

    def send(
        self, kind: int, sequence: int, head: bytes, body: bytes | memoryview, deadline: float
    ) -> int:
        """Send ``head + body`` as one frame, and return the payload's size after any compression.

        Raises:
            TimeoutError: the frame could not be sent completely before the deadline.
            ConnectionLost: the connection was closed.
        """
        flags = 0
        if self._compresses and (compressed := compress(head + body)):
            flags = message.FLAGS_COMPRESSED
            head = (len(head) + len(body)).to_bytes(_LENGTH_BYTES, "little")
            body = compressed
        frame = message.Message(kind, b"", SERIALIZER_ID, flags, sequence)
        frame.data_size = len(head) + len(body)
        parts = [memoryview(frame.to_bytes() + head), memoryview(body)]
        encrypted = isinstance(self.sock, ssl.SSLSocket)
        if encrypted and frame.data_size <= JOINED_BYTES_MAX:
            parts = [memoryview(b"".join(parts))]
        try:
            while parts:
                self._set_deadline(deadline, "sending")
                sent = self.sock.send(parts[0]) if encrypted else self.sock.sendmsg(parts)
                while parts and sent >= len(parts[0]):
                    sent -= len(parts.pop(0))
                if parts:
                    parts[0] = parts[0][sent:]
        except TimeoutError:
            raise
        except OSError as error:
            raise ConnectionLost(f"sending: {error}", midway=False) from error
        return int(frame.data_size)

    def receive(
        self,
        kinds: Container[int],
        deadline: float,
        frame_s_max: float | None = None,
        body_bytes_max: int = BODY_BYTES_MAX,
    ) -> Frame:
        """Receive one frame.

        The first byte must be received before the deadline. The last byte must be received within
        ``frame_s_max`` of the first if that is given, and otherwise before the deadline too.

        Raises:
            TimeoutError: the frame was not received in time.
            ConnectionLost: the connection was closed.
            ProtocolError: the header is not acceptable. Nothing beyond the header was read.
        """
        header = bytearray(_HEADER_BYTES)
        first = self._receive_some(memoryview(header), deadline, midway=False)
        self.on_frame_start()
        if frame_s_max is not None:
            deadline = time.monotonic() + frame_s_max
        self._receive_all(memoryview(header)[first:], deadline)
        try:
            frame = message.Message.from_header(bytes(header))
        except pyro_errors.PyroError as error:
            raise ProtocolError(f"not a Pyro4 frame: {error}") from error
        if (
            frame.type not in kinds
            or frame.flags not in (0, self._allowed_flags)
            or frame.serializer_id != SERIALIZER_ID
            or frame.annotations_size != 0
            or not 0 <= frame.data_size <= body_bytes_max
        ):
            raise ProtocolError(
                f"an unsupported Pyro4 frame: type {frame.type}, flags {frame.flags:#x}, "
                f"serializer {frame.serializer_id}, {frame.annotations_size} bytes of "
                f"annotations, {frame.data_size} of body"
            )
        body = self._receive_body(frame.data_size, deadline)
        if frame.flags:
            body = _decompress_frame(body, body_bytes_max)
        return Frame(frame.type, frame.seq, body)

    def on_frame_start(self) -> None:
        """Hook for subclasses, called as soon as the first byte of a frame has been received."""

    def is_quiet(self) -> bool:
        """Return whether the connection is still open and the peer has sent no unexpected data."""
        if isinstance(self.sock, ssl.SSLSocket) and self.sock.pending():
            return False
        self._deadline = 0.0
        self.sock.setblocking(False)  # noqa: FBT003
        try:
            socket.socket.recv(self.sock, 1, socket.MSG_PEEK)
        except BlockingIOError:
            return True
        except OSError:
            return False
        return False

    @property
    def was_aborted(self) -> bool:
        """Whether the connection was shut down locally."""
        return self._was_aborted

    def abort(self) -> None:
        """Shut down the connection. A thread that is blocked on it gets :class:`ConnectionLost`."""
        self._was_aborted = True
        # The shutdown fails if the socket is already disconnected.
        with contextlib.suppress(OSError):
            # Bypass SSLSocket.shutdown(), because it would leave the socket usable without
            # encryption.
            socket.socket.shutdown(self.sock, socket.SHUT_RDWR)

    def close(self) -> None:
        """Shut down the connection and close its socket."""
        self.abort()
        self.sock.close()

    def _receive_body(self, size: int, deadline: float) -> bytearray:
        body = bytearray(min(size, INITIAL_BUFFER_BYTES))
        filled = 0
        while True:
            with memoryview(body) as view:
                self._receive_all(view[filled:], deadline)
            filled = len(body)
            if filled == size:
                return body
            body += bytes(min(filled, size - filled))

    def _receive_all(self, view: memoryview, deadline: float) -> None:
        while view:
            view = view[self._receive_some(view, deadline, midway=True) :]

    def _receive_some(self, view: memoryview, deadline: float, midway: bool) -> int:
        self._set_deadline(deadline, "receiving")
        try:
            count = self.sock.recv_into(view)
        except TimeoutError:
            raise
        except OSError as error:
            raise ConnectionLost(f"receiving: {error}", midway) from error
        if count == 0:
            raise ConnectionLost("the peer closed the connection", midway)
        return count

    def _set_deadline(self, deadline: float, activity: str) -> None:
        now = time.monotonic()
        if deadline <= now:
            raise TimeoutError(f"{activity}: time limit reached")
        # Setting the timeout costs a system call, and TLS would need one for every 16 KiB. So keep
        # a timeout that was set very recently.
        if deadline != self._deadline or now > self._timeout_set_at + DEADLINE_SLACK_S:
            self._deadline = deadline
            self._timeout_set_at = now
            self.sock.settimeout(deadline - now)


def _decompress_frame(body: bytearray, size_bytes_max: int) -> bytearray:
    size_bytes = int.from_bytes(body[:_LENGTH_BYTES], "little")
    if size_bytes > size_bytes_max:
        raise ProtocolError(f"a frame of more than {size_bytes_max} bytes after decompression")
    try:
        return bytearray(decompress(memoryview(body)[_LENGTH_BYTES:], size_bytes, "a frame"))
    except BlockCorruptError as error:
        raise ProtocolError(str(error)) from error
