"""Represents a ring member as an immutable value, for the model checker in ``explore.py``.

A generator cannot be copied. A running ``stabilize`` is therefore stored as the member's state at
its start plus all later events, and is replayed when needed. Two members are equal if they have the
same neighbours, the same view, and the same live variables in their generators.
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
    """A failure detector that learns of a death only when a request gets no response.

    In the model, only dead members fail to respond, so this detector can be late but is never
    wrong. The published proof assumes exactly this of a timeout.
    """

    def __init__(self) -> None:
        self.silent: set[Member] = set()

    def failed(self, member: Member, *, refused: bool = False) -> None:
        self.silent.add(member)

    def ended(self, member: Member) -> bool:
        return member in self.silent


@dataclass(frozen=True)
class MemberEvent:
    """An event at a member, with the peers that were dead or wrongly believed dead at that time."""

    kind: str  # "begin", "reply", "handle" or "ping"
    message: Message | None
    dead: frozenset[Member]
    doubted: frozenset[Member] = NOBODY


@dataclass(frozen=True)
class MemberValue:
    """An immutable snapshot of a live member.

    It holds the member's state at the start of its running ``stabilize`` (or the current state if
    none is running), and a log of all events since then.
    """

    predecessor: Member
    successors: tuple[Member, ...]
    view: tuple[Member, ...]
    now: Neighbours
    log: tuple[MemberEvent, ...] = ()
    # The request for which ``stabilize`` is waiting.
    ask: Ask | None = None
    # The current view, followed by the live variables of the running generators.
    frames: tuple[Any, ...] = ()
    # The deaths that the member knew of when ``stabilize`` started, and those that it knows of now.
    # Both are empty unless the member uses a ``TimeoutDetector``.
    knew: frozenset[Member] = NOBODY
    knows: frozenset[Member] = NOBODY

    def key(self) -> str:
        """Return a key that is equal for members whose future behaviour is the same."""
        view = self.view if not self.log else None
        return repr((self.now, view, self.frames, sorted(self.knows)))


class MemberReplayer:
    """Converts between :class:`MemberValue` snapshots and live ``RingMember`` objects.

    Args:
        kind: the member class, which can be a mutant.
        by_asking: whether members learn of deaths through failed requests
            (:class:`TimeoutDetector`). Otherwise they know of them immediately.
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
        """Create a member that has not joined a ring yet."""
        self._dead = dead
        timeouts = TimeoutDetector()
        timeouts.silent.update(knows)
        return self._kind(
            me,
            now_s=lambda: 0.0,
            successors_max=self._successors_max,
            detector=timeouts if self._by_asking else OracleDetector(lambda m: m not in self._dead),
        )

    def answer(
        self, local: MemberValue, message: Message, dead: frozenset[Member]
    ) -> Message | None:
        """Return the member's response to a read-only request."""
        member, stabilize = self._rerun(local, dead)
        reply = member.handle(message)
        # Keep the generator alive until here. Once it is collected, the member is no longer busy.
        del stabilize
        return reply

    def after(self, local: MemberValue, event: MemberEvent) -> MemberValue:
        """Return the member's snapshot after applying one more event."""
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
    """Return the snapshot of a joined member that is not running ``stabilize``."""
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
    """Apply an event, and return the running ``stabilize`` and its new request, if any."""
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
    """Return the instruction offset and local variables of each frame in a ``yield from`` chain."""
    frames = []
    while generator is not None:
        frame = generator.gi_frame
        values = {k: v for k, v in frame.f_locals.items() if k != "self"}
        variables = tuple(sorted((k, repr(v)) for k, v in values.items() if not hasattr(v, "send")))
        frames.append((frame.f_code.co_name, frame.f_lasti, variables))
        generator = generator.gi_yieldfrom
    return tuple(frames)
