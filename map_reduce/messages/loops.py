"""Messages between the script of a loop and the nodes that lend it their workers.

The script sends *orders* and fetches *events*. Both are numbered, so a message can be repeated.
They belong to a *link*: if the script drops a node and later returns to it, it begins a link with a
higher number, and the node forgets all state of the earlier one.
"""

from typing import Annotated

import msgspec

from map_reduce.messages.base import ClientRequest, Count, Response, Seconds
from map_reduce.messages.call_streams import FeedLane, LaneAnswers
from map_reduce.messages.calls import CallStatus
from map_reduce.messages.history import PastJob
from map_reduce.messages.orders import AllowCalls, StopAttempt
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
"""Names functions, items, an array or results within their loop. Attempts refer to such data as
to a block whose name ends like this."""


class PutData(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Append these bytes to the data with this name."""

    name: DataName
    data: bytes


class DropData(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """No further attempt needs the data with this name."""

    name: DataName


class ShowLoop(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Show the loop to people as a job in this state."""

    job: PastJob
    tasks: JobTasks


class EndLoop(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The loop is over. If this node shows it, its last state goes into the history."""


LoopOrder = (
    StartAttempt | StopAttempt | AllowCalls | FeedLane | PutData | DropData | ShowLoop | EndLoop
)


class OrderLoop(ClientRequest, frozen=True):
    """Execute these orders. ``number`` counts the messages of the link, from 0.
    -> LoopCapacity, LoopOver, NoJob (the node does not have the earlier ones)"""

    job_id: str
    link: Count
    number: Count
    orders: tuple[LoopOrder, ...]


class TakeLoopData(ClientRequest, frozen=True):
    """Use the ``kept`` upload (``dht/blocks/upload_cache.py``) as the data with this name, in place
    of :class:`PutData`. ``ordered`` is as in :class:`GetLoopEvents`. -> Done, No, LoopOver,
    NoJob"""

    job_id: str
    link: Count
    ordered: Count
    name: DataName
    kept: str


class LoopCapacity(Response, frozen=True):
    """The node's capacity, which all its jobs and loops share."""

    slots: Count
    gpus: Count = 0


class LoopOver(Response, frozen=True):
    """The loop has ended, for this reason."""

    reason: str


class BatchEnded(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The outcome of an attempt. If its results are not inline, their block names data."""

    attempt: AttemptId
    outcome: Outcome


class BatchShortened(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The attempt will not map the ``rest``. Its outcome says this too, but later."""

    attempt: AttemptId
    rest: Rest


class BatchWithdrawn(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The attempt was stopped while it waited for a slot."""

    attempt: AttemptId


class LaneStatus(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The calls of a lane, and the allowance that it obeys."""

    lane: AttemptId
    status: CallStatus


class LinesPrinted(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Lines of an attempt whose rules have ``sends_lines``: a list of ``WrittenLine`` in
    MessagePack. If they are not inline, their block names data."""

    part: OutputPart


BatchEvent = BatchEnded | BatchShortened | BatchProgressed | BatchWithdrawn
LoopEvent = BatchEvent | LaneAnswers | LaneStatus | LinesPrinted


class LinkCleared(Response, frozen=True):
    """The script was absent, so the node has stopped the link's attempts and deleted its data.

    ``calls_started`` has the lanes whose ends were not in the events, each with the number of
    calls that it has begun, or None if that is unknown. Any other lane has not begun. The whole
    field is None if events were lost.
    """

    calls_started: tuple[tuple[AttemptId, Count | None], ...] | None = None


class AttendLoop(ClientRequest, frozen=True):
    """Hold this request until the link is over, or for ``hold_s``. -> Done

    Its open connection shows that the script exists, even if none of its threads can run.
    """

    job_id: str
    link: Count
    hold_s: Seconds = 0.0


def name_attendance(job_id: str, link: int) -> str:
    """Return the name under which a node holds the :class:`AttendLoop` of a link."""
    return f"{job_id}/{link}"


class GetLoopEvents(ClientRequest, frozen=True):
    """Ask for the events after the first ``received``, and wait up to ``hold_s`` for some.
    -> LoopEvents, LinkCleared, LoopOver, NoJob

    The node forgets the received ones, with their data. ``ordered``: how many messages with orders
    it has confirmed.
    """

    job_id: str
    link: Count
    received: Count
    ordered: Count
    hold_s: Seconds = 0.0


class LoopEvents(Response, frozen=True):
    """As many events as fit into a reply, in order. ``has_printed``: the node keeps lines of the
    loop that it has neither shown nor sent."""

    events: tuple[LoopEvent, ...]
    has_printed: bool = False


class GetLoopData(ClientRequest, frozen=True):
    """Ask for up to ``length_bytes`` of large results.
    -> LoopData, LinkCleared, LoopOver, NoJob"""

    job_id: str
    name: DataName
    offset: Count
    length_bytes: Count


class AwaitLoopAnswers(ClientRequest, frozen=True):
    """End a loop, and wait a moment until the node has stored its answers. -> Done, Busy"""

    job_id: str


class LoopData(Response, frozen=True):
    data: bytes
