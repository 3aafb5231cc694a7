"""Run the protocol without one of its rules.

A checker that finds no errors proves nothing. For each of these mutants, the tests show that it
finds one.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from map_reduce.dht.ring.failure_detector import FailureDetector
from map_reduce.dht.ring.member import RingMember
from map_reduce.dht.transport import Procedure
from map_reduce.messages import Done, Message, Sighting
from map_reduce.messages.identifiers import Member, between


class UntruncatedLists(RingMember):
    """Lists continue past their owner, like the fixed-length lists of the published protocol."""

    def _list_from(self, head: Member, rest: Sequence[Member]) -> tuple[Member, ...]:
        return (head, *rest)[: self._successors_max]


class AdoptsUnasked(RingMember):
    """The successor's predecessor is adopted without a request, as first published (2001)."""

    def _adopt(self, nearer: Member) -> Procedure[bool]:
        self.successors = self._list_from(nearer, self.successors)
        yield from self._notify_successor()
        return True


class KeepsDeadPredecessor(RingMember):
    """A notifier that is farther away never replaces a dead predecessor."""

    def _rectify(self, notifier: Member) -> Message:
        if self.predecessor is None or between(
            self.predecessor.identifier, notifier.identifier, self.me.identifier
        ):
            return super()._rectify(notifier)
        return Done()


class DeadAfterOneFailure(RingMember):
    """One failed request counts as a death."""

    def believed_dead(self, member: Member) -> bool:
        return member in self._failed or super().believed_dead(member)

    @property
    def _failed(self) -> set[Member]:
        failed: set[Member] = self.__dict__.setdefault("_failed_members", set())
        return failed

    def failed(self, member: Member, error: Exception | None = None) -> None:
        self._failed.add(member)

    def heard_from(self, member: Member) -> None:
        self._failed.discard(member)


class NoViewCandidates(RingMember):
    """No candidates from the view."""

    def _candidate(self) -> Member | None:
        return None


class NeverBusy(RingMember):
    """Unfinished lists are sent to others."""

    def handle(self, message: Message, sender: Member | None = None) -> Message | None:
        stabilizing = self._stabilizing
        self._stabilizing = False
        reply = super().handle(message, sender)
        self._stabilizing = stabilizing
        return reply


class UnconfirmedDeaths(RingMember):
    """Deaths need no confirmation, and the reports of others are ignored."""

    def _inquire(self) -> Procedure[None]:
        yield from ()

    def __init__(self, me: Member, *, now_s: Callable[[], float], **rest: Any) -> None:
        super().__init__(me, now_s=now_s, **rest)
        if isinstance(self.detector, FailureDetector):
            others = self.acquaintances.view
            self.detector = FailureDetector(now_s, dead_after_s=5.0, confirmations=0, others=others)


class NoGraceAfterPause(RingMember):
    """A member judges by the silence during its own pause."""

    def __init__(self, me: Member, *, now_s: Callable[[], float], **rest: Any) -> None:
        super().__init__(me, now_s=now_s, **(rest | {"pause_s_max": math.inf}))


class NeverRefutes(RingMember):
    """Reports of a death are never refuted."""

    def heard_from(self, member: Member) -> None:
        self.detector.note_alive(member)

    def _merge(self, sightings: Iterable[Sighting], *, news: bool) -> None:
        of_others = [
            received for received in sightings if received.member.address != self.me.address
        ]
        members = self.acquaintances.members
        members.merge(of_others, self._now_s(), lambda member: None, news=news)


class IgnoresVersions(RingMember):
    """The latest sighting counts, whatever its incarnation and version."""

    def _merge(self, sightings: Iterable[Sighting], *, news: bool) -> None:
        view = self.acquaintances.members
        received = list(sightings)
        for sighting in received:
            if sighting.gone and sighting.member != self.me:
                view.forget(sighting.member)
        view._forgotten.clear()
        super()._merge(received, news=news)


class NoGossip(RingMember):
    """Members do not gossip."""

    def _gossip(self) -> Procedure[None]:
        yield from ()
