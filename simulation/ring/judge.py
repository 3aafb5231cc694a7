"""Checks the invariants of a simulated ring.

With accurate failure detectors, invariants R1 to R6 of ``dht/ring/invariants.py`` are checked after
every atomic step that changes a member's neighbours. In rings larger than ``SMALL_MEMBERS``, the
global invariants (R1, R3, R4, R5) are checked only periodically. The simulator also enforces the
assumptions of the published proof. A member can crash or leave only if a principal remains, and if
every other member keeps a live successor, both in its own list and in any list in transit to it.

With the production detector, these assumptions are not enforced. The ring must then become ideal
again once the faults have stopped.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import islice
from typing import NamedTuple, Protocol

from map_reduce.dht.ring.fingers import FingerTable
from map_reduce.dht.ring.invariants import (
    RingStates,
    check_successor_order,
    compare_with_ideal,
    find_cycles,
    find_violations,
    index_by_member,
    principals,
)
from map_reduce.dht.ring.member import RingMember
from map_reduce.messages import Neighbours, Notify
from map_reduce.messages.identifiers import Address, Member
from simulation.ring.plan import RingRunSettings
from simulation.ring.settled import Circle, fill_fingers, has_fingers
from simulation.verdict import Violation

SMALL_MEMBERS = 32
"""Maximum size of a ring that is checked completely after every change.

