"""Provides the Unix sockets between a node and its child processes.

They are those of ``_socket``, the compiled base of :mod:`socket`. That module adds nothing that is
needed here, and importing it would take a script and its fork server a twentieth of their start.
"""

from __future__ import annotations

import _socket
import select
import sys
import time
from collections.abc import Iterator, Sequence

Socket = _socket.socket

_DESCRIPTOR_BYTES = 4
_READ_BYTES = 1 << 16


def stream_pair() -> tuple[Socket, Socket]:
    """Return both ends of a connection for bytes."""
    return _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_STREAM)


def message_pair() -> tuple[Socket, Socket]:
    """Return both ends of a connection that keeps messages apart."""
    return _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)


def until_hangup(sock: Socket, within_s: float) -> Iterator[bytes]:
    """Yield what still comes, until the other end is closed. The socket must not block.

    Polling for the hangup alone would not do: under gevent, ``poll`` does not report it.

    Raises:
        TimeoutError: the other end is still open after this time.
    """
    deadline_s = time.monotonic() + within_s
    poller = select.poll()
    poller.register(sock, select.POLLIN)
    while (left_s := deadline_s - time.monotonic()) > 0 and poller.poll(1000 * left_s):
        try:
            data = sock.recv(_READ_BYTES)
        except (BlockingIOError, ConnectionResetError):  # its last messages follow a reset
            continue
        if not data:
            return
        yield data
    raise TimeoutError


def send_descriptors(sock: Socket, message: bytes, descriptors: Sequence[int]) -> None:
    """Send a message, and give its receiver copies of these descriptors."""
    data = b"".join(number.to_bytes(_DESCRIPTOR_BYTES, sys.byteorder) for number in descriptors)
    sock.sendmsg([message], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, data)])


def receive_descriptors(sock: Socket, bytes_max: int, count: int) -> tuple[bytes, list[int]]:
    """Receive a message with up to ``count`` descriptors, which other programs do not inherit."""
    room = _socket.CMSG_LEN(count * _DESCRIPTOR_BYTES)
    message, extras, _, _ = sock.recvmsg(bytes_max, room, _socket.MSG_CMSG_CLOEXEC)
    rights = (_socket.SOL_SOCKET, _socket.SCM_RIGHTS)
    data = b"".join(data for level, kind, data in extras if (level, kind) == rights)
    return message, memoryview(data).cast("i").tolist()
