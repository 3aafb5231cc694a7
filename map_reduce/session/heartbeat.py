"""Signals to a node that this script is alive (``docs/decisions/0062-absent-scripts.md``)."""

from __future__ import annotations

import math
import time
from contextlib import suppress

from map_reduce.dht.transport import Posted
from map_reduce.dht.transport.peers import Peers
from map_reduce.errors import ClusterError
from map_reduce.messages.base import Message
from map_reduce.messages.identifiers import Member

LIVENESS_RENEW_S = 60.0
"""Interval for resending the liveness request, since a network can silently drop a connection."""

FINAL_RESPONSE_S_MAX = 0.5

SEND_S_MAX = 5.0


class LivenessRequest:
    """Keeps a request open on a node, to signal that the script is alive.

    No thread waits for the response, so no timeout can close the connection while the script is
    suspended or holds the GIL.
    """

    def __init__(self, peers: Peers, member: Member, message: Message) -> None:
        self._peers = peers
        self._address = member.address
        self._message = message
        self._posted: Posted | None = None
        self._posted_s = -math.inf

    def renew(self) -> bool:
        """Renew the liveness request if it is due, and return whether a request is open.

        Renewing requires an idle connection.
        """
        if time.monotonic() - self._posted_s > LIVENESS_RENEW_S and (
            posted := self._peers.post(self._address, self._message, SEND_S_MAX)
        ):
            self.drop()
            self._posted, self._posted_s = posted, time.monotonic()
        return self._posted is not None

    def await_response(self) -> None:
        """Read the liveness response when a loop finishes, so that the connection can be reused."""
        if (posted := self._posted) is not None:
            self._posted = None
            posted.deadline = time.monotonic() + FINAL_RESPONSE_S_MAX
            # If the read fails, the connection is closed instead of being reused.
            with suppress(ClusterError):
                posted.read()

    def drop(self) -> None:
        if (posted := self._posted) is not None:
            self._posted = None
            posted.drop()
