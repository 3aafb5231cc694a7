"""Run the ring's protocol on a real node, with a lock and a transport.

:class:`RingService` owns the RingMember: each step of a procedure and each answer runs under its
lock, and the lock is never held while a peer is asked. Maintenance is one loop, so a member has at
most one operation in flight, as the protocol demands. Lookups only read and can run in any thread.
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
from map_reduce.messages.timeouts import GREETING_S_MAX

log = logging.getLogger("map_reduce.ring.service")

T = TypeVar("T")

JOIN_S_MAX = 10.0
JOIN_RETRY_S = 0.3

SLOW_JOIN_S_MAX = 60.0
"""The limit if members accept connections but answer too late, as when many nodes start at once."""


class RingService:
    """Runs one RingMember.

    Args:
        interval_s: between two rounds of maintenance, once the neighbours have settled.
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
        """The member's immediate answer; None if the message does not belong to the ring."""
        with self._lock:
            if sender is not None:
                self._member.heard_from(sender)
            return self._member.handle(message, sender)

    def view(self) -> tuple[Member | None, tuple[Member, ...]]:
        """The current predecessor and successors."""
        with self._lock:
            return self._member.predecessor, self._member.successors

    def members(self) -> tuple[Member, ...] | None:
        """All members that this one knows of; None if it cannot know all."""
        with self._lock:
            return self._member.members()

    def why_cut_off(self) -> str:
        """What people should know and do if this node is cut off; otherwise ""."""
        with self._lock:
            return self._member.why_cut_off

    def has_left(self, member: Member) -> bool:
        """Whether this node has heard that the member left in order; otherwise it died."""
        with self._lock:
            return self._member.acquaintances.members.has_left(member)

    def create(self, seeds: Sequence[Address] = ()) -> None:
        """Begin a ring; regularly ask ``seeds`` whether they are in another one."""
        with self._lock:
            self._member.create()
            self._member.acquaintances.remember_seeds(seeds)

    def remember_seeds(self, seeds: Sequence[Address]) -> None:
        """Regularly ask these, too, whether they are in another ring."""
        with self._lock:
            self._member.acquaintances.remember_seeds(seeds)

    def join(self, seeds: Sequence[Address]) -> None:
        """Join the ring of one of ``seeds``; failures that can pass are retried for 10 seconds.

        If members are slow, each try waits twice as long for them, and the node tries for a minute.

        Raises:
            ClusterError: why the node could not join.
        """
        began_s = self._clock.now_s()
        limit_s = JOIN_S_MAX
        timeout_s = self._peers.timeout_s
        while True:
            overdue_at_s = self._peers.overdue_at_s
            try:
                self._run_procedure(self._member.join(seeds), timeout_s)
                self._run_procedure(
                    self._member.stabilize()
                )  # so that others see this node at once
                return
            except ClusterError as error:
                if self._peers.overdue_at_s > overdue_at_s:
                    limit_s = SLOW_JOIN_S_MAX
                    timeout_s = max(timeout_s, min(2 * timeout_s, GREETING_S_MAX))
                if self._clock.now_s() - began_s > limit_s or self._closing.is_set():
                    raise
                log.info("not joined yet: %s", error)
            self._closing.wait(JOIN_RETRY_S)

    def leave(self) -> None:
        """Tell the neighbours; those that cannot be told find out by themselves."""
        self._closing.set()
        try:
            self._run_procedure(self._member.leave())
        except MapReduceError as error:
            log.info("left the ring, but some nodes could not be notified: %s", error)

    def locate(self, target: Identifier) -> tuple[Member, ...]:
        """The owner of a place on the ring, and its successors.

        Raises:
            Unreachable: no node that knows the owner answers.
        """
        return perform(self._member.lookup(target), self._peers.ask, self._lock)

    def maintain(self) -> None:
        """Run one round of the protocol. Only one thread calls this."""
        self._run_procedure(self._member.maintain())

    def pause_s(self) -> float:
        """Seconds to wait until the next round: fewer while the neighbours change."""
        with self._lock:
            return self._member.pause_s(self._interval_s)

    def _run_procedure(self, procedure: Procedure[T], timeout_s: float = 0.0) -> T:
        """Run a procedure. Its requests get the usual timeout even if this node is busy: the loop
        must go on, and a slow peer shows life by its own requests."""
        timeout_s = timeout_s or self._peers.timeout_s
        return perform(procedure, lambda ask: self._peers.ask(ask, timeout_s), self._lock)
