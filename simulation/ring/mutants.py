"""Mutants of the ring protocol, each of which omits one rule.

A judge that never reports a violation proves nothing, so the tests use these mutants to show that
the judge detects bugs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from map_reduce.dht.ring.failure_detector import FailureDetector
from map_reduce.dht.ring.member import RingMember
from map_reduce.dht.transport import Procedure
from map_reduce.messages import Done, Message, Sighting
from map_reduce.messages.identifiers import Member, in_open_arc


class UntruncatedLists(RingMember):
    """A mutant whose successor list wraps past its owner, as in the published protocol."""

    def _build_successor_list(self, head: Member, rest: Sequence[Member]) -> tuple[Member, ...]:
        return (head, *rest)[: self._successors_max]


class AdoptsUnasked(RingMember):
    """A mutant that adopts its successor's predecessor without querying it (Chord, 2001)."""

    def _adopt(self, nearer: Member) -> Procedure[bool]:
        self.successors = self._build_successor_list(nearer, self.successors)
        yield from self._notify_successor()
        return True


class KeepsDeadPredecessor(RingMember):
    """A mutant that never replaces a dead predecessor with a more distant notifier."""

    def _rectify(self, notifier: Member) -> Message:
        if self.predecessor is None or in_open_arc(
            self.predecessor.identifier, notifier.identifier, self.me.identifier
        ):
            return super()._rectify(notifier)
        return Done()


class DeadAfterOneFailure(RingMember):
    """A mutant that considers a peer dead after a single failed request."""

    def is_believed_dead(self, member: Member) -> bool:
        return member in self._failed or super().is_believed_dead(member)

    @property
    def _failed(self) -> set[Member]:
        failed: set[Member] = self.__dict__.setdefault("_failed_members", set())
        return failed

    def failed(self, member: Member, error: Exception | None = None) -> None:
        self._failed.add(member)

    def record_contact(self, member: Member) -> None:
        self._failed.discard(member)


class NoViewCandidates(RingMember):
    """A mutant that never takes successor candidates from its membership view."""

    def _find_successor_candidate(self) -> Member | None:
        return None


class NeverBusy(RingMember):
    """A mutant that sends its successor list to peers even while it is updating that list."""

    def handle(self, message: Message, sender: Member | None = None) -> Message | None:
        stabilizing = self._stabilizing
        self._stabilizing = False
        reply = super().handle(message, sender)
        self._stabilizing = stabilizing
        return reply


class UnconfirmedDeaths(RingMember):
    """A mutant that declares peers dead without querying other members for confirmation."""

    def _query_witnesses(self) -> Procedure[None]:
        yield from ()

    def __init__(self, me: Member, *, now_s: Callable[[], float], **rest: Any) -> None:
        super().__init__(me, now_s=now_s, **rest)
        if isinstance(self.detector, FailureDetector):
            others = self.acquaintances.view
            self.detector = FailureDetector(now_s, dead_after_s=5.0, confirmations=0, others=others)


class NoGraceAfterPause(RingMember):
    """A mutant that counts the time of its own pause as silence of its peers."""

    def __init__(self, me: Member, *, now_s: Callable[[], float], **rest: Any) -> None:
        super().__init__(me, now_s=now_s, **(rest | {"pause_s_max": math.inf}))


class NeverRefutes(RingMember):
    """A mutant that never refutes a false report of a death."""

    def record_contact(self, member: Member) -> None:
        self.detector.record_alive(member)

    def _merge(self, sightings: Iterable[Sighting], *, news: bool) -> None:
        of_others = [
            received for received in sightings if received.member.address != self.me.address
        ]
        members = self.acquaintances.members
        members.merge(of_others, self._now_s(), lambda member: None, news=news)


class IgnoresVersions(RingMember):
    """A mutant that believes the last sighting received, whatever its incarnation and version."""

    def _merge(self, sightings: Iterable[Sighting], *, news: bool) -> None:
        view = self.acquaintances.members
        received = list(sightings)
        for sighting in received:
            if sighting.gone and sighting.member != self.me:
                view.forget(sighting.member)
        view._forgotten.clear()
        super()._merge(received, news=news)


class NoGossip(RingMember):
    """A mutant that does not gossip."""

    def _gossip(self) -> Procedure[None]:
        yield from ()
