"""When a member runs a repair pass, and which blocks it checks."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from map_reduce.dht.blocks.repair_schedule import UNSETTLED_MAX, RepairSchedule
from map_reduce.dht.blocks.scrubbing import SUSPECTS_MAX, ScrubQueue

PLACES = [(None, (number,)) for number in range(3)]
SETTLE_S, INTERVAL_S = 1.0, 30.0

moments = st.tuples(
    # Seconds since the previous event.
    st.floats(0.1, 5.0),
    st.sampled_from(["nothing", "nothing", "change", "soon", "busy", "failed"]),
)


@given(st.lists(moments, max_size=80))
def test_repair_waits_for_stable_neighbours_for_bounded_time(story):
    now_s, place, looked_s, restless_s = 0.0, 0, 0.0, 0.0
    times = RepairSchedule(SETTLE_S, INTERVAL_S, PLACES[0], now_s)
    for after_s, what in story:
        now_s += after_s
        changed = what == "change"
        if changed:
            place = (place + 1) % len(PLACES)
        if what == "soon":
            times.schedule_soon(now_s)
        restless_s = restless_s + after_s if changed else 0.0
        due = times.claim_due_pass(PLACES[place], now_s)
        if due:
            looked_s = now_s
            times.ended(busy=what == "busy", failed=what == "failed", now_s=now_s)
        if changed and restless_s < UNSETTLED_MAX * SETTLE_S:
            assert not due or restless_s >= SETTLE_S, "the neighbours have just changed"
        assert now_s - looked_s <= INTERVAL_S + UNSETTLED_MAX * SETTLE_S + 5.0


def test_failed_repairs_are_retried_with_exponential_backoff():
    times = RepairSchedule(SETTLE_S, INTERVAL_S, PLACES[0], 0.0)
    now_s, gaps = 0.0, []
    for _ in range(7):
        began_s = now_s
        while not times.claim_due_pass(PLACES[0], now_s):
            now_s += 0.25
        gaps.append(now_s - began_s)
        times.ended(busy=False, failed=True, now_s=now_s)
    assert gaps == [1.0, 2.0, 4.0, 8.0, 16.0, 30.0, 30.0]
    times.ended(busy=True, failed=False, now_s=now_s)
    assert not times.claim_due_pass(PLACES[0], now_s + 0.5)
    assert times.claim_due_pass(PLACES[0], now_s + 1.0)


def test_scrubbing_checks_suspect_blocks_before_other_blocks():
    checks = ScrubQueue(["a", "b"], 0.0, round_s=10.0)
    checks.suspect("s")
    assert [checks.next(lambda: "xy", 0.0) for _ in range(4)] == ["s", "a", "b", None]
    assert checks.next(lambda: "xy", 9.9) is None
    checks.suspect("b")
    assert [checks.next(lambda: "xy", 10.0) for _ in range(4)] == ["b", "x", "y", None]
    assert checks.next(lambda: (), 20.0) is None
    assert checks.next(lambda: "z", 29.0) is None


def test_number_of_suspect_blocks_is_bounded():
    checks = ScrubQueue([], 0.0)
    for number in range(SUSPECTS_MAX + 5):
        checks.suspect(str(number))
    found = 0
    while checks.next(lambda: (), 0.0) is not None:
        found += 1
    assert found == SUSPECTS_MAX


def due_times(schedule, start_s, end_s, place=lambda now_s: PLACES[0]):
    """Poll the schedule every 0.25 s, and return the times at which a pass was due."""
    times = (step / 4 for step in range(4 * start_s, 4 * end_s))
    return [now_s for now_s in times if schedule.claim_due_pass(place(now_s), now_s)]


def test_constant_change_after_quiet_period_postpones_each_pass_by_the_maximum():
    schedule = RepairSchedule(SETTLE_S, INTERVAL_S, PLACES[0], 0.0)
    assert due_times(schedule, 0, 50) == [SETTLE_S, SETTLE_S + INTERVAL_S]
    changing = due_times(schedule, 50, 75, lambda now_s: (None, (now_s,)))
    assert changing == [50 + count * UNSETTLED_MAX * SETTLE_S for count in (1, 2)]
    assert due_times(schedule, 75, 90) == [75 + SETTLE_S]


def test_successful_pass_resets_backoff_and_keeps_earlier_request():
    schedule = RepairSchedule(SETTLE_S, INTERVAL_S, PLACES[0], 0.0)
    for now_s, failed in ((1, True), (40, True), (80, False), (120, True)):
        assert schedule.claim_due_pass(PLACES[0], now_s)
        schedule.ended(busy=False, failed=failed, now_s=now_s)
    assert due_times(schedule, 120, 125) == [120 + 2 * SETTLE_S]
    schedule.schedule_soon(125)
    schedule.schedule_soon(125.5)
    schedule.ended(busy=False, failed=False, now_s=125.5)
    assert due_times(schedule, 126, 130) == [125 + SETTLE_S]


def test_next_scrubbing_round_is_timed_from_last_block_of_previous_round():
    checks = ScrubQueue(["a"], 0.0, round_s=10.0)
    assert [checks.next(lambda: "x", now_s) for now_s in (8, 17.5, 18)] == ["a", None, "x"]
