"""Runs the ring protocol on a real node, using a lock and a transport.

:class:`RingService` owns the ``RingMember``. Each step of a procedure and each request handler runs
under the service's lock, which is never held during a request to a peer. Maintenance runs in a
single loop, so a member has at most one operation in flight, as the protocol requires. Lookups are
read-only, and can run in any thread.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Sequence
from typing import TypeVar

from map_reduce.dht.ring.member import RingMember
from map_reduce.dht.transport import Clock, Procedure
from map_reduce.dht.transport.peers import Peers, perform
from map_reduce.errors import ClusterError, MapReduceError
from map_reduce.messages import Message
from map_reduce.messages.identifiers import Address, Identifier, Member
from map_reduce.messages.timeouts import HANDSHAKE_TIMEOUT_S

log = logging.getLogger(__name__)

T = TypeVar("T")

JOIN_S_MAX = 10.0
JOIN_RETRY_S = 0.3

SLOW_JOIN_S_MAX = 60.0
"""Time limit for joining a ring whose members accept connections but respond slowly.

This happens when many nodes start at the same time.
"""


class RingService:
    """A thread-safe wrapper that runs a ``RingMember`` over real connections.

    Args:
        interval_s: seconds between maintenance rounds, once the neighbours have settled.
    """

    def __init__(
        self, member: RingMember, peers: Peers, clock: Clock, *, interval_s: float
    ) -> None:
        self._member = member
        self._peers = peers
        self._clock = clock
        self._interval_s = interval_s
        self._lock = threading.Lock()
        self._closing = threading.Event()
        member.on_death = lambda dead: log.info("%s is considered dead", dead)

    def handle(self, message: Message, sender: Member | None) -> Message | None:
        """Return the response to a ring protocol message, or None for any other message."""
        with self._lock:
            if sender is not None:
                self._member.record_contact(sender)
            return self._member.handle(message, sender)

    def view(self) -> tuple[Member | None, tuple[Member, ...]]:
        """Return this node's current predecessor and successors."""
        with self._lock:
            return self._member.predecessor, self._member.successors

    def members(self) -> tuple[Member, ...] | None:
        """Return all known members of the ring, or None if this node cannot know all of them."""
        with self._lock:
            return self._member.members()

    def cut_off_message(self) -> str:
        """Return instructions for the operator if this node is cut off, or an empty string."""
        with self._lock:
            return self._member.cut_off_message

    def has_left(self, member: Member) -> bool:
        """Return whether the member is known to have left gracefully, as opposed to dying."""
        with self._lock:
            return self._member.acquaintances.members.has_left(member)

    def create(self, seeds: Sequence[Address] = ()) -> None:
        """Start a new ring, and periodically check whether ``seeds`` belong to a different one."""
        with self._lock:
            self._member.create()
            self._member.acquaintances.remember_seeds(seeds)

    def remember_seeds(self, seeds: Sequence[Address]) -> None:
        """Add addresses to check periodically for a separate ring that this ring can merge with."""
        with self._lock:
            self._member.acquaintances.remember_seeds(seeds)

    def join(self, seeds: Sequence[Address]) -> None:
        """Join the ring that one of ``seeds`` belongs to, retrying failures for 10 seconds.

        If members respond slowly, each retry doubles the request timeout, and the node keeps trying
        for a minute.

        Raises:
            ClusterError: the node could not join.
        """
        started_s = self._clock.now_s()
        limit_s = JOIN_S_MAX
        timeout_s = self._peers.timeout_s
        while True:
            overdue_at_s = self._peers.overdue_at_s
            try:
                self._run_procedure(self._member.join(seeds), timeout_s)
                # Stabilize right away, so that other members see this node immediately.
                self._run_procedure(self._member.stabilize())
                return
            except ClusterError as error:
                if self._peers.overdue_at_s > overdue_at_s:
                    limit_s = SLOW_JOIN_S_MAX
                    timeout_s = max(timeout_s, min(2 * timeout_s, HANDSHAKE_TIMEOUT_S))
                if self._clock.now_s() - started_s > limit_s or self._closing.is_set():
                    raise
                log.info("cannot join the ring yet: %s", error)
            self._closing.wait(JOIN_RETRY_S)

    def leave(self) -> None:
        """Leave the ring and notify the neighbours. Unreachable ones detect the departure later."""
        self._closing.set()
        try:
            self._run_procedure(self._member.leave())
        except MapReduceError as error:
            log.info("left the ring, but some nodes could not be notified: %s", error)

    def locate(self, target: Identifier) -> tuple[Member, ...]:
        """Return the owner of a ring position, followed by the owner's successors.

        Raises:
            Unreachable: no node that knows the owner responds.
        """
        return perform(self._member.lookup(target), self._peers.ask, self._lock)

    def maintain(self) -> None:
        """Run one round of ring maintenance. Only one thread may call this method."""
        self._run_procedure(self._member.maintain())

    def pause_s(self) -> float:
        """Return the delay until the next round, which is shorter while neighbours are changing."""
        with self._lock:
            return self._member.pause_s(self._interval_s)

    def _run_procedure(self, procedure: Procedure[T], timeout_s: float = 0.0) -> T:
        """Run a ring procedure with a fixed request timeout.

        The timeout is not extended when this node is busy, because the maintenance loop must keep
        running, and a slow peer proves that it is alive through its own requests.
        """
        timeout_s = timeout_s or self._peers.timeout_s
        return perform(procedure, lambda ask: self._peers.ask(ask, timeout_s), self._lock)
