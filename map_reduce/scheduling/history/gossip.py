"""Fetches the history entries that this node has missed from other nodes.

The master includes a job's entry in the message that announces its outcome, which every node
receives anyway. A node that is new or was offline polls the members at distances 1, 2, 4, 8 … in
turn, as in Chord, so an entry spreads to all n nodes in about log n rounds.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from map_reduce.dht.transport import Ask, Procedure
from map_reduce.dht.transport.peers import Peers, perform
from map_reduce.errors import ClusterError, Refused
from map_reduce.messages import PAST_LINES_MAX, GetNewPastJobIds, GetPastJobs, PastJobIds, PastJobs
from map_reduce.messages.identifiers import Member
from map_reduce.scheduling.history.store import History
from map_reduce.scheduling.jobs.events import NodeSlots

log = logging.getLogger(__name__)


POLL_S, FAST_POLL_S = 10.0, 0.5
"""Polling intervals. The short one applies while peers have new entries or were never polled."""


class HistoryGossip:
    """Polls other nodes for history entries. ``pause_s`` is the delay until the next step."""

    def __init__(
        self, history: History, peers: Peers, nodes: Callable[[], Sequence[NodeSlots]]
    ) -> None:
        self.pause_s = FAST_POLL_S
        self._history = history
        self._peers = peers
        self._nodes = nodes
        self._cursors: dict[Member, GossipCursor] = {}
        self._round = 0

    def step(self) -> None:
        """Poll the next peer. Detecting an unresponsive peer is left to its ring neighbours."""
        self.pause_s = POLL_S
        others = [*fingers(self._peers.member, [node.member for node in self._nodes()])]
        self._cursors = {peer: cursor for peer, cursor in self._cursors.items() if peer in others}
        if not others:
            # This node may have just joined the ring, so try again soon.
            self.pause_s = FAST_POLL_S
            return
        self._round += 1
        peer = others[self._round % len(others)]
        cursor = self._cursors.get(peer, GossipCursor())
        try:
            news = perform(
                fetch_missed(peer, cursor, self._history.has_final_outcome), self._peers.ask
            )
        except ClusterError as error:
            log.info("%s did not send its job history: %s", peer.address, error)
            return
        self._history.add(news.lines)
        self._cursors[peer] = news.cursor
        if news.cursor != cursor or len(self._cursors) < len(others):
            self.pause_s = FAST_POLL_S


class GossipCursor(NamedTuple):
    """The position up to which this node has read another node's history.

    Attributes:
        incarnation: identifies the other node's process, whose sequence numbers reset when it
            restarts.
        upto: the sequence number of the last entry that was read.
    """

    incarnation: int = 0
    upto: int = 0


class MissedEntries(NamedTuple):
    """The history lines that a peer had and this node did not, and the cursor to resume from."""

    lines: tuple[bytes, ...]
    cursor: GossipCursor


def fingers(me: Member, members: Sequence[Member]) -> Iterator[Member]:
    """Yield the members at distances 1, 2, 4 … from ``me`` on the ring."""
    ring = sorted({me, *members}, key=lambda member: (member.identifier, member))
    position = ring.index(me)
    distance = 1
    while distance < len(ring):
        yield ring[(position + distance) % len(ring)]
        distance *= 2


def fetch_missed(
    peer: Member, cursor: GossipCursor, knows: Callable[[str], bool]
) -> Procedure[MissedEntries]:
    """Fetch the history entries that this node is missing from a peer, in batches.

    Raises:
        ClusterError: the peer did not respond, or rejected a request.
    """
    reply = yield Ask(peer, GetNewPastJobIds(*cursor))
    if not isinstance(reply, PastJobIds):
        raise Refused(f"{peer} did not say which jobs have ended: {reply}")
    wanted = [job_id for job_id in reply.job_ids if not knows(job_id)]
    lines: list[bytes] = []
    for first in range(0, len(wanted), PAST_LINES_MAX):
        entries = yield Ask(peer, GetPastJobs(tuple(wanted[first : first + PAST_LINES_MAX])))
        if not isinstance(entries, PastJobs):
            raise Refused(f"{peer} did not list the jobs that it knows: {entries}")
        lines += entries.lines
    return MissedEntries(tuple(lines), GossipCursor(reply.incarnation, reply.upto))
