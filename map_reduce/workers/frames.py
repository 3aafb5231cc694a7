"""Defines the messages between a node and a worker process.

A frame is a length (4 bytes, big-endian) and a msgpack array whose first element names its
type. Both ends decode strictly. The node unpickles nothing: functions, data and exceptions
are opaque bytes here, as they are between nodes. For printed lines see ``capture.py``.

Like the modules of ``messages``, this has no ``from __future__ import annotations``: see
``messages/base.py``.
"""

import functools
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, Generic, TypeVar

import msgspec

from map_reduce.errors import ProtocolError
from map_reduce.messages.base import NOT_DECODABLE, msgpack_decoder
from map_reduce.messages.cache import EntryName
from map_reduce.messages.call_streams import FeedLane, LaneAnswers
from map_reduce.messages.calls import Allowance, CallStatus
from map_reduce.messages.local_files import SMALL_BYTES_MAX, LocalInput
from map_reduce.messages.tally import Failures
from map_reduce.messages.work import BatchProgressed, Outcome, Rest, StartAttempt

T = TypeVar("T")

FRAME_BYTES_MAX = 256 << 20
"""A longer frame is an error. Large data is sent as a file instead."""

REPORT_INTERVAL_S = 0.2
"""How often a process reports the progress of its attempt."""

CLEAN_UP_S_MAX = 10.0
"""How long a process can take to clean up the values of ``per_worker`` functions."""

_LENGTH_BYTES = 4

_RECEIVE_BYTES = 1 << 16
"""For each read. For larger ones malloc would get pages from the kernel each time."""


