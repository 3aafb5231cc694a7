"""The transport of a node in a script."""

from __future__ import annotations

from collections.abc import Sequence

from map_reduce.dht.transport import Handler, ToHold
from map_reduce.errors import NotListening
from map_reduce.messages import Message, Request
from map_reduce.messages.identifiers import Address


class StandaloneTransport:
    """The ``Transport`` port for a node that nobody else can reach. The node answers its own
    requests and those of its client by itself."""

    def listen(self, address: Address) -> Address:
        return address

    def serve(self, handler: Handler, to_hold: ToHold | None = None) -> None:
        """Do nothing: no request can arrive."""

    def call(self, peer: Address, request: Request, timeout_s: float) -> Message:
        raise NotListening(f"{peer}: this node has no connections to others")

    def call_series(self, peer: Address, requests: Sequence[Request], *_: object) -> list[Message]:
        return [self.call(peer, request, 0.0) for request in requests]

    def post(self, peer: Address, request: Request, timeout_s: float) -> None:
        """Do nothing: there is no other node."""

    def close(self) -> None:
        """Do nothing: there are no connections."""
