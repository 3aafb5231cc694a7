"""Exchange Pyro4 frames over one socket: each complete, under a deadline, of a safe kind.

A frame of Pyro4 is a header of 24 bytes (``Pyro4.message.Message`` packs and checks it),
annotations, and a body. This module accepts only a small part of what the header allows, and
refuses the rest *before it reads any byte after the header*:

    kind          CONNECT, CONNECTOK, CONNECTFAIL, INVOKE, RESULT, PING, as the reader expects
    flags         none: not batched, one-way, streamed, kept serialized, an exception; compressed
                  only if both ends have agreed to it
    serializer    ours, so no other one ever decodes anything
    annotations   none
    body          at most as long as the reader expects

Pyro4's timeout applies to each ``recv``, so a peer that sends a byte now and then could block a
reader for ever. Here, the deadline applies to the whole frame: the remaining time is set before
each system call.

Memory is allocated as bytes arrive, in steps that double, not as the header promises.

TLS can run below the frames, from the first one on. :meth:`Channel.cut` and
:meth:`Channel.is_quiet` then use the socket below it.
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
FIRST_STEP_BYTES = 256 * 1024

JOINED_BYTES_MAX = 16 * 1024
"""Up to this length, a frame's parts are joined for TLS, which would make a record of each."""

DEADLINE_SLACK_S = 0.01
"""How late a frame's deadline can be noticed."""

_LENGTH_BYTES = 4  # of the original length, with which a compressed body begins
_HEADER_BYTES = message.Message.header_size


class Frame(NamedTuple):
    """A received frame: its Pyro4 message type, its sequence number, and its body."""

    kind: int
    sequence: int
    body: bytearray


class ConnectionLost(ConnectionError):
    """The peer closed, or reset, the connection.

    ``midway``: a part of the expected frame had already arrived.
    """

    def __init__(self, reason: str, midway: bool) -> None:
        super().__init__(reason)
        self.midway = midway


class Channel:
    """One connection. Used by one thread at a time, except :meth:`cut`."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self._was_cut = False
        self._deadline = self._timeout_set_at = 0.0  # of the socket's timeout, and when it was set
        self._allowed_flags = 0
        self._compresses = False
        self._set_options()

    def _set_options(self) -> None:
        if self.sock.family == socket.AF_UNIX:  # to a tunnel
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
        """Use TLS from here on; a client checks that the other end is ``host``.

        Raises:
            TimeoutError: the handshake did not end before the deadline.
            ssl.SSLError: the other end does not use TLS, or its certificate is not accepted.
            ConnectionLost: the connection is gone.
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
            if self._was_cut:  # just when the old socket object was taken apart
                raise ConnectionLost("closed by this process", midway=False)
            self._set_deadline(deadline, "the TLS handshake")
            wrapped.do_handshake()
        except (TimeoutError, ssl.SSLError, ConnectionLost):
            raise
        except (OSError, ValueError) as error:  # ValueError: the connection ended early
            raise ConnectionLost(f"the TLS handshake: {error}", midway=False) from error

    def next_byte(self, deadline: float) -> bytes:
        """Return the next byte without consuming it.

        Raises:
            TimeoutError: nothing came before the deadline.
            ConnectionLost: the connection is gone.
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
        """Accept compressed frames from here on. With ``sends``, compress those that shrink.

        That is for the link of a script, whose functions, and the items and results of whose
        loops, are in no compressed block.
        """
        self._allowed_flags = message.FLAGS_COMPRESSED
        self._compresses = sends

    def certificate(self) -> dict[str, Any] | None:
        """The other end's certificate, once :meth:`encrypt` has checked it; None if OpenSSL accepts
        it but cannot read its names."""
        try:
            return self.sock.getpeercert() if isinstance(self.sock, ssl.SSLSocket) else None
        except (ssl.SSLError, ValueError):
            return None

    def send(
        self, kind: int, sequence: int, head: bytes, body: bytes | memoryview, deadline: float
    ) -> int:
        """Send one frame, whose body is ``head + body``; return its size after compression.

        Raises:
            TimeoutError: the peer did not take it all before the deadline.
            ConnectionLost: the connection is gone.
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
        """Wait for one frame.

        Its first byte must come before the deadline; so must its last byte, or, if ``frame_s_max``
        is given, within that time after the first.

        Raises:
            TimeoutError: the frame was late.
            ConnectionLost: the connection is gone.
            ProtocolError: the frame is of another kind; nothing after its header was read.
        """
        header = bytearray(_HEADER_BYTES)
        first = self._receive_some(memoryview(header), deadline, midway=False)
        self.frame_begins()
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

    def frame_begins(self) -> None:
        """Called between a frame's first byte and the rest, for subclasses that count frames."""

    def is_quiet(self) -> bool:
        """Whether the other end keeps the connection open and has sent nothing unexpected."""
        if isinstance(self.sock, ssl.SSLSocket) and self.sock.pending():
            return False
        self._deadline = 0.0
        self.sock.setblocking(False)
        try:
            socket.socket.recv(self.sock, 1, socket.MSG_PEEK)
        except BlockingIOError:
            return True
        except OSError:
            return False
        return False

    @property
    def was_cut(self) -> bool:
        """Whether this end has ended the connection."""
        return self._was_cut

    def cut(self) -> None:
        """End the connection now; a thread that waits in it gets :class:`ConnectionLost`."""
        self._was_cut = True
        with contextlib.suppress(OSError):  # already gone
            # Not by SSLSocket's method, after which the connection would continue unencrypted.
            socket.socket.shutdown(self.sock, socket.SHUT_RDWR)

    def close(self) -> None:
        """End the connection and free its socket."""
        self.cut()
        self.sock.close()

    def _receive_body(self, size: int, deadline: float) -> bytearray:
        body = bytearray(min(size, FIRST_STEP_BYTES))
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
        # Each change is a system call, which TLS would repeat for each 16 KiB.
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
