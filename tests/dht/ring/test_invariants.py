"""Each invariant of the ring detects its violations."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from map_reduce.dht.ring.invariants import (
    RingStates,
    compare_with_ideal,
    find_violations,
    index_by_member,
    principals,
)
from map_reduce.messages import Neighbours
from map_reduce.messages.identifiers import Address, Member, in_open_arc
from simulation.ring.judge import lost_principals, unverified_pointers
from simulation.ring.world import in_ring_order

A, B, C, D = (Member(address, 1) for address in in_ring_order(4))


def ring(places: dict[Member, str]) -> RingStates:
    """Build ring states. ``{A: "d bc"}`` gives A the predecessor D and the successors B and C."""
    names = {member.address.host: member for member in (A, B, C, D)}
    return index_by_member(
        Neighbours(member, names[text[0]], tuple(names[name] for name in text[2:]))
        for member, text in places.items()
    )


IDEAL = ring({A: "d bc", B: "a cd", C: "b da", D: "c ab"})


def test_ideal_ring_has_no_violations() -> None:
    assert find_violations(IDEAL) == []
    assert compare_with_ideal(IDEAL, 2) == []
    assert principals(IDEAL) == {A, B, C, D}
    assert compare_with_ideal(ring({A: "a a"}), 2) == []


def test_wrong_successors_or_predecessor_differ_from_ideal_ring() -> None:
    assert any("successors" in flaw for flaw in compare_with_ideal(IDEAL, 3))
    assert compare_with_ideal(ring({A: "b b", B: "b a"}), 2) == [
        "b:" + str(B.address.port) + flaw_of_b()
    ]


def flaw_of_b() -> str:
    return f" has predecessor {B}, not {A}"


def test_successor_list_of_only_dead_members_violates_r1() -> None:
    assert any(text.startswith("R1") for text in find_violations(ring({A: "d bc", D: "a ab"})))


def test_unordered_duplicate_or_self_successor_violates_r2() -> None:
    for text in ("d cb", "d bb", "d ab"):
        wrong = find_violations(ring({A: text, B: "a cd", C: "b da", D: "c ab"}))
        assert any(line.startswith("R2") for line in wrong), text


def test_disjoint_rings_or_double_loop_violate_r3() -> None:
    two = find_violations(ring({A: "c c", C: "a a", B: "d d", D: "b b"}))
    assert any("2 rings" in text for text in two)
    twice = find_violations(ring({A: "d c", C: "a b", B: "c d", D: "b a"}))
    assert any("goes round 2 times" in text for text in twice)


def test_skipped_member_is_not_a_principal() -> None:
    skipping = ring({A: "d cd", B: "a cd", C: "b da", D: "c ab"})
    assert principals(skipping) == {A, C, D}
    assert lost_principals(principals(IDEAL), principals(skipping), skipping) != []
    without_b = ring({A: "d cd", C: "b da", D: "c ac"})
    assert lost_principals(principals(IDEAL), principals(without_b), without_b) == []


def test_member_listed_only_by_old_incarnation_is_not_a_principal() -> None:
    old = Member(B.address, 0)
    states = index_by_member(
        [Neighbours(A, B, (old, C)), Neighbours(B, A, (C, A)), Neighbours(C, B, (A, B))]
    )
    assert B not in principals(states)


def test_skipped_member_is_not_a_principal_despite_stale_successor_entry() -> None:
    """Whether B counts as skipped must not depend on whether the restarted C is alive."""
    old = Member(C.address, 0)
    with_c = index_by_member(
        [
            Neighbours(D, C, (A, old)),
            Neighbours(A, D, (B, C)),
            Neighbours(B, A, (C, D)),
            Neighbours(C, B, (D, A)),
        ]
    )
    without = index_by_member([state for state in with_c.values() if state.member != C])
    assert B not in principals(with_c)
    assert B not in principals(without)


def test_unverified_pointer_violates_r6() -> None:
    before = Neighbours(A, D, (B, C))
    assert unverified_pointers(before, Neighbours(A, D, (C, D)), ()) == [], "next in the list"
    assert unverified_pointers(before, Neighbours(A, D, (D,)), ()) != []
    assert unverified_pointers(before, Neighbours(A, D, (D,)), {D}) == [], "it just answered"
    assert unverified_pointers(before, Neighbours(A, C, (B, C)), ()) != []


ADDRESSES = [Address(f"n{number}", 1) for number in range(12)]
LISTS = st.dictionaries(
    st.sampled_from([Member(address, 1) for address in ADDRESSES]),
    st.lists(st.builds(Member, st.sampled_from(ADDRESSES), st.integers(1, 2)), max_size=5),
)


@given(LISTS)
def test_principals_match_brute_force_definition(lists: dict[Member, list[Member]]) -> None:
    states = index_by_member([Neighbours(m, m, tuple(named)) for m, named in lists.items()])
    taken = {member.address: member for member in states}
    skipped = set()
    for member, named in lists.items():
        now = [m for m in named[:-1] if taken.get(m.address, m) == m]
        chain = [member, *now, *named[-1:]]
        for a, b in pairwise(chain):
            skipped |= {m for m in states if in_open_arc(a.identifier, m.identifier, b.identifier)}
    assert principals(states) == states.keys() - skipped
