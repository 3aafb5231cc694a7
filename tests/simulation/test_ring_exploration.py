"""Model checking of small rings, which is exhaustive if the state space is small enough."""

from __future__ import annotations

import pytest

from map_reduce.dht.ring.member import RingMember
from simulation.ring import mutants
from simulation.ring.explore import explore
from simulation.ring.small_ring import SmallRing, SmallState
from simulation.ring.world import in_ring_order


def test_three_member_ring_keeps_invariants_and_heals_in_every_state() -> None:
    findings = explore(SmallRing(in_ring_order(3), 2), 10_000, healing=True)
    assert findings.wrong == []
    assert findings.exhausted
    assert findings.states > 250


def test_three_member_ring_with_one_successor_keeps_invariants() -> None:
    findings = explore(SmallRing(in_ring_order(3), 1), 10_000)
    assert findings.wrong == []
    assert findings.exhausted


@pytest.mark.long
def test_four_member_ring_keeps_invariants_in_explored_states() -> None:
    findings = explore(SmallRing(in_ring_order(4), 2), 3_000)
    assert findings.wrong == []


@pytest.mark.long
def test_ring_heals_after_late_replies_and_false_failure_detections() -> None:
    late = SmallRing(in_ring_order(3), 2, late_replies=True)
    assert explore(late, 1_000, healing=True).wrong == []
    dropping = SmallRing(in_ring_order(4), 2, wrong_drops=True, crashes=False, settled=True)
    assert explore(dropping, 500, healing=True).wrong == []


@pytest.mark.slow
@pytest.mark.parametrize("late_replies", [False, True])
@pytest.mark.parametrize("successors_max", [1, 2])
def test_three_member_ring_heals_when_deaths_are_detected_by_failed_requests(
    successors_max: int, late_replies: bool
) -> None:
    ring = SmallRing(in_ring_order(3), successors_max, by_asking=True, late_replies=late_replies)
    findings = explore(ring, 30_000, healing=True)
    assert findings.wrong == []
    assert findings.exhausted


@pytest.mark.parametrize(
    ("kind", "by_asking", "found"),
    [
        (mutants.UntruncatedLists, False, "R2"),
        (mutants.KeepsDeadPredecessor, False, "does not heal"),
        (mutants.KeepsDeadPredecessor, True, "does not heal"),
        (mutants.AdoptsUnasked, True, "R1"),
    ],
)
def test_exploration_detects_mutants(kind: type[RingMember], by_asking: bool, found: str) -> None:
    ring = SmallRing(in_ring_order(3), 2, kind=kind, by_asking=by_asking)
    wrong, *_ = explore(ring, 5_000, healing="heal" in found).wrong
    assert found in wrong


@pytest.mark.long
def test_exploration_detects_mutant_whose_ring_never_heals() -> None:
    ring = SmallRing(
        in_ring_order(4),
        2,
        wrong_drops=True,
        crashes=False,
        settled=True,
        kind=mutants.NoViewCandidates,
    )
    wrong, *_ = explore(ring, 200_000, healing=True).wrong
    assert "does not heal" in wrong


def test_violation_includes_steps_to_reproduce() -> None:
    ring = SmallRing(in_ring_order(3), 2, kind=mutants.AdoptsUnasked, by_asking=True)
    told = [line for line in explore(ring, 5_000).wrong if line.split()[0] in "abc"]
    state = ring.start()
    for line in told:
        assert ring.violations_in(state) == []
        state = after(ring, state, line)
    assert ring.violations_in(state) != []


def after(ring: SmallRing, state: SmallState, told: str) -> SmallState:
    return {ring.describe_message(label): found for label, found in ring.steps(state)}[told]


def double_loop(kind: type[RingMember]) -> tuple[SmallRing, SmallState]:
    """Split a ring into the cycles a-c and b-d, through false failure detections."""
    ring = SmallRing(in_ring_order(4), 2, wrong_drops=True, crashes=False, settled=True, kind=kind)
    state = ring.start()
    for name in "acbd":
        for step in ("wrongly drops", "goes on, and the notified wrongly doubts its predecessor"):
            state = after(ring, state, f"{name} {step}")
    return ring, state


def test_ring_that_wraps_around_twice_heals_only_with_membership_view() -> None:
    ring, state = double_loop(RingMember)
    assert ring.heals(state, set())
    ring, state = double_loop(mutants.NoViewCandidates)
    assert not ring.heals(state, set())
