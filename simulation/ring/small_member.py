"""Represent a member of a small ring as a value, for the exploration.

A generator cannot be copied. So a running stabilize is kept as the state at its start and all later
events of the member, and is run again from there when needed. Two members are equal if their
places, views and all live variables of their generators are.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any

from map_reduce.dht.ring.member import MemberStatus, RingMember
from map_reduce.dht.transport import Ask
from map_reduce.errors import Unreachable
from map_reduce.messages import Message, Neighbours
from map_reduce.messages.identifiers import Member
from simulation.ring.detectors import OracleDetector, PerfectDetector
from simulation.ring.judge import neighbours_snapshot

Stabilize = Generator[Ask, Message, None]

NOBODY: frozenset[Member] = frozenset()


class TimeoutDetector(PerfectDetector):
    """A failure detector that learns of a death only by an unanswered request.

    In a small ring, only dead members do not answer, so it is never wrong, but can know it late:
    exactly what the published proof assumes of a timeout.
    """

    def __init__(self) -> None:
        self.silent: set[Member] = set()

    def failed(self, member: Member, *, refused: bool = False) -> None:
        self.silent.add(member)

    def ended(self, member: Member) -> bool:
        return member in self.silent


@dataclass(frozen=True)
class MemberEvent:
    """An event of a member, the members that were dead then, and those wrongly thought dead."""

    kind: str  # begin, reply, handle, ping
    message: Message | None
    dead: frozenset[Member]
    doubted: frozenset[Member] = NOBODY


@dataclass(frozen=True)
class MemberValue:
    """One live member: its place when its stabilize began (or now), and all events since."""

    predecessor: Member
    successors: tuple[Member, ...]
    view: tuple[Member, ...]
    now: Neighbours
    log: tuple[MemberEvent, ...] = ()
    ask: Ask | None = None  # the current request
    frames: tuple[Any, ...] = ()  # the current view, and the live variables of the generator
    knew: frozenset[Member] = NOBODY  # the deaths that it knew when its stabilize began
    knows: frozenset[Member] = NOBODY  # the deaths that it knows now; both only if by asking

    def key(self) -> str:
        """Equal for members that will act in the same way."""
        view = self.view if not self.log else None
        return repr((self.now, view, self.frames, sorted(self.knows)))


class MemberReplayer:
    """Turns values into members, and members into values.

    Args:
        kind: the class of the members; a mutant to remove a rule.
        by_asking: members learn of deaths by asking (:class:`TimeoutDetector`). Otherwise they know
            them.
    """

    def __init__(
        self, kind: Callable[..., RingMember], successors_max: int, *, by_asking: bool
    ) -> None:
        self._kind = kind
        self._successors_max = successors_max
        self._by_asking = by_asking
        self._dead: frozenset[Member] = NOBODY

    def new(
        self, me: Member, dead: frozenset[Member], knows: frozenset[Member] = NOBODY
    ) -> RingMember:
        """A member that is in no ring yet."""
        self._dead = dead
        asking = TimeoutDetector()
        asking.silent.update(knows)
        return self._kind(
            me,
            now_s=lambda: 0.0,
            successors_max=self._successors_max,
            detector=asking if self._by_asking else OracleDetector(lambda m: m not in self._dead),
        )

    def answer(
        self, local: MemberValue, message: Message, dead: frozenset[Member]
    ) -> Message | None:
        """The member's answer to a request that changes nothing."""
        member, stabilize = self._rerun(local, dead)
        reply = member.handle(message)
        del stabilize  # not earlier: an unreferenced generator ends and is not busy
        return reply

    def after(self, local: MemberValue, event: MemberEvent) -> MemberValue:
        """The member after one more event."""
        member, stabilize = self._rerun(local, event.dead)
        self._dead = event.dead | event.doubted
        stabilize, ask = _apply_event(member, stabilize, event)
        if stabilize is None:
            return at_rest(member)
        return MemberValue(
            local.predecessor,
            local.successors,
            local.view,
            neighbours_snapshot(member),
            (*local.log, event),
            ask or local.ask,
            (member.acquaintances.view(), *_frames(stabilize)),
            local.knew,
            _known_deaths(member),
        )

    def _rerun(
        self, local: MemberValue, dead: frozenset[Member]
    ) -> tuple[RingMember, Stabilize | None]:
        member = self.new(local.now.member, dead, local.knew)
        member.standing = MemberStatus.MEMBER
        member.predecessor = local.predecessor
        member.successors = local.successors
        member.acquaintances.learn(local.view)
        stabilize: Stabilize | None = None
        for event in local.log:
            self._dead = event.dead | event.doubted
            stabilize = _apply_event(member, stabilize, event)[0]
        self._dead = dead
        return member, stabilize


def at_rest(member: RingMember) -> MemberValue:
    """A joined member without a running stabilize."""
    now = neighbours_snapshot(member)
    knows = _known_deaths(member)
    assert now.predecessor is not None
    view = member.acquaintances.view()
    return MemberValue(now.predecessor, now.successors, view, now, knew=knows, knows=knows)


def _known_deaths(member: RingMember) -> frozenset[Member]:
    return (
        frozenset(member.detector.silent)
        if isinstance(member.detector, TimeoutDetector)
        else NOBODY
    )


def _apply_event(
    member: RingMember, stabilize: Stabilize | None, event: MemberEvent
) -> tuple[Stabilize | None, Ask | None]:
    """Apply an event; return the stabilize if it still runs, and its next request, if any."""
    try:
        if event.kind == "handle":
            assert event.message is not None
            member.handle(event.message)
            return stabilize, None
        if event.kind == "ping":
            assert member.predecessor is not None
            member.failed(member.predecessor)
            return stabilize, None
        if event.kind == "begin":
            stabilize = member.stabilize()
            return stabilize, next(stabilize)
        assert stabilize is not None
        if event.message is None:
            return stabilize, stabilize.throw(Unreachable("no answer"))
        return stabilize, stabilize.send(event.message)
    except StopIteration:
        return None, None


def _frames(generator: Any) -> tuple[Any, ...]:
    """The positions of a generator and of those that it delegates to, and their variables."""
    frames = []
    while generator is not None:
        frame = generator.gi_frame
        values = {k: v for k, v in frame.f_locals.items() if k != "self"}
        variables = tuple(sorted((k, repr(v)) for k, v in values.items() if not hasattr(v, "send")))
        frames.append((frame.f_code.co_name, frame.f_lasti, variables))
        generator = generator.gi_yieldfrom
    return tuple(frames)
