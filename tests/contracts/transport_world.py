"""Transport factories for the contract tests."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from map_reduce.dht.transport import Handler, ToHold, Transport
from map_reduce.messages import Message, Request
from map_reduce.messages.identifiers import Address, Member

WAIT_S = 30.0  # The timeout for calls that should return immediately.
ALICE = Member(Address("127.0.0.1", 1), 7)


@dataclass
class World:
    """Creates and closes the transports of one implementation."""

    make: Callable[[], Transport]
    anywhere: Address  # Listening on this address selects a free port.
    made: list[Transport] = field(default_factory=list)

    def transport(self) -> Transport:
        self.made.append(self.make())
        return self.made[-1]

    def node(
        self, handler: Handler, address: Address | None = None, to_hold: ToHold | None = None
    ) -> tuple[Transport, Address]:
        transport = self.transport()
        where = transport.listen(address or self.anywhere)
        transport.serve(handler, to_hold)
        return transport, where


def ask(body: Message) -> Request:
    return Request("a cluster", ALICE, body)
