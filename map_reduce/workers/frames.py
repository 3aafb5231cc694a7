"""Defines the messages between a node and a worker process.

A frame consists of a length (4 bytes, big-endian) and a msgpack array whose first element is the
message type. Both sides decode strictly. The node never unpickles anything: functions, data and
exceptions are opaque bytes here, as they are between nodes. Printed output takes a different route,
which ``capture.py`` describes.

In messages about an attempt, ``number`` is the attempt's number from :class:`Run`.

Like the modules in ``messages``, this module does not use ``from __future__ import annotations``.
``messages/base.py`` explains why.
"""

import functools
import os
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, Generic, TypeVar

import msgspec

from map_reduce.errors import ProtocolError
from map_reduce.messages.base import NOT_DECODABLE, msgpack_decoder
from map_reduce.messages.cache import EntryName
from map_reduce.messages.call_streams import CallStreamResults, FeedCallStream
from map_reduce.messages.calls import Allowance, CallStatus
from map_reduce.messages.local_files import SMALL_BYTES_MAX, LocalInput
from map_reduce.messages.tally import Failures
from map_reduce.messages.work import (
    BatchProgressed,
    ChildKilled,
    Outcome,
    Rest,
    SecondTryEnded,
    SecondTryReply,
    StartAttempt,
)
from map_reduce.system.processes import receive_with_descriptors

T = TypeVar("T")

FRAME_BYTES_MAX = 256 << 20
"""Maximum size of a frame. Larger data is passed in a file."""

REPORT_INTERVAL_S = 0.2
"""Interval between a worker's progress reports."""

CLEAN_UP_S_MAX = 10.0
"""Time limit for a worker to clean up (``child/clean_up.py``)."""

_LENGTH_BYTES = 4

_RECEIVE_BYTES = 1 << 16
"""Buffer size per ``recv``. With a larger size, malloc would request new pages on every call."""


