"""Failure detection and membership under simulated faults, with and without each safeguard."""

from __future__ import annotations

import pytest

from map_reduce.dht.ring.member import RingMember
from map_reduce.testing.virtual_cluster.plan import PlanEvent
from map_reduce.testing.virtual_cluster.world import SECOND_US
from simulation.membership.__main__ import main
from simulation.membership.healing import (
    bootstrap,
    closing,
    partition,
    wrongly_suspected,
)
from simulation.membership.suspicion import (
    PlainMember,
    draw_faults,
    false_deaths,
    suspicion,
)
from simulation.membership.view import one_hop
from simulation.ring import mutants
from simulation.ring.plan import RingActKind, RingPlan, RingRunSettings
from simulation.ring.run import run_plan

pytestmark = pytest.mark.long

S = SECOND_US
ONE_WAY = (
    PlanEvent(5 * S, RingActKind.DEAFEN, (0, 1), 60 * S),
    PlanEvent(5 * S, RingActKind.DEAFEN, (1, 0), 60 * S),
)


def test_short_pauses_and_network_faults_cause_no_false_deaths() -> None:
    acts = draw_faults(12, 100, 3, (1.0, 10.0))
    assert sum(act.kind == RingActKind.PAUSE for act in acts) >= 6
    assert false_deaths(12, 100, 3, acts, RingMember) == []
    assert false_deaths(12, 100, 3, acts, PlainMember) != []


def test_witnesses_prevent_false_deaths_on_one_way_link() -> None:
    assert false_deaths(6, 60, 1, ONE_WAY, RingMember) == []
    assert false_deaths(6, 60, 1, ONE_WAY, mutants.UnconfirmedDeaths) != []


START = (PlanEvent(0, RingActKind.SETTLE, (5,)),)
PAUSED_WATCHER = (
    *START,
    PlanEvent(10 * S, RingActKind.CRASH, (1,)),
    *(PlanEvent(11_500_000, RingActKind.PAUSE, (node,), 9 * S) for node in (0, 2, 3, 4)),
)
"""One node crashes, and all others are paused shortly afterwards for nine seconds."""

STOPPED = (*START, PlanEvent(5 * S, RingActKind.PAUSE, (2,), 45 * S))

CALLED_DEAD_JUST_NOW = (*START, PlanEvent(5 * S, RingActKind.PAUSE, (2,), 23_500_000))
"""A paused node resumes while gossip about its death is still spreading."""


@pytest.mark.parametrize(
    ("kind", "acts", "seed", "told"),
    [
        (mutants.NoGraceAfterPause, PAUSED_WATCHER, 2, "F1"),
        (mutants.NeverRefutes, STOPPED, 2, "misses"),
        (mutants.IgnoresVersions, CALLED_DEAD_JUST_NOW, 5, "F2"),
        (mutants.NoGossip, STOPPED, 2, "misses"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_simulator_detects_failure_detector_and_view_mutants(
    kind: type[RingMember], acts: tuple[PlanEvent, ...], seed: int, told: str
) -> None:
    settings = RingRunSettings(seed, members=6, quiet_s_max=60, successors_max=2)
    joiner = PlanEvent(52 * S, RingActKind.JOIN, (5, 0))
    plan = RingPlan((*acts, joiner), 60 * S)
    assert run_plan(settings, plan).violation is None
    violation = run_plan(settings, plan, kind=kind).violation
    assert violation is not None
    assert told in violation


def test_detector_has_fewer_false_deaths_than_plain_swim() -> None:
    table = suspicion(12, 80, 1)
    plain, ours = map(int, table.column("false deaths"))
    assert ours == 0 < plain


@pytest.mark.slow
def test_most_lookups_take_one_hop_under_churn() -> None:
    (share,) = one_hop(40, [0.5], 10, 1).column("share")
    assert float(share) > 0.95
    (blind,) = one_hop(40, [0.5], 10, 1, view_max=2).column("share")
    assert float(blind) < 0.9, "without the view they take more"


def test_ring_recovers_from_false_deaths() -> None:
    table = wrongly_suspected(20, 0.2, 40, 1, seed=1)
    assert table.column("called dead") == [4]
    assert float(table.column("ideal after s")[0]) < 10


def test_partitioned_rings_merge_after_network_heals() -> None:
    table = partition(12, 1.5, 1, seed=1)
    assert table.column("rings meanwhile") == [2]
    assert float(table.column("ideal after s")[0]) < 120


def test_ring_heals_or_stops_serving_if_first_member_dies_early() -> None:
    table = bootstrap(8, [1, 20, 3000], seed=1)
    counts = (table.column(name) for name in ("serve", "cut off", "refused"))
    for *numbers, outcome in zip(*counts, table.column("outcome"), strict=True):
        assert sum(map(int, numbers)) == 7
        assert outcome in ("ideal", "nobody serves")


def test_command_prints_table(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["one-hop", "--members", "6", "--seconds", "5", "--changes", "0"]) == 0
    assert "in one hop" in capsys.readouterr().out


def test_ring_heals_sooner_after_kill_than_after_silent_failure() -> None:
    ((_, killed_s, _, vanished_s, _),) = closing([5], 2, seed=1).rows
    assert 5 <= float(killed_s) < 10
    assert 20 <= float(vanished_s) < 30
