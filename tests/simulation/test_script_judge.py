"""The checker for the chaos suite's scripts detects each kind of violation in an event log."""

import zlib
from dataclasses import replace
from pathlib import Path

import pytest

from simulation.real_scripts.judge import BYTES_MAX, LoggedEvent, find_violations
from simulation.real_scripts.plan import STORIES, draw_round
from simulation.real_scripts.script import RealScriptPlan, answer, make_item

PLAN = RealScriptPlan("unused", "stopped", "lanes", items=2, concurrency=1, calls_max=2)
CALLS = "begin 0, end 0, begin 1, end 1"
RESULTS = "got 0, got 1, outcome 0 done"


def judge(log, plan=PLAN, **more):
    """Return the violations in a log, with events one second apart and one process per item."""
    events = []
    for at_s, line in enumerate(log.split(", ")):
        name, number, *given = line.split()
        checksum = zlib.crc32(answer(plan, 0, make_item(plan, int(number)))[1])
        value = given[0] if given else str(checksum)
        events.append(LoggedEvent(name, 0, int(number), int(number), 0, at_s, value))
    return [*find_violations(plan, events, slots=9, **more)]


def test_valid_log_passes():
    assert judge(f"{CALLS}, {RESULTS}") == []


@pytest.mark.parametrize(
    ("log", "violation"),
    [
        (f"begin 0, begin 1, end 0, end 1, {RESULTS}", "2 calls ran at once"),
        (f"begin 0, begin 1, end 1, alive 0, {RESULTS}", "2 calls ran at once"),
        (f"begin 0, {CALLS}, {RESULTS}", "3 calls began"),
        (f"{CALLS}, memory 0 {BYTES_MAX + 1}, {RESULTS}", "MiB of memory"),
        (f"{CALLS}, got 1, got 0, outcome 0 done", "in their order"),
        (f"{CALLS}, got 0, outcome 0 done", "in their order"),
        (f"{CALLS}, got 0 7, got 1, outcome 0 done", "item 0 is wrong"),
        (f"{CALLS}, got 0", "the outcome is None"),
    ],
)
def test_rule_violation_is_detected(log, violation):
    [found] = judge(log)
    assert violation in found


def test_extra_concurrent_calls_are_allowed_after_node_is_killed():
    assert judge(f"begin 0, begin 1, end 0, end 1, {RESULTS}", node_killed_s=0.5) == []


def test_call_limit_error_before_limit_is_reached_is_violation():
    [found] = judge("begin 0, end 0, outcome 0 CallLimitError", replace(PLAN, story="overspent"))
    assert "after 1 calls" in found


@pytest.mark.parametrize(("sizes", "what"), [((10, 0), "items"), ((0, 10), "results")])
def test_excessive_read_ahead_bytes_are_detected(monkeypatch, sizes, what):
    monkeypatch.setattr("simulation.real_scripts.judge.BYTES_MAX", 15)
    plan = replace(PLAN, sizes=(sizes,))
    in_turn = "read 0, begin 0, end 0, got 0, read 1, begin 1, end 1, got 1, outcome 0 done"
    assert judge(in_turn, plan) == []
    [found] = judge(f"read 0, read 1, {CALLS}, {RESULTS}", plan)
    assert f"of {what} were ahead" in found


def test_three_rounds_cover_all_short_scenarios():
    plans = [plan for seed in range(3) for plan in draw_round(seed, Path(), is_long=False)]
    short = {name: story for name, story in STORIES.items() if not story.is_long}
    expected = {(name, kind) for name, story in short.items() for kind in story.kinds}
    assert {(plan.story, plan.kind) for plan in plans} == expected
