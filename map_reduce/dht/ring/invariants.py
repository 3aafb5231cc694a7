"""Checks the ring's invariants with pure functions over the members' states.

The simulator checks the invariants after every atomic step, tests check them when they finish, and
the status report checks them on a real ring. Each check returns a list of violations as strings. An
empty list means that the invariant holds.

The input contains the states of all members that are *live and joined*. Every other member counts
as dead. The invariants are:

R1  Every member has a live member in its successor list.
R2  Every list runs strictly clockwise, has no duplicates, and contains its owner only if the owner
    is alone.
R3  There is exactly one ring: the best (first live) successors form exactly one cycle, which goes
    around the circle once.
R4  From every member outside that cycle, the best successors lead to the ring.
R5  A *principal*, which is a member that no list skips, remains a principal until it dies.
R6  A member points only to members that sent it a message, or that were in a list that it copied.
R7  A ring is created only once.

With a perfect failure detector, R1 to R7 hold after every step. A real detector is sometimes wrong,
so R1 to R5 hold only *eventually*: once failures stop and all verdicts are correct, the ring
becomes ideal (:func:`compare_with_ideal`) within a bounded number of rounds.

R6 and R7 constrain steps rather than states, so the simulator's judge checks them.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import accumulate, pairwise

from map_reduce.messages import Neighbours
from map_reduce.messages.identifiers import RING_BITS, Member, distance, in_open_arc

RingStates = Mapping[Member, Neighbours]
"""The predecessor and successors of each live member that has joined the ring."""


def index_by_member(states: Collection[Neighbours]) -> RingStates:
    return {state.member: state for state in states}


def check_live_successors(ring: RingStates) -> list[str]:
    """Check R1: every member has a live successor."""
    return [
        f"R1: no successor of {state.member} is live: {_format_members(state.successors)}"
        for state in ring.values()
        if best_successor(ring, state) is None
    ]


def check_successor_order(ring: RingStates) -> list[str]:
    """Check R2: every successor list runs strictly clockwise."""
    violations = []
    for state in ring.values():
        if state.successors == (state.member,):
            continue
        chain = [state.member, *state.successors]
        steps = pairwise(chain[1:])
        ordered = all(
            in_open_arc(chain[0].identifier, a.identifier, b.identifier) for a, b in steps
        )
        if not ordered or any(m.identifier == chain[0].identifier for m in chain[1:]):
            violations.append(
                f"R2: the list of {state.member} is disordered: {_format_members(chain[1:])}"
            )
    return violations


def find_cycles(ring: RingStates) -> list[list[Member]]:
    """Return every cycle that is formed by following each member's first live successor."""
    cycles: list[list[Member]] = []
    seen: dict[Member, int] = {}
    for number, start in enumerate(ring):
        path: list[Member] = []
        at: Member | None = start
        while at is not None and at not in seen:
            seen[at] = number
            path.append(at)
            at = best_successor(ring, ring[at])
        if at is not None and seen[at] == number:
            cycles.append(path[path.index(at) :])
    return cycles


def check_single_ring(ring: RingStates) -> list[str]:
    """Check R3 and R4. Given R1 and a single cycle, every chain of successors leads into it."""
    if not ring:
        return []
    cycles = find_cycles(ring)
    if len(cycles) != 1:
        return [
            f"R3: {len(cycles)} rings instead of one: " + " and ".join(map(_format_members, cycles))
        ]
    if (windings := _count_windings(cycles[0])) != 1:
        return [f"R3: the ring goes round {windings} times: {_format_members(cycles[0])}"]
    return []


def _count_windings(cycle: Sequence[Member]) -> int:
    """Return how many times a cycle of members winds around the identifier circle."""
    if len(cycle) == 1:
        return 1
    steps = zip(cycle, [*cycle[1:], cycle[0]], strict=True)
    return sum(distance(a.identifier, b.identifier) for a, b in steps) >> RING_BITS


def principals(
    ring: RingStates, in_flight: Iterable[tuple[Member, Sequence[Member]]] = ()
) -> frozenset[Member]:
    """Return the principals: the members that no successor list skips.

    A list skips a member that lies between two adjacent entries of [owner] + list.

    ``in_flight`` contains the lists in responses that are still in transit, each with its receiver.
    Such a list can reintroduce a pair of entries that its sender has already replaced.

    A member that is alone has the pair (self, self), which skips everyone else, so a joiner is not
    a principal until it appears in that list. An entry for an earlier incarnation does not count as
    the current member at that position. If such an entry is last in its list, the members before it
    still count as skipped.
    """
    by_position = {member.identifier: member for member in ring}
    ordered = sorted(by_position)
    # Two adjacent entries of a successor list skip a range of ``ordered``. ``changes`` is a
    # difference array, whose prefix sums count how often each member is skipped.
    changes = [0] * (len(ordered) + 1)
    lists = [(state.member, state.successors) for state in ring.values()]
    for owner, chain in (*lists, *in_flight):
        # An entry for an earlier incarnation does not represent the current member, so omit it
        # unless it is the last entry.
        named = [m for m in chain[:-1] if by_position.get(m.identifier, m) == m]
        named += chain[-1:]
        for a, b in pairwise([owner, *named]):
            first = bisect_right(ordered, a.identifier)
            end = bisect_left(ordered, b.identifier)
            changes[first] += 1
            changes[end] -= 1
            # Handle a range that wraps around to the start of the circle.
            if a.identifier >= b.identifier:
                changes[0] += 1
    skipping = accumulate(changes)
    return frozenset(
        by_position[identifier]
        for identifier, runs in zip(ordered, skipping, strict=False)
        if not runs
    )


def find_violations(ring: RingStates) -> list[str]:
    """Return all violations of the ring invariants R1 to R4."""
    return check_live_successors(ring) + check_successor_order(ring) + check_single_ring(ring)


def compare_with_ideal(ring: RingStates, successors_max: int) -> list[str]:
    """List every deviation from the ideal ring, whose successors and predecessors are correct."""
    clockwise = sorted(ring, key=lambda m: m.identifier)
    length = min(successors_max, len(clockwise) - 1)
    twice = clockwise + clockwise[:length]
    violations = []
    for i, member in enumerate(clockwise):
        ideal = tuple(twice[i + 1 : i + 1 + length]) or (member,)
        state = ring[member]
        if state.successors != ideal:
            actual = _format_members(state.successors)
            violations.append(f"{member} has successors {actual}, not {_format_members(ideal)}")
        if state.predecessor != (expected := clockwise[i - 1]):
            violations.append(f"{member} has predecessor {state.predecessor}, not {expected}")
    return violations


def is_ideal(ring: RingStates, successors_max: int) -> bool:
    return not compare_with_ideal(ring, successors_max)


def best_successor(ring: RingStates, state: Neighbours) -> Member | None:
    """Return the first live entry of a member's successor list, or None."""
    return next((member for member in state.successors if member in ring), None)


def _format_members(members: Collection[Member]) -> str:
    return " ".join(map(str, members)) or "nobody"
