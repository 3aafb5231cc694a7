"""Shows a node that this script exists (``docs/decisions/0062-absent-scripts.md``)."""

from __future__ import annotations

import math
import time
from contextlib import suppress

from map_reduce.dht.transport import Posted
from map_reduce.dht.transport.peers import Peers
from map_reduce.errors import ClusterError
from map_reduce.messages.base import Message
from map_reduce.messages.identifiers import Member

ATTEND_S = 60.0
"""How often a script attends anew, since a network can lose the connection unnoticed."""

ATTEND_END_S_MAX = 0.5

SEND_S_MAX = 5.0


class Attendance:
    """Keeps a held request open at a node. No thread waits for its answer, so no timeout
    closes its connection while the script is stopped, or holds the GIL."""

    def __init__(self, peers: Peers, member: Member, message: Message) -> None:
        self._peers = peers
        self._address = member.address
        self._message = message
        self._posted: Posted | None = None
        self._posted_s = -math.inf

    def renew(self) -> bool:
        """Send the request if it is due, over an idle connection. Returns whether one is open."""
        if time.monotonic() - self._posted_s > ATTEND_S and (
            posted := self._peers.post(self._address, self._message, SEND_S_MAX)
        ):
            self.drop()
            self._posted, self._posted_s = posted, time.monotonic()
        return self._posted is not None

    def await_answer(self) -> None:
        """After the end of the loop, read the answer, so that the next loop has the connection."""
        if (posted := self._posted) is not None:
            self._posted, posted.deadline = None, time.monotonic() + ATTEND_END_S_MAX
            with suppress(ClusterError):  # then the connection is closed
                posted.read()

    def drop(self) -> None:
        if (posted := self._posted) is not None:
            self._posted = None
            posted.drop()
