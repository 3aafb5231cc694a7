"""Fetches the history entries that this node has missed from other nodes.

The master sends a job's entry with the end of the job, which every node receives anyway. A node
that was away or is new asks, one after another, the members at the distances 1, 2, 4, 8 … from it,
as in Chord. So an entry reaches all n nodes in about log n rounds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from map_reduce.errors import ClusterError, Refused
from map_reduce.jobs.history.store import History
from map_reduce.jobs.scheduling.events import NodeSlots
from map_reduce.messages import PAST_LINES_MAX, GetPastJobs, NewPastJobs, PastJobIds, PastJobs
from map_reduce.messages.identifiers import Member
from map_reduce.transport import Ask, Procedure
from map_reduce.transport.peers import Peers, perform
from map_reduce.util.lazy import Log

log = Log(__name__)


NEWS_S, NEWS_SOON_S = 10.0, 0.5
"""The pauses between questions. The second applies while nodes have news or were never asked."""


class Hearsay:
    """Fetches other nodes' history, a step at a time. ``pause_s``: when to take the next step."""

    def __init__(
        self, history: History, peers: Peers, nodes: Callable[[], Sequence[NodeSlots]]
    ) -> None:
        self.pause_s = NEWS_SOON_S
        self._history = history
        self._peers = peers
        self._nodes = nodes
        self._heard: dict[Member, Heard] = {}
        self._turn = 0

    def step(self) -> None:
        """Ask the next node. If it does not answer, its neighbours deal with that."""
        self.pause_s = NEWS_S
        others = [*fingers(self._peers.member, [node.member for node in self._nodes()])]
        self._heard = {peer: heard for peer, heard in self._heard.items() if peer in others}
        if not others:
            self.pause_s = NEWS_SOON_S  # this node may have just joined
            return
        self._turn += 1
        peer = others[self._turn % len(others)]
        heard = self._heard.get(peer, Heard())
        try:
            news = perform(news_from(peer, heard, self._history.knows), self._peers.ask)
        except ClusterError as error:
            log.info("%s did not send its past jobs: %s", peer.address, error)
            return
        self._history.add(news.lines)
        self._heard[peer] = news.heard
        if news.heard != heard or len(self._heard) < len(others):
            self.pause_s = NEWS_SOON_S


class Heard(NamedTuple):
    """How far this node knows another node's news."""

    life: int = 0
    upto: int = 0


class News(NamedTuple):
    """What a node has sent: lines about jobs that were unknown here, and where to continue."""

    lines: tuple[bytes, ...]
    heard: Heard


def fingers(me: Member, members: Sequence[Member]) -> Iterator[Member]:
    """The members at the distances 1, 2, 4 … from this one on the ring."""
    ring = sorted({me, *members}, key=lambda member: (member.identifier, member))
    place, far = ring.index(me), 1
    while far < len(ring):
        yield ring[(place + far) % len(ring)]
        far *= 2


def news_from(peer: Member, heard: Heard, knows: Callable[[str], bool]) -> Procedure[News]:
    """Ask a node for ended jobs that are unknown here, in batches.

    Raises:
        ClusterError: the node does not answer, or refuses.
    """
    reply = yield Ask(peer, NewPastJobs(*heard))
    if not isinstance(reply, PastJobIds):
        raise Refused(f"{peer} did not say which jobs have ended: {reply}")
    wanted = [job_id for job_id in reply.job_ids if not knows(job_id)]
    lines: list[bytes] = []
    for first in range(0, len(wanted), PAST_LINES_MAX):
        told = yield Ask(peer, GetPastJobs(tuple(wanted[first : first + PAST_LINES_MAX])))
        if not isinstance(told, PastJobs):
            raise Refused(f"{peer} did not list the jobs that it knows: {told}")
        lines += told.lines
    return News(tuple(lines), Heard(reply.life, reply.upto))
