"""Check the ring's invariants with pure functions over the states of its members.

The simulator checks them after every atomic step, tests at their end, and status in a real ring.
Each function returns the violations as text; none means that the invariant holds.

The input is the states of all members that are *live and joined*; every other member counts as
dead. The invariants:

R1  Every member has a live member in its successor list.
R2  Every list runs strictly clockwise, has no duplicates, and names its owner only if the owner is
    alone.
R3  There is exactly one ring: the best (first live) successors form exactly one cycle, and it goes
    round the circle once.
R4  From every other member, best successors lead to the ring.
R5  A *principal*, a member that no list skips, stays one until it dies.
R6  A member points only at members that sent it a message or were in a list that it took over.
R7  A ring is created once.

With a perfect failure detector, R1 to R7 hold after every step. With a real one, which is wrong at
times, R1 to R5 hold *eventually*: once faults stop and all verdicts are true, the ring becomes
ideal (:func:`compare_with_ideal`) within a bounded number of rounds.

R6 and R7 are about steps, not states: the simulator's judge checks them.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import accumulate, pairwise

from map_reduce.messages import Neighbours
from map_reduce.messages.identifiers import RING_BITS, Member, between, distance

RingStates = Mapping[Member, Neighbours]
"""What each live and joined member knows of its place."""


def index_by_member(states: Collection[Neighbours]) -> RingStates:
    return {state.member: state for state in states}


def without_live_successor(ring: RingStates) -> list[str]:
    """Check R1: every member has a live successor."""
    return [
        f"R1: no successor of {state.member} is live: {_format_members(state.successors)}"
        for state in ring.values()
        if best_successor(ring, state) is None
    ]


def disordered_lists(ring: RingStates) -> list[str]:
    """Check R2: every successor list runs strictly clockwise."""
    violations = []
    for state in ring.values():
        if state.successors == (state.member,):
            continue
        chain = [state.member, *state.successors]
        steps = pairwise(chain[1:])
        ordered = all(between(chain[0].identifier, a.identifier, b.identifier) for a, b in steps)
        if not ordered or any(m.identifier == chain[0].identifier for m in chain[1:]):
            violations.append(
                f"R2: the list of {state.member} is disordered: {_format_members(chain[1:])}"
            )
    return violations


def find_cycles(ring: RingStates) -> list[list[Member]]:
    """Every cycle of best successors."""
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


def not_one_ring(ring: RingStates) -> list[str]:
    """Check R3 and R4: with one cycle and R1, every walk along best successors ends in it."""
    if not ring:
        return []
    cycles = find_cycles(ring)
    if len(cycles) != 1:
        return [
            f"R3: {len(cycles)} rings instead of one: " + " and ".join(map(_format_members, cycles))
        ]
    if (windings := _windings(cycles[0])) != 1:
        return [f"R3: the ring goes round {windings} times: {_format_members(cycles[0])}"]
    return []


def _windings(cycle: Sequence[Member]) -> int:
    """How many times a cycle of members goes round the circle of identifiers."""
    if len(cycle) == 1:
        return 1
    steps = zip(cycle, [*cycle[1:], cycle[0]], strict=True)
    return sum(distance(a.identifier, b.identifier) for a, b in steps) >> RING_BITS


def principals(
    ring: RingStates, in_flight: Iterable[tuple[Member, Sequence[Member]]] = ()
) -> frozenset[Member]:
    """Members that no adjacent pair of any member's [self] + list skips.

    ``in_flight``: lists in answers that have not arrived yet, each with its receiver. Such a
    list can bring back a pair that its sender has already replaced.

    A member that is alone has the pair (self, self) and skips all others, so a joiner that is not
    in its list yet is no principal. An earlier incarnation in a list does not count as the member
    that is at its place now; but at a list's end, the members before it are skipped all the same.
    """
    places = {member.identifier: member for member in ring}
    ordered = sorted(places)
    # Each pair skips a run of ``ordered``; ``changes`` counts the runs that begin and end there.
    changes = [0] * (len(ordered) + 1)
    lists = [(state.member, state.successors) for state in ring.values()]
    for owner, chain in (*lists, *in_flight):
        # A pair with an earlier incarnation skips the member at its place, except at a list's end.
        named = [m for m in chain[:-1] if places.get(m.identifier, m) == m]
        named += chain[-1:]
        for a, b in pairwise([owner, *named]):
            first = bisect_right(ordered, a.identifier)
            end = bisect_left(ordered, b.identifier)
            changes[first] += 1
            changes[end] -= 1
            if a.identifier >= b.identifier:  # the run continues at the beginning
                changes[0] += 1
    skipping = accumulate(changes)
    return frozenset(
        places[identifier] for identifier, runs in zip(ordered, skipping, strict=False) if not runs
    )


def find_violations(ring: RingStates) -> list[str]:
    """The violations of R1 to R4 in a state."""
    return without_live_successor(ring) + disordered_lists(ring) + not_one_ring(ring)


def compare_with_ideal(ring: RingStates, successors_max: int) -> list[str]:
    """List every difference from the ideal ring, in which all lists and predecessors are right."""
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
    """The first live entry of the list."""
    return next((member for member in state.successors if member in ring), None)


def _format_members(members: Collection[Member]) -> str:
    return " ".join(map(str, members)) or "nobody"
