"""Provides the transport for an embedded node, which uses no network."""

from __future__ import annotations

from collections.abc import Sequence

from map_reduce.dht.transport import Handler, ToHold
from map_reduce.errors import NotListening
from map_reduce.messages import Message, Request
from map_reduce.messages.identifiers import Address


class StandaloneTransport:
    """A ``Transport`` for a node that other processes cannot reach.

    The node handles its own requests and its client's requests in-process.
    """

    def listen(self, address: Address) -> Address:
        return address

    def serve(self, handler: Handler, to_hold: ToHold | None = None) -> None:
        """Do nothing, because this transport never receives requests."""

    def call(self, peer: Address, request: Request, timeout_s: float) -> Message:
        raise NotListening(f"{peer}: this node has no connections to others")

    def call_series(self, peer: Address, requests: Sequence[Request], *_: object) -> list[Message]:
        return [self.call(peer, request, 0.0) for request in requests]

    def post(self, peer: Address, request: Request, timeout_s: float) -> None:
        """Return None without sending anything, because there are no other nodes."""

    def close(self) -> None:
        """Do nothing, because there are no connections to close."""
