"""Defines the effects that all protocols yield to query other nodes or to wait.

A *procedure* is a part of a protocol, written as a generator that never blocks. It yields an
*effect*, which is a value that describes an I/O operation. The operation's result is then sent into
the generator, or its exception is thrown into it::

    def stabilize(self) -> Procedure[None]:
        try:
            view = yield Ask(self.successors.first, GetNeighbours())
        except Unreachable:
            ...

A *driver* executes the effects. A real node's driver uses threads and a transport, and a
simulator's driver uses virtual time, so the simulators run the same code as a node. Blocks, records
and jobs define further effects (``dht/blocks/effects.py``, ``dht/records/effects.py``,
``scheduling/effects.py``).

The code between two yields is atomic, because the driver prevents all other access to the state.
The published correctness proof of the ring and the simulator assume the same granularity. A driver
executes a procedure's effects one at a time, and holds no lock while it does so.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple, Protocol, TypeVar

import msgspec

from map_reduce.errors import ClusterError, ProtocolError, Refused
from map_reduce.messages import Busy, Message, Rejected
from map_reduce.messages.identifiers import Address, Member

T = TypeVar("T")
E = TypeVar("E")
F = TypeVar("F")

NOT_SHARED: AbstractContextManager[object] = nullcontext()
"""A no-op lock, for state that is not shared with other code."""


class Ask(msgspec.Struct, frozen=True):
    """An effect that sends ``message`` to ``peer``, and resumes the procedure with the reply.

    Raises Unreachable on a timeout, and NotListening if the peer's process has exited.

    Attributes:
        kinds: the expected reply types. Unless this is empty, a reply of any other type raises the
            error that :func:`refusal` returns.
    """

    peer: Member | Address
    message: Message
    kinds: tuple[type[Message], ...] = ()

    @property
    def address(self) -> Address:
        return self.peer.address if isinstance(self.peer, Member) else self.peer

    def accepts(self, reply: object) -> bool:
        """Return whether the reply has an expected type. Otherwise, the procedure gets an error."""
        return not self.kinds or isinstance(reply, self.kinds)


def wait_for_all_replies(replies: dict[Any, Message]) -> bool:
    """Return False, so that :class:`AskAll` waits for all replies or for its timeout."""
    return False


class AskAll(NamedTuple):
    """An effect that sends messages to several peers concurrently, and returns the replies by peer.

    The procedure resumes as soon as there are enough replies, all peers have replied, or the
    timeout expires. Peers that did not reply are omitted from the result, so this effect never
    raises an error. Late replies are discarded, and messages that were already sent are not
    cancelled.

    Attributes:
        messages: the message for each peer, which is a Member or a Replica.
        timeout_s: how long to wait. None means the driver's request timeout.
        enough: returns whether the replies so far suffice. It must be fast and have no side
            effects.
    """

    messages: Mapping[Any, Message]
    timeout_s: float | None = None
    enough: Callable[[dict[Any, Message]], bool] = wait_for_all_replies


class WakeEvent(Protocol):
    """An event that interrupts a :class:`Sleep`, such as a ``threading.Event``."""

    def wait(self, timeout: float) -> bool: ...


class Sleep(NamedTuple):
    """An effect that waits for ``seconds``, or on a real node until ``until`` is set."""

    seconds: float
    until: WakeEvent | None = None


Procedure = Generator[Ask, Message, T]
"""A procedure whose only effect is a request to a single peer."""


def refusal(ask: Ask, reply: Message) -> ClusterError:
    """Return the exception for a reply of an unexpected type.

    Rejected and Busy become Refused. Any other type becomes ProtocolError.
    """
    request = type(ask.message).__name__
    if isinstance(reply, Rejected):
        return Refused(f"{ask.address} refused {request}: {reply.reason}")
    if isinstance(reply, Busy):
        return Refused(f"{ask.address} is busy and did not accept {request}")
    return ProtocolError(f"{ask.address} answered {request} with {type(reply).__name__}")


def translate_effects(
    procedure: Generator[E, Any, T],
    translate: Callable[[E], Generator[F, Any, object]],
    atomically: AbstractContextManager[object] = NOT_SHARED,
) -> Generator[F, Any, T]:
    """Run a procedure to completion, and pass each of its effects through ``translate``.

    This is the equivalent of ``peers.perform`` for a caller that is itself a procedure, under
    another driver.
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
        except Exception as failure:  # noqa: BLE001
            # The exception is thrown into the procedure on the next iteration.
            error = failure
