"""Fetches the history entries that this node has missed from other nodes.

The master sends a job's entry with the end of the job, which every node receives anyway. A node
that was away or is new asks, one after another, the members at the distances 1, 2, 4, 8 … from it,
as in Chord. So an entry reaches all n nodes in about log n rounds.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from map_reduce.dht.transport import Ask, Procedure
from map_reduce.dht.transport.peers import Peers, perform
from map_reduce.errors import ClusterError, Refused
from map_reduce.messages import PAST_LINES_MAX, GetPastJobs, NewPastJobs, PastJobIds, PastJobs
from map_reduce.messages.identifiers import Member
from map_reduce.scheduling.history.store import History
from map_reduce.scheduling.jobs.events import NodeSlots

log = logging.getLogger("map_reduce.jobs.history.gossip")


NEWS_S, NEWS_SOON_S = 10.0, 0.5
"""The pauses between questions. The second applies while nodes have news or were never asked."""


class HistoryGossip:
    """Fetches other nodes' history, a step at a time. ``pause_s``: when to take the next step."""

    def __init__(
        self, history: History, peers: Peers, nodes: Callable[[], Sequence[NodeSlots]]
    ) -> None:
        self.pause_s = NEWS_SOON_S
        self._history = history
        self._peers = peers
        self._nodes = nodes
        self._cursors: dict[Member, GossipCursor] = {}
        self._round = 0

    def step(self) -> None:
        """Ask the next node. If it does not answer, its neighbours deal with that."""
        self.pause_s = NEWS_S
        others = [*fingers(self._peers.member, [node.member for node in self._nodes()])]
        self._cursors = {peer: cursor for peer, cursor in self._cursors.items() if peer in others}
        if not others:
            self.pause_s = NEWS_SOON_S  # this node may have just joined
            return
        self._round += 1
        peer = others[self._round % len(others)]
        cursor = self._cursors.get(peer, GossipCursor())
        try:
            news = perform(fetch_missed(peer, cursor, self._history.knows), self._peers.ask)
        except ClusterError as error:
            log.info("%s did not send its past jobs: %s", peer.address, error)
            return
        self._history.add(news.lines)
        self._cursors[peer] = news.cursor
        if news.cursor != cursor or len(self._cursors) < len(others):
            self.pause_s = NEWS_SOON_S


class GossipCursor(NamedTuple):
    """How far this node has read another node's history.

    Attributes:
        life: identifies the other node's process, whose numbers begin anew after a restart.
        upto: the number of the last entry that was read.
    """

    life: int = 0
    upto: int = 0


class MissedEntries(NamedTuple):
    """A node's answer: lines about jobs that were unknown here, and where to continue."""

    lines: tuple[bytes, ...]
    cursor: GossipCursor


def fingers(me: Member, members: Sequence[Member]) -> Iterator[Member]:
    """The members at the distances 1, 2, 4 … from this one on the ring."""
    ring = sorted({me, *members}, key=lambda member: (member.identifier, member))
    place = ring.index(me)
    distance = 1
    while distance < len(ring):
        yield ring[(place + distance) % len(ring)]
        distance *= 2


def fetch_missed(
    peer: Member, cursor: GossipCursor, knows: Callable[[str], bool]
) -> Procedure[MissedEntries]:
    """Ask a node for ended jobs that are unknown here, in batches.

    Raises:
        ClusterError: the node does not answer, or refuses.
    """
    reply = yield Ask(peer, NewPastJobs(*cursor))
    if not isinstance(reply, PastJobIds):
        raise Refused(f"{peer} did not say which jobs have ended: {reply}")
    wanted = [job_id for job_id in reply.job_ids if not knows(job_id)]
    lines: list[bytes] = []
    for first in range(0, len(wanted), PAST_LINES_MAX):
        entries = yield Ask(peer, GetPastJobs(tuple(wanted[first : first + PAST_LINES_MAX])))
        if not isinstance(entries, PastJobs):
            raise Refused(f"{peer} did not list the jobs that it knows: {entries}")
        lines += entries.lines
    return MissedEntries(tuple(lines), GossipCursor(reply.life, reply.upto))
