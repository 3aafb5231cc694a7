"""Property tests over random interleavings of ring operations on five members."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from simulation.ring.small_ring import SmallRing
from simulation.ring.world import in_ring_order


@settings(max_examples=25, deadline=None)
@given(st.lists(st.integers(0, 99), max_size=40), st.booleans())
def test_invariants_hold_for_any_order_of_joins_crashes_and_stabilizations(
    choices: list[int], late: bool
) -> None:
    ring = SmallRing(in_ring_order(5), 3, late_replies=late)
    state = ring.start()
    story = []
    for choice in choices:
        steps = list(ring.steps(state))
        label, state = steps[choice % len(steps)]
        story.append(ring.describe_message(label))
        assert ring.violations_in(state) == [], story
    assert ring.heals(state, set()), story


@settings(max_examples=15, deadline=None)
@given(st.lists(st.integers(0, 99), max_size=40))
def test_ring_heals_after_false_failure_detections_in_any_order(choices: list[int]) -> None:
    ring = SmallRing(in_ring_order(5), 3, wrong_drops=True, crashes=False, settled=True)
    state = ring.start()
    story = []
    for choice in choices:
        steps = list(ring.steps(state))
        label, state = steps[choice % len(steps)]
        story.append(ring.describe_message(label))
    assert ring.heals(state, set()), story