class _Frame(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Base class of all messages."""


class Run(_Frame, frozen=True):
    """Instructs a worker to run an attempt."""

    number: int  # identifies the attempt in all later messages
    order: StartAttempt
    local: LocalInput
    folder: Path  # the worker's private folder
    threads: int = 0  # number of processors that the worker can use; 0 means all
    gpus: tuple[str, ...] = ()  # GPUs reserved for the worker
    worker_number: int = 1  # unique among the node's live workers
    is_gpu_process: bool = False  # whether to serve on_gpu calls instead (``gpu/server.py``)


class GpuConnection(_Frame, frozen=True):
    """Accompanies the descriptor of a socket between a worker and a GPU process."""


class CleanUp(_Frame, frozen=True):
    """Instructs a worker to stop user code, clean up, and exit."""


class Recall(_Frame, frozen=True):
    """Takes back an attempt if it has not started. The worker always replies with ``Recalled``."""

    number: int


class Preempt(_Frame, frozen=True):
    """Tells an attempt to return its unprocessed records, because another job needs its slot."""

    number: int
    is_wanted: bool  # False cancels an earlier preemption


class SlotsIdle(_Frame, frozen=True):
    """Notifies an attempt that idle slots could take over its unprocessed records."""

    number: int


class SetQuota(_Frame, frozen=True, tag="SetAllowance"):
    """Sets an attempt's call quota. The initial quota is sent just before ``Run``."""

    number: int
    allowance: Allowance
    # When the node received the quota, on the machine's monotonic clock. The lease starts then.
    arrived_s: float


class FeedItems(_Frame, frozen=True):
    """Delivers items to the running call stream.

    ``files`` lists the paths of the items that are not inline, in order.
    """

    number: int
    feed: FeedCallStream
    files: tuple[Path, ...] = ()


class LookupReply(_Frame, frozen=True):
    """One chunk of the reply to ``LookUp`` (see ``execution/calls/lookup_channel.py``)."""

    number: int
    data: bytes


class Ready(_Frame, frozen=True):
    """Reports that the worker has finished its imports and can accept an attempt."""


class Imported(_Frame, frozen=True):
    """Lists the modules that a job's functions imported. Only sent if loading them was slow.

    ``variables`` are the environment variables that the job set before these imports.
    """

    names: tuple[str, ...]
    variables: dict[str, str | None]


class Report(_Frame, frozen=True):
    """Reports the progress of the running attempt."""

    number: int
    records: int
    bytes_in: int
    current: str  # human-readable position, such as "line 12 of a.txt"
    written: int = 0  # printed output up to this offset belongs to this or earlier attempts
    calls: CallStatus | None = None
    is_alive: bool = False  # whether user code has signalled liveness since the last report
    failures: Failures = Failures()


class ReturnRecords(_Frame, frozen=True, tag="GaveBack"):
    """Reports that the running attempt will not map its remaining records.

    The attempt's outcome repeats this information.
    """

    number: int
    rest: Rest


class EarlyResultsReady(_Frame, frozen=True, tag="Progressed"):
    """Delivers the results of earlier calls while the running attempt is blocked in a slow call."""

    number: int
    event: BatchProgressed
    written: int  # see Report


class CacheEntryWritten(_Frame, frozen=True, tag="EntryMade"):
    """Reports that the running attempt has written a cache entry (see ``interface.entry_path``)."""

    number: int
    name: EntryName


class CallResultsReady(_Frame, frozen=True, tag="Answered"):
    """Delivers results from the running call stream.

    Large results were sent earlier as entry files, which are named after their items.
    """

    number: int
    results: CallStreamResults
    written: int = 0  # see Report


class LookUp(_Frame, frozen=True):
    """Requests cached call results. An attempt has at most one outstanding request."""

    number: int
    request: bytes


class RestartTimeout(_Frame, frozen=True):
    """Restarts the running attempt's timeout after a delay, which leaves time for imports."""

    delay_s: float


class ConnectToGpu(_Frame, frozen=True):
    """Requests a ``GpuConnection``. A worker has at most one outstanding request."""

    lost: int  # the serial number of the GPU process whose connection has ended, or 0


class GpuCallsStarted(_Frame, frozen=True):
    """Reports that a GPU process starts its first call. A crash before that is no call's fault."""


class SetUpStarted(_Frame, frozen=True, tag="SetUpBegan"):
    """Reports that a ``per_worker`` function has started. Its own timeout applies while it runs."""

    number: int  # identifies the set-up, not the attempt
    name: str
    timeout_s: float

    def describe_timeout(self) -> str:
        return (
            f"{self.name} took more than {self.timeout_s:g} s. If it needs longer, write "
            "@per_worker(timeout_s=…)"
        )


class SetUpEnded(_Frame, frozen=True):
    """Reports that a ``per_worker`` function has returned, yielded or raised."""

    number: int


class SetUpFailed(_Frame, frozen=True):
    """Fails the running attempt, because a ``per_worker`` value that it needs cannot be created."""

    text: str
    is_local: bool = False  # whether a retry on another node might succeed


class NeedsCleanUp(_Frame, frozen=True):
    """Reports that the worker must clean up before it is killed. It precedes the results."""

    holds_data: bool  # see clean_up_log.py


class CleanUpStarted(_Frame, frozen=True):
    """Reports that the worker starts its clean-up."""

    is_healthy: bool  # False if its last attempt has failed or was interrupted


class CleanUpEnded(_Frame, frozen=True):
    """Reports that all steps of the clean-up have run."""


class CleanUpFailed(_Frame, frozen=True):
    """Reports an error in a step of the clean-up."""

    text: str


class Recalled(_Frame, frozen=True):
    """The reply to ``Recall``.

    If ``returned`` is true, the worker will not run the attempt. Otherwise the attempt has
    started.
    """

    number: int
    returned: bool


class Ended(_Frame, frozen=True):
    """Reports that an attempt has finished. Attempts finish in the order in which they were sent.

    Attributes:
        output: whether the attempt wrote an output file in the worker's folder.
        recycle: the reason why the worker must be replaced, or "" if it can be reused.
        small: the output data, if it was not written to a file.
        written: as in :class:`Report`.
    """

    number: int
    outcome: Outcome
    output: bool
    recycle: str
    small: Annotated[bytes, msgspec.Meta(max_length=SMALL_BYTES_MAX)] | None = None
    written: int = 0


ToWorker = (
    Run
    | Recall
    | Preempt
    | SlotsIdle
    | SetQuota
    | FeedItems
    | LookupReply
    | SecondTryReply
    | CleanUp
    | GpuConnection
)
_AboutValues = SetUpStarted | SetUpEnded | SetUpFailed
_AboutCleanUp = NeedsCleanUp | CleanUpStarted | CleanUpEnded | CleanUpFailed
_AboutAttempt = (
    Report
    | ReturnRecords
    | EarlyResultsReady
    | CacheEntryWritten
    | CallResultsReady
    | LookUp
    | ChildKilled
    | SecondTryEnded
    | Recalled
    | Ended
)
_AboutProcess = Ready | Imported | RestartTimeout | ConnectToGpu | GpuCallsStarted
FromWorker = _AboutValues | _AboutCleanUp | _AboutAttempt | _AboutProcess
_encoder = msgspec.msgpack.Encoder(enc_hook=bytes)


def encode_frame(message: ToWorker | FromWorker) -> bytes:
    """Encode a message as a length-prefixed frame.

    Raises:
        ProtocolError: the frame exceeds FRAME_BYTES_MAX, or contains a string that is not valid
            Unicode.
    """
    try:
        body = _encoder.encode(message)
    except UnicodeEncodeError as error:
        raise ProtocolError(
            f"{type(message).__name__} contains text that is not valid Unicode"
        ) from error
    if len(body) > FRAME_BYTES_MAX:
        raise ProtocolError(
            f"{type(message).__name__} has {len(body)} bytes; the limit is {FRAME_BYTES_MAX}"
        )
    return len(body).to_bytes(_LENGTH_BYTES, "big") + body


class FrameReader(Generic[T]):
    """Splits a byte stream into frames, and decodes them with ``decoder``."""

    def __init__(self, decoder: msgspec.msgpack.Decoder[T]) -> None:
        self._decoder = decoder
        self._buffer = bytearray()

    def receive(self, sock: socket.socket, descriptors: list[int] | None = None) -> bool:
        """Read from ``sock`` once, and return False at EOF. Blocks only if the socket is blocking.

        Args:
            descriptors: collects the descriptors that are received. By default, they are dropped.

        Raises:
            BlockingIOError: the socket is non-blocking and has no data.
        """
        try:
            if descriptors is None:
                data = sock.recv(_RECEIVE_BYTES)
            else:
                data, received = receive_with_descriptors(sock, _RECEIVE_BYTES)
                descriptors += received
        except ConnectionError:
            return False
        self.take(data)
        return bool(data)

    def take(self, data: bytes) -> None:
        """Append received bytes to the buffer."""
        self._buffer += data

    def messages(self) -> Iterator[T]:
        """Yield all complete messages in the buffer.

        Raises:
            ProtocolError: the buffer contains an invalid frame.
        """
        while len(self._buffer) >= _LENGTH_BYTES:
            length = int.from_bytes(self._buffer[:_LENGTH_BYTES], "big")
            if length > FRAME_BYTES_MAX:
                raise ProtocolError(f"a frame of {length} bytes; the limit is {FRAME_BYTES_MAX}")
            end = _LENGTH_BYTES + length
            if len(self._buffer) < end:
                return
            body = bytes(self._buffer[_LENGTH_BYTES:end])
            del self._buffer[:end]
            try:
                message = self._decoder.decode(body)
            except NOT_DECODABLE as error:
                raise ProtocolError(f"a frame that is not a valid message: {error}") from error
            yield message


def worker_frame_reader() -> FrameReader[ToWorker]:
    """Return a reader for the messages that a worker receives from its node."""
    return FrameReader(_decoder(ToWorker))


def node_frame_reader() -> FrameReader[FromWorker]:
    """Return a reader for the messages that a node receives from a worker."""
    return FrameReader(_decoder(FromWorker))


def _decoder(messages: Any) -> msgspec.msgpack.Decoder[Any]:
    return msgpack_decoder(messages, _decode_hook)


@functools.lru_cache(maxsize=8)
def _path(path: bytes) -> Path:
    return Path(os.fsdecode(path))


def _decode_hook(kind: type, data: Any) -> Any:
    """Decode a ``Path``. Paths are sent as bytes, because they need not be valid Unicode."""
    if kind is Path and type(data) is bytes:
        return _path(data)
    raise TypeError(f"{type(data).__name__} for {kind.__name__}")