class _Frame(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Base class of all messages."""


class Run(_Frame, frozen=True):
    """Run this attempt."""

    number: int  # identifies the attempt in the process's reports
    order: StartAttempt
    local: LocalInput
    folder: Path  # the process's own
    threads: int = 0  # the process's share of the processors; 0: all
    gpus: tuple[str, ...] = ()  # that it has for itself
    worker_number: int = 1  # the process's own among the living workers of its node


class CleanUp(_Frame, frozen=True):
    """Stop user code, clean up the values of ``per_worker`` functions, and end."""


class Recall(_Frame, frozen=True):
    """Ask for an attempt back if it has not begun. There is always an answer."""

    number: int


class Preempt(_Frame, frozen=True):
    """Give back the records that this attempt has not begun: another job needs its slot."""

    number: int
    is_wanted: bool  # False: no longer


class SlotsIdle(_Frame, frozen=True):
    """Other slots could take over the records that this attempt has not begun."""

    number: int


class SetAllowance(_Frame, frozen=True):
    """The allowance of an attempt. The first one comes just before its Run."""

    number: int
    allowance: Allowance
    arrived_s: float  # at the node, by the machine's monotonic clock; its lease counts from then


class FeedItems(_Frame, frozen=True):
    """Items for the running lane. ``files`` has the path of each that is not inline, in order."""

    number: int
    feed: FeedLane
    files: tuple[Path, ...] = ()


class LookupReply(_Frame, frozen=True):
    """A part of the reply to LookUp (``execution/calls/lookup_channel.py``)."""

    number: int
    data: bytes


class Ready(_Frame, frozen=True):
    """The process has imported everything and is ready for an attempt."""


class Imported(_Frame, frozen=True):
    """Loading the job's functions took long, and has imported these modules, after the job had set
    these environment variables."""

    names: tuple[str, ...]
    variables: dict[str, str | None]


class Report(_Frame, frozen=True):
    """The progress of the running attempt."""

    number: int  # the number in Run
    records: int
    bytes_in: int
    current: str  # where it is, for users: "line 12 of a.txt"
    written: int = 0  # the process's output up to here is from this attempt or earlier ones
    calls: CallStatus | None = None
    is_alive: bool = False  # its functions have given a sign of life since the last report
    failures: Failures = Failures()


class GaveBack(_Frame, frozen=True):
    """The running attempt will not map the rest of its records. Repeated when it ends."""

    number: int  # the number in Run
    rest: Rest


class Progressed(_Frame, frozen=True):
    """The running attempt is in a slow call, and sends the results of its earlier calls."""

    number: int  # the number in Run
    event: BatchProgressed
    written: int  # see Report


class EntryMade(_Frame, frozen=True):
    """The running attempt has finished a file for the cache (``interface.entry_path``)."""

    number: int  # the number in Run
    name: EntryName


class Answered(_Frame, frozen=True):
    """News of the running lane. Large results have come as entries, named by their items."""

    number: int  # the number in Run
    answers: LaneAnswers
    written: int = 0  # see Report


class LookUp(_Frame, frozen=True):
    """The running attempt asks for stored answers. It has one such request at a time."""

    number: int  # the number in Run
    request: bytes


class RestartTimeout(_Frame, frozen=True):
    """The timeout of the running attempt starts again after a delay, which is for imports."""

    delay_s: float


class SetUpBegan(_Frame, frozen=True):
    """A ``per_worker`` function was called. Until it ends, its time limit holds."""

    number: int  # of the set-up
    name: str
    timeout_s: float

    def describe_timeout(self) -> str:
        return (
            f"{self.name} took more than {self.timeout_s:g} s. If it needs longer, write "
            "@per_worker(timeout_s=…)"
        )


class SetUpEnded(_Frame, frozen=True):
    """The function has returned, yielded or raised."""

    number: int
    needs_clean_up: bool  # the process, for any of its values


class SetUpFailed(_Frame, frozen=True):
    """The running attempt must fail, since it needs a value that cannot be made."""

    text: str
    is_local: bool = False  # whether another node may succeed


class CleanUpFailed(_Frame, frozen=True):
    """A warning for the node's log."""

    text: str


class Recalled(_Frame, frozen=True):
    """The answer to Recall: the attempt is ``given_back`` and will not begin here, or it has
    begun."""

    number: int
    given_back: bool


class Ended(_Frame, frozen=True):
    """The attempt has ended. Attempts end in the order in which they came.

    ``output``: whether there is a file at Run's path. ``recycle``: why this process must not be
    used again, or "". ``small``: the output itself, if it is not in a file. ``written``: see
    Report.
    """

    number: int
    outcome: Outcome
    output: bool
    recycle: str
    small: Annotated[bytes, msgspec.Meta(max_length=SMALL_BYTES_MAX)] | None = None
    written: int = 0


ToWorker = Run | Recall | Preempt | SlotsIdle | SetAllowance | FeedItems | LookupReply | CleanUp
_AboutValues = SetUpBegan | SetUpEnded | SetUpFailed | CleanUpFailed
_AboutAttempt = Report | GaveBack | Progressed | EntryMade | Answered | LookUp | Recalled | Ended
FromWorker = _AboutValues | _AboutAttempt | Ready | Imported | RestartTimeout
_encoder = msgspec.msgpack.Encoder(enc_hook=bytes)


def encode_frame(message: _Frame) -> bytes:
    """Encode one frame.

    Raises:
        ProtocolError: the frame is longer than FRAME_BYTES_MAX, or has text that is not Unicode.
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
    """Cuts a stream of bytes into messages of the type that ``decoder`` knows."""

    def __init__(self, decoder: msgspec.msgpack.Decoder[T]) -> None:
        self._decoder = decoder
        self._buffer = bytearray()

    def receive(self, sock: socket.socket) -> bool:
        """Read from ``sock``, and wait only as long as it does. Returns False at its end.

        Raises:
            BlockingIOError: there is nothing to read, and the socket does not wait.
        """
        try:
            data = sock.recv(_RECEIVE_BYTES)
        except ConnectionError:
            return False
        self.take(data)
        return bool(data)

    def take(self, data: bytes) -> None:
        """Add bytes that were received."""
        self._buffer += data

    def messages(self) -> Iterator[T]:
        """Yield the complete messages.

        Raises:
            ProtocolError: the bytes are no valid message.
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
    """Reads the messages to a worker process."""
    return FrameReader(_decoder(ToWorker))


def node_frame_reader() -> FrameReader[FromWorker]:
    """Reads the messages from a worker process."""
    return FrameReader(_decoder(FromWorker))


def _decoder(messages: Any) -> msgspec.msgpack.Decoder[Any]:
    return msgpack_decoder(messages, _decode_hook)


@functools.lru_cache(maxsize=8)
def _path(path: bytes) -> Path:
    return Path(path.decode("utf-8", "surrogateescape"))


def _decode_hook(kind: type, data: Any) -> Any:
    """Decode a path. Paths are sent as bytes, since they need not be valid text."""
    if kind is Path and type(data) is bytes:
        return _path(data)
    raise TypeError(f"{type(data).__name__} for {kind.__name__}")
