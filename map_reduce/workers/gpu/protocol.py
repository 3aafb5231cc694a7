"""Defines the messages on a connection between a worker and a GPU process.

Each message is a pickle with a length prefix. The node writes the first one, a :class:`Handshake`,
before it passes its end to the GPU process. Then the worker sends one request at a time.
"""

from __future__ import annotations

import pickle
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from map_reduce.system.processes import receive_with_descriptors

if TYPE_CHECKING:
    from map_reduce.execution.gpu_calls import CallContext, CallEffects
    from map_reduce.workers.frames import SetUpFailed

STARTED_OFFSET = 0
"""Offset of the byte in the shared memory that is set while the GPU process runs the call."""

_LENGTH_BYTES = 8


class Loss(NamedTuple):
    """How a GPU process has ended.

    Attributes:
        crash: a description of its exit, if the call that it was running can be the cause.
        timeout_s: the time limit that this call has exceeded, or 0.
        failure: set if the process could not be set up, which fails its callers' attempts.
    """

    crash: str = ""
    timeout_s: float = 0.0
    failure: SetUpFailed | None = None


class Handshake(NamedTuple):
    """The node's reply to ``ConnectToGpu``.

    Attributes:
        serial: identifies the process among those that the job has had on this GPU.
        loss: how the process that the worker has reported as lost has ended.
    """

    serial: int
    has_gpu: bool
    loss: Loss


class Request(NamedTuple):
    """A call. New shared memory is sent as three descriptors: the memory, stdout and stderr.

    Attributes:
        target: the pickled function, or b"" if it is that of the last request with this name.
        spans: the offsets and sizes, in the shared memory, of the pickled arguments and then of
            their buffers.
        shared_files: as in ``RunningTask``. A ``Pool`` has its code there.
        item_number: the item to which log records belong.
    """

    name: str
    target: bytes
    spans: list[tuple[int, int]]
    context: CallContext
    shared_files: Mapping[str, Path]
    item_number: int | None


class Reply(NamedTuple):
    """The outcome of a call.

    Attributes:
        data: the pickled result or exception.
        is_memory_kept: whether the function still refers to the shared memory.
        is_broken: whether the process is unusable after the error, and is about to exit.
        is_proven: whether the device was seen to work just before the call broke it.
    """

    data: bytes
    is_error: bool
    effects: CallEffects
    is_memory_kept: bool = False
    is_broken: bool = False
    is_proven: bool = False


def send_message(sock: socket.socket, message: object, descriptors: Sequence[int] = ()) -> None:
    """Send a message, and copies of the descriptors. Raise ConnectionError if the peer is gone."""
    data = pickle.dumps(message, pickle.HIGHEST_PROTOCOL)
    length = len(data).to_bytes(_LENGTH_BYTES, "big")
    if descriptors:
        socket.send_fds(sock, [length], descriptors)
        sock.sendall(data)
    else:
        sock.sendall(length + data)


def receive_message(sock: socket.socket) -> tuple[Any, list[int]]:
    """Return the next message and its descriptors. Raise ConnectionError at EOF."""
    length, descriptors = receive_with_descriptors(sock, _LENGTH_BYTES)
    length += _receive_exactly(sock, _LENGTH_BYTES - len(length))
    return pickle.loads(_receive_exactly(sock, int.from_bytes(length, "big"))), descriptors


def _receive_exactly(sock: socket.socket, size: int) -> bytearray:
    data = bytearray(size)
    missing = memoryview(data)
    while missing:
        if not (count := sock.recv_into(missing, 0, socket.MSG_WAITALL)):
            raise ConnectionResetError("the other process has closed the connection")
        missing = missing[count:]
    return data
