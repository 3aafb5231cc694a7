"""Defines what a node needs of its worker processes, and what passes between it and them.

Like the modules of ``messages``, this has no ``from __future__ import annotations``: see
``messages/base.py``.
"""

import functools
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any, Generic, NamedTuple, Protocol, TypeVar

import msgspec

from map_reduce.errors import ProtocolError
from map_reduce.messages import names
from map_reduce.messages.base import NOT_DECODABLE, msgpack_decoder
from map_reduce.messages.local_files import SMALL_BYTES_MAX, LocalInput
from map_reduce.messages.work import (
    AttemptId,
    CheckWork,
    Outcome,
    Rest,
    Running,
    SampleWork,
    StartAttempt,
    WrittenLine,
)
from map_reduce.workers.sockets import Socket

T = TypeVar("T")

Made = Path | bytes | None
"""An attempt's output: a file, which then belongs to the receiver; the bytes of a small map output;
or None, if the outcome contains everything."""


class WorkerPool(Protocol):
    """The processes that run user code on one node. Safe to use from many threads."""

    slots: int

    def submit(self, task: "Assignment") -> None:
        """Run an attempt when a slot is free.

        A worker that dies or exceeds its time is replaced, and the outcome is a Failed. After
        :meth:`stop` of the attempt, ``ended`` is not called.
        """

    def stop(self, job_id: str, *further: str | int) -> None:
        """End the attempts, running or queued, whose id begins with these values (:func:`matches`),
        without reporting them."""

    def running(self) -> tuple[Running, ...]:
        """The tasks' attempts that are in slots now."""

    def busy(self) -> int:
        """How many attempts run or wait."""

    def close(self) -> None:
        """Kill all worker processes and return when they and the pool's threads have ended."""


class NodePool(WorkerPool, Protocol):
    """A pool that can prepare for work."""

    def expect(self) -> None:
        """Prepare: there will be work for every slot soon."""


LAST_LINES = 20
"""How many lines of an attempt's output are added to the message of its failure."""


class JobKey(NamedTuple):
    """What a worker process belongs to: a job with its functions."""

    job_id: str
    functions: bytes  # their digest, if the node computes digests
    imports: bytes = b""  # see messages.Functions


class Assignment(msgspec.Struct, eq=False):
    """An attempt from submission to report. The pool's lock guards the fields that change.

    A thread of the pool calls the functions, which must not block it: ``ended`` once, with the
    outcome and the output of a map or a large reduce; before that ``gave_back`` if the attempt
    leaves records to others, and ``wrote`` with what user code prints.
    """

    order: StartAttempt
    local: LocalInput
    ended: Callable[[Outcome, Made], None]
    gave_back: Callable[[Rest], None] = lambda rest: None
    wrote: Callable[[Sequence[WrittenLine]], None] = lambda lines: None
    number: int = -1  # unique in the pool, which sets it
    stopped: bool = False
    records: int = 0
    bytes_in: int = 0
    current: str = ""
    last_lines: deque[str] = msgspec.field(default_factory=lambda: deque(maxlen=LAST_LINES))
    is_check: bool = False  # it belongs to a job's submission, and is no task of the job
    job: JobKey = JobKey("", b"")

    def __post_init__(self) -> None:
        job_id = self.order.attempt.job_id
        if isinstance(self.order.work, CheckWork | SampleWork):
            self.is_check, job_id = True, names.checked_job(job_id)
        functions = self.order.functions
        self.job = JobKey(job_id, functions.digest, functions.imports)

    @property
    def is_last(self) -> bool:
        """Whether its process must run nothing afterwards. A sample is mapped by the job's
        functions, which may have kept data about it."""
        return isinstance(self.order.work, SampleWork)

    def folder(self, scratch: Path) -> Path:
        """The folder of a process whose first attempt this is. Deleted after the process."""
        return scratch / f"attempt-{self.number}"

    def delivery(self, scratch: Path) -> Path:
        """The file for its output once that is complete."""
        return scratch / f"output-{self.number}"


def output_in(folder: Path, number: int) -> Path:
    """The file for an attempt's output, in the folder of its process."""
    return folder / f"output-{number}"