A ring of k times this size is checked after every k changes.
"""


PROBLEMS_LISTED_MAX = 8
"""Maximum number of problems to report for a ring."""


GRACE_ROUNDS = 3
"""Number of rounds after its own pause in which a member must not declare a peer dead (F1)."""


class RingNodeView(Protocol):
    """Interface through which the ring judge inspects a node process."""

    ring: RingMember
    up: bool
    rounds: int
    rounds_at_pause: int
    believed: dict[Address, tuple[int, int, bool]]


class RingWorldView(Protocol):
    """Interface through which the ring judge inspects the simulated world."""

    settings: RingRunSettings
    now_us: int

    @property
    def addresses(self) -> Collection[Address]: ...

    def now_s(self) -> float: ...

    def processes(self) -> Iterator[RingNodeView]: ...

    def is_up(self, member: Member) -> bool: ...

    def paused_recently(self, member: Member) -> bool: ...

    def views_in_flight(self) -> Iterator[tuple[Member, Neighbours]]: ...


class FalseDeath(NamedTuple):
    """A verdict that wrongly declared a live member dead."""

    at_us: int
    by: Member
    member: Member
    # Whether the member's process was paused at that time, or shortly before.
    stopped: bool


class RingJudge:
    """Checks a simulated ring's invariants, and compares the ring with the ideal one."""

    def __init__(self, world: RingWorldView) -> None:
        self._world = world
        self._states: dict[Member, Neighbours] = {}
        self._principals: frozenset[Member] = frozenset()
        self._changes = 0
        self.checks = 0  # number of whole-ring checks
        self.false_deaths: list[FalseDeath] = []
        self.grace_checked = True

    def settled(self, rings: Collection[RingMember]) -> None:
        """Register members that were placed directly into the ring, without joining."""
        if self._world.settings.accurate:
            self._states.update((ring.me, neighbours_snapshot(ring)) for ring in rings)
            self._raise(self._ring_violations())

    def stepped(self, process: RingNodeView, message: object) -> None:
        """Check the invariants after ``process`` has completed a step that handled ``message``.

        Raises:
            Violation: an invariant is violated.
        """
        ring = process.ring
        if not self._world.settings.accurate or not (process.up and ring.joined):
            return
        before = self._states.get(ring.me)
        if before is not None and (
            before.successors == ring.successors and before.predecessor == ring.predecessor
        ):
            return
        after = neighbours_snapshot(ring)
        self._states[after.member] = after
        wrong = check_successor_order({after.member: after})
        wrong += unverified_pointers(
            before or _newcomer(after.member), after, _sources(message, before)
        )
        self._changes += 1
        if self._changes % max(1, len(self._states) // SMALL_MEMBERS) == 0:
            wrong += self._ring_violations()
        self._raise(wrong)

    def _ring_violations(self) -> list[str]:
        self.checks += 1
        now = principals(self._states)
        wrong = find_violations(self._states) + lost_principals(self._principals, now, self._states)
        self._principals = principals(self._states, self._lists_in_flight())
        if not now:
            wrong.append("R5: no principal is left")
        return wrong

    def check_view(self, process: RingNodeView) -> None:
        """Check that a process's membership view has not regressed since its previous round.

        The check is skipped in large rings.

        Raises:
            Violation: the process has accepted a sighting that was already refuted (F2).
        """
        if len(self._world.addresses) > SMALL_MEMBERS:
            return
        for address in self._world.addresses:
            sighting = process.ring.acquaintances.members.sighting(address, 0.0)
            if sighting is None:
                process.believed.pop(address, None)
                continue
            rank = (sighting.member.incarnation, sighting.version, sighting.gone)
            if rank < process.believed.get(address, rank):
                self._raise([f"F2: {process.ring.me} believes again {sighting}, which was refuted"])
            process.believed[address] = rank

    def judged_dead(self, process: RingNodeView, member: Member) -> None:
        """Record that the process's failure detector has declared ``member`` dead.

        Raises:
            Violation: the verdict came too soon after the process's own pause (F1).
        """
        rounds = process.rounds - process.rounds_at_pause
        if self.grace_checked and rounds <= GRACE_ROUNDS:
            self._raise([f"F1: {process.ring.me} judges {member} {rounds} rounds after a pause"])
        if self._world.is_up(member):
            stopped = self._world.paused_recently(member)
            self.false_deaths.append(
                FalseDeath(self._world.now_us, process.ring.me, member, stopped)
            )

    def may_lose(self, process: RingNodeView) -> bool:
        """Return whether the protocol's assumptions would still hold if this process exited now."""
        victim = process.ring.me
        if not process.ring.joined:
            return True
        rest = {member: state for member, state in self._states.items() if member != victim}
        lists = [(state.member, state.successors) for state in rest.values()]
        lists += self._lists_in_flight()
        spared = all(
            has_live_successor(owner, chain, rest) for owner, chain in lists if owner != victim
        )
        return bool(rest) and spared and bool(principals(rest))

    def _lists_in_flight(self) -> list[tuple[Member, tuple[Member, ...]]]:
        """Return the successor lists that members would get from the responses now in transit."""
        length_max = self._world.settings.successors_max
        return [
            (receiver, (view.member, *view.successors)[:length_max])
            for receiver, view in self._world.views_in_flight()
        ]

    def lost(self, process: RingNodeView) -> None:
        """Record that the process has crashed or left the ring."""
        self._states.pop(process.ring.me, None)
        self._principals = self._principals - {process.ring.me}

    def after_quiet(self) -> list[str]:
        """Describe the first few problems that must not remain once the faults have stopped.

        These are the live processes' false beliefs or, if there are none, the differences from an
        ideal ring.
        """
        processes = list(self._world.processes())
        circle = self.circle()
        wrong = list(islice(self._false_beliefs(processes, circle), PROBLEMS_LISTED_MAX))
        return (
            wrong
            or compare_with_ideal(self.ring(), self._world.settings.successors_max)[
                :PROBLEMS_LISTED_MAX
            ]
        )

    def _false_beliefs(self, processes: Collection[RingNodeView], circle: Circle) -> Iterator[str]:
        """Describe processes that are not serving, or whose view of their peers is wrong."""
        yield from (f"{p.ring.me} has not joined" for p in processes if not p.ring.joined)
        yield from (f"{p.ring.me} is cut off" for p in processes if p.ring.cut_off)
        for process in processes:
            ring = process.ring
            for member in (ring.predecessor, *ring.successors):
                if member and ring.is_believed_dead(member) and self._world.is_up(member):
                    yield f"{ring.me} believes {member} dead, which lives"
            yield from _view_problems(ring, circle)

    def wrong_fingers(self) -> list[str]:
        """Describe the first few members whose fingers differ from those of the ideal ring."""
        circle = self.circle()
        wrong = (
            f"the fingers of {process.ring.me} are not right"
            for process in self._world.processes()
            if has_fingers(process.ring, self._world.settings.successors_max)
            and not _fingers_are_right(process.ring, circle)
        )
        return list(islice(wrong, PROBLEMS_LISTED_MAX))

    def is_ideal(self) -> bool:
        """Return whether the ring is ideal, and no live process has a false belief about a peer."""
        return not self.after_quiet()

    def ideal_among_serving(self) -> bool:
        """Return whether the serving members form one ideal ring, ignoring all other processes."""
        serving = [
            neighbours_snapshot(p.ring) for p in self._world.processes() if p.ring.is_serving
        ]
        return not compare_with_ideal(index_by_member(serving), self._world.settings.successors_max)

    def has_right_neighbours(self) -> bool:
        """Return whether every member has the correct predecessor and first successor."""
        return self.has_bypassed(None)

    def has_bypassed(self, member: Member | None) -> bool:
        """Return whether all members have the correct neighbours for a ring without ``member``."""
        near = [
            Neighbours(state.member, state.predecessor, state.successors[:1])
            for state in self.ring().values()
            if state.member != member
        ]
        return not compare_with_ideal(index_by_member(near), 1)

    def number_of_rings(self) -> int:
        """Return the number of cycles that the members' first live successors form."""
        return len(find_cycles(self.ring()))

    def circle(self) -> Circle:
        """Return the members that are up and have joined, in ring order."""
        return Circle(p.ring.me for p in self._world.processes() if p.ring.joined)

    def ring(self) -> RingStates:
        """Return the predecessor and successors of each member that is up and has joined."""
        return index_by_member(
            [neighbours_snapshot(p.ring) for p in self._world.processes() if p.ring.joined]
        )

    def _raise(self, wrong: list[str]) -> None:
        if wrong:
            raise Violation(f"at {self._world.now_s():.6f} s: " + "; ".join(wrong))


def _view_problems(ring: RingMember, circle: Circle) -> list[str]:
    """Describe the missing and the stale members in a membership view, unless the view is full."""
    view = ring.acquaintances.members
    if view.is_full or ring.alone or view.list_live_members() == circle.behind(ring.me):
        return []
    named = {ring.me, *view.list_live_members()}
    alive = set(circle.members)
    missed = sorted(alive - named)
    gone = sorted(named - alive)
    wrong = [f"the view of {ring.me} misses {_hosts(missed)}"] if missed else []
    return wrong + ([f"the view of {ring.me} has {_hosts(gone)}"] if gone else [])


def _fingers_are_right(ring: RingMember, circle: Circle) -> bool:
    ideal = FingerTable(ring.me)
    fill_fingers(ideal, ring.successors[-1], circle)
    return sorted(ring.fingers.members()) == sorted(ideal.members())


def has_live_successor(owner: Member, chain: Collection[Member], ring: RingStates) -> bool:
    """Return whether the successor list ``chain`` contains a live member other than ``owner``.

    The list ``(owner,)`` of a member that is alone also counts.
    """
    if tuple(chain) == (owner,):
        return True
    return any(member in ring and member != owner for member in chain)


def _hosts(members: Collection[Member]) -> str:
    return " ".join(member.address.host for member in members)


def _newcomer(member: Member) -> Neighbours:
    return Neighbours(member, None, ())


def _sources(message: object, before: Neighbours | None) -> set[Member]:
    """Return the members that a step is allowed to adopt as neighbours because of this message.

    These are the message's sender and, during a join, the members of the sender's successor list.
    """
    if isinstance(message, Notify):
        return {message.member}
    if isinstance(message, Neighbours):
        return {message.member, *(message.successors if before is None else ())}
    return set()


def neighbours_snapshot(member: RingMember) -> Neighbours:
    return Neighbours(member.me, member.predecessor, member.successors)


def lost_principals(
    before: frozenset[Member], after: frozenset[Member], ring: RingStates
) -> list[str]:
    """Describe the live members that a step has stopped being principals (R5)."""
    return [
        f"R5: {member} lives but is no principal any more"
        for member in sorted(before - after)
        if member in ring
    ]


def unverified_pointers(
    before: Neighbours, after: Neighbours, answered: Collection[Member]
) -> list[str]:
    """Describe the violations of R6 in one step of one member.

    The member's first successor and predecessor must each be unchanged, come from its previous
    successor list, or be among the members ``answered`` that it has just heard from.
    """
    known = {before.member, *before.successors, *answered}
    wrong = []
    if after.successors and after.successors[0] not in known:
        wrong.append(f"R6: {after.member} took {after.successors[0]} for its successor unheard")
    if after.predecessor not in {None, before.predecessor, before.member, *answered}:
        wrong.append(f"R6: {after.member} took {after.predecessor} for its predecessor unheard")
    return wrong
