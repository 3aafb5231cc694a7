"""Messages between a loop's script and the nodes that lend it their workers.

The script sends *orders* and fetches *events*. Both are numbered, so that messages can safely be
resent. They belong to a *link*: if the script drops a node and later uses it again, it starts a
link with a higher number, and the node discards all state of the earlier link.
"""

from typing import Annotated

import msgspec

from map_reduce.messages.base import ClientRequest, Count, Response, Seconds
from map_reduce.messages.call_streams import CallStreamResults, FeedCallStream
from map_reduce.messages.calls import CallStatus
from map_reduce.messages.history import PastJob
from map_reduce.messages.orders import SetCallQuota, StopAttempt
from map_reduce.messages.timeline import JobTasks
from map_reduce.messages.work import (
    AttemptId,
    BatchProgressed,
    Outcome,
    OutputPart,
    Rest,
    StartAttempt,
)

DataName = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-z-]{1,64}\Z")]
"""The name of a loop's data on a node: functions, items, an array or results.

Attempts refer to this data as if it were a block whose name ends with this name.
"""


class PutData(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Order: append these bytes to the named data."""

    name: DataName
    data: bytes


class DropData(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Order: delete the named data, which no further attempt needs."""

    name: DataName


class ShowLoop(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Order: list the loop as a job with this state, so that users can monitor it."""

    job: PastJob
    tasks: JobTasks


class EndLoop(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Order: mark the loop as finished.

    A node that lists the loop as a job adds the loop's last state to its history.
    """


LoopOrder = (
    StartAttempt
    | StopAttempt
    | SetCallQuota
    | FeedCallStream
    | PutData
    | DropData
    | ShowLoop
    | EndLoop
)


class SendLoopOrders(ClientRequest, frozen=True, tag="OrderLoop"):
    """Send a loop's orders to a node. ``number`` is the message's 0-based index in the link.

    Response: LoopCapacity, LoopFinished, or NoJob if the node does not have the earlier messages.
    """

    job_id: str
    link: Count
    number: Count
    orders: tuple[LoopOrder, ...]


class UseCachedLoopData(ClientRequest, frozen=True, tag="TakeLoopData"):
    """Use a cached upload as the named data, instead of sending it with :class:`PutData`.

    ``kept`` is the upload's name (``dht/blocks/upload_cache.py``), and ``ordered`` is as in
    :class:`GetLoopEvents`. Response: Done, Rejected, LoopFinished or NoJob.
    """

    job_id: str
    link: Count
    ordered: Count
    name: DataName
    kept: str


class LoopCapacity(Response, frozen=True):
    """The node's capacity, which all its jobs and loops share."""

    slots: Count
    gpus: Count = 0


class LoopFinished(Response, frozen=True, tag="LoopOver"):
    """Response: the loop has ended for the given reason."""

    reason: str


class BatchEnded(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Event: an attempt has finished with this outcome.

    Results that are not included in the outcome are stored on the node as loop data.
    """

    attempt: AttemptId
    outcome: Outcome


class BatchShortened(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Event: an attempt will not map the records in ``rest``. Its outcome later repeats this."""

    attempt: AttemptId
    rest: Rest


class BatchWithdrawn(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Event: an attempt was stopped while it was waiting for a slot."""

    attempt: AttemptId


class CallStreamStatus(msgspec.Struct, frozen=True, tag="LaneStatus", array_like=True):
    """Event: the state of a call stream's calls, including the quota that it obeys."""

    attempt: AttemptId
    status: CallStatus


class LinesPrinted(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Event: lines printed by an attempt whose rules have ``sends_lines``.

    ``part`` holds a msgpack list of ``WrittenLine``, either inline or as loop data.
    """

    part: OutputPart


BatchEvent = BatchEnded | BatchShortened | BatchProgressed | BatchWithdrawn
LoopEvent = BatchEvent | CallStreamResults | CallStreamStatus | LinesPrinted


class LinkCleared(Response, frozen=True):
    """Response: the node has stopped the link's attempts and deleted its data.

    This happens if the script was disconnected for too long.

    Attributes:
        calls_started: the call streams whose outcomes were not among the events, each with the
            number of calls that it started, or None if that is unknown. All other call streams
            never started. The whole field is None if events were lost.
    """

    calls_started: tuple[tuple[AttemptId, Count | None], ...] | None = None


class KeepLoopAlive(ClientRequest, frozen=True, tag="AttendLoop"):
    """A loop's keep-alive request.

    The node holds the request until the link closes, but for at most ``hold_s`` seconds. The open
    connection shows that the script still exists, even if none of its threads can run. Response:
    Done.
    """

    job_id: str
    link: Count
    hold_s: Seconds = 0.0


def keep_alive_name(job_id: str, link: int) -> str:
    """Return the name under which a node holds a link's :class:`KeepLoopAlive` request."""
    return f"{job_id}/{link}"


class GetLoopEvents(ClientRequest, frozen=True):
    """Request a loop's events after the first ``received``, waiting up to ``hold_s`` for any.

    The node discards the received events and their data. ``ordered`` is the number of order
    messages that the node has acknowledged. Response: LoopEvents, LinkCleared, LoopFinished or
    NoJob.
    """

    job_id: str
    link: Count
    received: Count
    ordered: Count
    hold_s: Seconds = 0.0


class LoopEvents(Response, frozen=True):
    """As many of a loop's events as fit into a response, in order.

    ``has_printed`` is true if the node has printed lines of the loop that it has neither displayed
    nor sent.
    """

    events: tuple[LoopEvent, ...]
    has_printed: bool = False


class GetLoopData(ClientRequest, frozen=True):
    """Read a chunk of large results. Response: LoopData, LinkCleared, LoopFinished or NoJob."""

    job_id: str
    name: DataName
    offset: Count
    length_bytes: Count


class AwaitLoopResultsCached(ClientRequest, frozen=True, tag="AwaitLoopAnswers"):
    """End a loop, and wait briefly until its call results are cached. Response: Done or Busy."""

    job_id: str


class LoopData(Response, frozen=True):
    data: bytes