def note_in(folder: Path, number: int) -> Path:
    """The file where a careful attempt notes each record (``execution/failures.py``)."""
    return folder / f"note-{number}"


def matches(attempt: AttemptId, job_id: str, *further: str | int) -> bool:
    """Whether the fields of the attempt's id begin with these values."""
    wanted = job_id, *further
    return msgspec.structs.astuple(attempt)[: len(wanted)] == wanted


# ----------------------------------------------------------------------
# Messages between the daemon and a worker process. For printed lines see ``capture.py``.
#
# A frame is a length (4 bytes, big-endian) and a msgpack array whose first element names its
# type. Both ends decode strictly. The daemon unpickles nothing: functions, data and exceptions
# are opaque bytes here, as they are between nodes.


FRAME_BYTES_MAX = 256 << 20
"""A longer frame is an error. Large data is sent as a file instead."""

REPORT_INTERVAL_S = 0.2
"""How often a process reports the progress of its attempt."""

_LENGTH_BYTES = 4

_RECEIVE_BYTES = 1 << 16
"""For each read. For larger ones malloc would get pages from the kernel each time."""


class _Frame(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Base class of all messages."""


# ------------------------------------------------------------------ to the worker process


class Run(_Frame, frozen=True):
    """Run this attempt."""

    number: int  # identifies the attempt in the process's reports
    order: StartAttempt
    local: LocalInput
    folder: Path  # the process's own


class Recall(_Frame, frozen=True):
    """Ask for an attempt back if it has not begun. There is always an answer."""

    number: int


# ------------------------------------------------------------------ from the worker process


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


class GaveBack(_Frame, frozen=True):
    """The running attempt will not map the rest of its records. Repeated when it ends."""

    number: int  # the number in Run
    rest: Rest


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


ToWorker = Run | Recall
FromWorker = Ready | Imported | Report | GaveBack | Recalled | Ended
_encoder = msgspec.msgpack.Encoder(enc_hook=bytes)


def framed(message: _Frame) -> bytes:
    """Encode one frame.

    Raises:
        ProtocolError: the frame is longer than FRAME_BYTES_MAX, or has text that is not Unicode.
    """
    try:
        body = _encoder.encode(message)
    except UnicodeEncodeError as error:
        raise ProtocolError(f"{type(message).__name__} holds text that is not Unicode") from error
    if len(body) > FRAME_BYTES_MAX:
        raise ProtocolError(
            f"{type(message).__name__} has {len(body)} bytes; at most {FRAME_BYTES_MAX} travel"
        )
    return len(body).to_bytes(_LENGTH_BYTES, "big") + body


class FrameReader(Generic[T]):
    """Cuts a stream of bytes into messages of the type that ``decoder`` knows."""

    def __init__(self, decoder: msgspec.msgpack.Decoder[T]) -> None:
        self._decoder = decoder
        self._buffer = bytearray()

    def receive(self, sock: Socket) -> bool:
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
                raise ProtocolError(f"a frame of {length} bytes; at most {FRAME_BYTES_MAX} travel")
            end = _LENGTH_BYTES + length
            if len(self._buffer) < end:
                return
            body = bytes(self._buffer[_LENGTH_BYTES:end])
            del self._buffer[:end]
            try:
                message = self._decoder.decode(body)
            except NOT_DECODABLE as error:
                raise ProtocolError(f"a frame that is no message: {error}") from error
            yield message


def worker_side() -> FrameReader[ToWorker]:
    """Reads the messages to a worker process."""
    return FrameReader(_decoder(ToWorker))


def daemon_side() -> FrameReader[FromWorker]:
    """Reads the messages from a worker process."""
    return FrameReader(_decoder(FromWorker))


def _decoder(messages: Any) -> msgspec.msgpack.Decoder[Any]:
    return msgpack_decoder(messages, _from_bytes)


@functools.lru_cache(maxsize=8)
def _path(path: bytes) -> Path:
    return Path(path.decode("utf-8", "surrogateescape"))


def _from_bytes(kind: type, data: Any) -> Any:
    """Decode a path. Paths are sent as bytes, since they need not be valid text."""
    if kind is Path and type(data) is bytes:
        return _path(data)
    raise TypeError(f"{type(data).__name__} for {kind.__name__}")
