"""Defines the effects that all protocols yield to ask other nodes or to wait.

A *procedure* is a part of a protocol, written as a generator that never blocks. It yields an
*effect*, a value that says what has to be done, and is sent the result or thrown the error::

    def stabilize(self) -> Procedure[None]:
        try:
            view = yield Ask(self.successors.first, GetNeighbours())
        except Unreachable:
            ...

A *driver* executes the effects: on a node with threads and a transport, in the simulators in
virtual time. So the simulators run the same code as a node. Blocks, records and jobs add effects of
their own (``dht/blocks/effects.py``, ``dht/records/effects.py``, ``scheduling/effects.py``).

The code between two yields is atomic: the driver prevents all other access to the state. The
published proof of the ring and the simulator use the same granularity. A driver executes one effect
of a procedure at a time, and holds no lock meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple, Protocol, TypeVar

import msgspec

from map_reduce.errors import ClusterError, ProtocolError, Refused
from map_reduce.messages import Busy, Message, No
from map_reduce.messages.identifiers import Address, Member

T = TypeVar("T")
E = TypeVar("E")
F = TypeVar("F")

NOT_SHARED: AbstractContextManager[object] = nullcontext()
"""Stands in for the lock of state that no other code uses."""


class Ask(msgspec.Struct, frozen=True):
    """Send ``message`` to ``peer``, and resume with the reply.

    Raises Unreachable if no reply comes in time, and NotListening if the peer's process has ended.

    Attributes:
        kinds: if not empty, a reply of any other kind raises the error of :func:`refusal`.
    """

    peer: Member | Address
    message: Message
    kinds: tuple[type[Message], ...] = ()

    @property
    def address(self) -> Address:
        return self.peer.address if isinstance(self.peer, Member) else self.peer

    def accepts(self, reply: object) -> bool:
        """Whether the procedure is resumed with this reply, and not with an error."""
        return not self.kinds or isinstance(reply, self.kinds)


def never_enough(replies: dict[Any, Message]) -> bool:
    """Keep waiting until all peers have answered or the time is over."""
    return False


class AskAll(NamedTuple):
    """Send each peer its message, all at the same time, and resume with the replies by peer.

    The procedure resumes as soon as the replies are enough, all peers have answered, or the time is
    over. Peers that did not answer are missing from the replies, so no error is ever raised. Later
    replies are dropped; messages that were sent are not taken back.

    Attributes:
        messages: the message for each peer, which is a Member or a Replica.
        timeout_s: how long to wait; None means the driver's time for one request.
        enough: returns whether the replies so far suffice. It is quick and changes nothing.
    """

    messages: Mapping[Any, Message]
    timeout_s: float | None = None
    enough: Callable[[dict[Any, Message]], bool] = never_enough


class WakeEvent(Protocol):
    """Ends a :class:`Sleep` early. A ``threading.Event`` is one."""

    def wait(self, timeout: float) -> bool: ...


class Sleep(NamedTuple):
    """Resume after ``seconds``. On a real node, resume as soon as ``until`` is set."""

    seconds: float
    until: WakeEvent | None = None


Procedure = Generator[Ask, Message, T]
"""A procedure that only asks one peer at a time."""


def refusal(ask: Ask, reply: Message) -> ClusterError:
    """Return the error for a reply of a kind that the asker cannot use: Refused for No and Busy,
    and ProtocolError for one that makes no sense."""
    request = type(ask.message).__name__
    if isinstance(reply, No):
        return Refused(f"{ask.address} refused {request}: {reply.reason}")
    if isinstance(reply, Busy):
        return Refused(f"{ask.address} is busy and did not accept {request}")
    return ProtocolError(f"{ask.address} answered {request} with {type(reply).__name__}")


def translated(
    procedure: Generator[E, Any, T],
    translate: Callable[[E], Generator[F, Any, object]],
    atomically: AbstractContextManager[object] = NOT_SHARED,
) -> Generator[F, Any, T]:
    """Run a procedure to its end, replacing each of its effects by those that ``translate`` yields.

    This is ``peers.perform`` for a caller that is itself a procedure of another driver.
    """
    reply: object = None
    error: Exception | None = None
    while True:
        with atomically:
            try:
                effect = procedure.send(reply) if error is None else procedure.throw(error)
            except StopIteration as end:
                result: T = end.value
                return result
        reply = None
        error = None
        try:
            reply = yield from translate(effect)
        except Exception as failure:  # noqa: BLE001  # the procedure handles it
            error = failure
