"""Exhaustive model checking of Paxos with a few proposers and replicas."""

import pytest

from map_reduce.dht.records.paxos import Proposer
from simulation.records.__main__ import main
from simulation.records.explore import SCENARIOS, Explorer
from simulation.records.mutants import MUTANTS

pytestmark = pytest.mark.long


class OneIsEnough(Proposer):
    """A deliberately broken proposer that treats a single replica as a quorum."""

    def _is_quorum(self, agreeing, configs):
        return bool(agreeing)


@pytest.mark.parametrize(
    "name",
    [
        "one-of-three-replaced",
        "the-only-one-replaced",
        pytest.param("late-writes", marks=pytest.mark.slow),
    ],
)
def test_invariants_hold_in_every_interleaving(name):
    explored = Explorer(SCENARIOS[name]).explore(100)
    assert explored.whole
    assert explored.violation is None
    assert explored.states > 1000


def test_state_counts_are_deterministic_and_match_manual_count():
    first, again = (Explorer(SCENARIOS["two-writers"]).explore(5).new for _ in range(2))
    assert first == again
    # These were counted by hand. For example, the first step is one of 6 requests or 2 timeouts.
    assert first[:3] == [1, 8, 35]


def test_exploration_detects_minority_quorums():
    explored = Explorer(SCENARIOS["two-writers"], OneIsEnough).explore(12)
    assert "does not build on" in explored.violation or "both" in explored.violation


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_exploration_detects_reconfiguration_without_identity_write():
    kind = MUTANTS["no-identity-write"].proposer
    scenario = SCENARIOS["the-only-one-replaced-in-two-goes"]
    explored = Explorer(scenario, kind).explore(23)
    assert "does not build on" in explored.violation
    assert Explorer(scenario).explore(len(explored.new)).violation is None


def test_command_prints_exploration_summary(capsys):
    assert main(["--explore", "one-of-three-replaced"]) == 0
    assert "states, all that can happen; nothing wrong" in capsys.readouterr().out
    assert main(["--explore", "two-writers", "--depth", "5"]) == 0
    assert "all that can happen in 5 steps" in capsys.readouterr().out
