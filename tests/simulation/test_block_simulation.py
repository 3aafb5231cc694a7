"""The block simulator passes under faults, is deterministic, and detects injected bugs."""

from __future__ import annotations

import subprocess
import sys

import pytest

from simulation.blocks.__main__ import main
from simulation.blocks.losses import REPAIR_S, blocks_lost, plan_deaths
from simulation.blocks.mutants import MUTANTS
from simulation.blocks.plan import draw_plan
from simulation.blocks.run import run_plan

DIGEST = "c3bf9539a34a7f4067ee485de0477607"
"""The trace digest of seed 1 on any Python version. Protocol or simulator changes alter it."""

SEEDS_MAX = 100
"""An injected bug must be detected within this many seeds."""

RARE = {"mark-nothing", "take-after-hand-over"}
"""Mutants that 3,000 seeds did not detect. Unit tests in ``tests/dht/blocks`` cover them."""

LATE = {"leave-without-hand-over", "keep-unchecked"}
"""Mutants that are detected only after many seeds."""


@pytest.mark.parametrize(
    "seed", [147, 269, 10106, 10703, 100244, 101220, 102592, 103752, 104012, 200555]
)
def test_regression_seeds_pass(seed, capsys):
    assert main(["--seed", str(seed)]) == 0, capsys.readouterr().out


@pytest.mark.long
def test_sampled_seeds_pass(capsys):
    assert main(["--seeds", "25"]) == 0, capsys.readouterr().out


@pytest.mark.long
def test_uploads_survive_relay_node_death_and_deletion_of_another_job():
    outcomes = [run_plan(draw_plan(seed, uploads=True)) for seed in (*range(12), 27)]
    assert not [outcome.violation for outcome in outcomes if outcome.violation]
    for event in ("deaths while passing a part on", "uploads that sent nothing"):
        assert any(outcome.work[event] for outcome in outcomes)


@pytest.mark.long
def test_same_seed_gives_same_run_across_processes():
    outcome = run_plan(draw_plan(1))
    assert outcome.violation is None
    assert outcome.digest == DIGEST
    code = (
        "from simulation.blocks.plan import draw_plan;"
        "from simulation.blocks.run import run_plan as carry_out;"
        "print(carry_out(draw_plan(1)).digest)"
    )
    again = subprocess.run(
        [sys.executable, "-c", code],
        env={"PYTHONHASHSEED": "7", "PYTHONPATH": ":".join(sys.path)},
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    assert again.stdout.strip() == DIGEST


def test_tracing_does_not_change_a_run():
    assert run_plan(draw_plan(1), readable=True).digest == DIGEST


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.slow if name in LATE else ())
        for name in sorted(MUTANTS.keys() - RARE)
    ],
)
def test_simulator_detects_block_layer_mutants(name):
    for seed in range(SEEDS_MAX):
        if run_plan(draw_plan(seed), mutant=MUTANTS[name]).violation:
            print(f"{name}: found after {seed + 1} seeds")
            return
    pytest.fail(f"{SEEDS_MAX} seeds did not show what is wrong with {name}")


@pytest.mark.parametrize("deaths", [[0, 1], [1, 2], [0, 2]])
def test_no_block_is_lost_when_two_of_three_holders_die_simultaneously(deaths):
    outcome = run_plan(plan_deaths(1, deaths, holders=3))
    assert blocks_lost(outcome) == 0
    assert outcome.work["reads done"] == 12


@pytest.mark.long
@pytest.mark.parametrize("deaths", [[0, 1, 2, 3], [4, 3, 2, 1]])
def test_no_block_is_lost_when_four_of_five_holders_die_in_sequence(deaths):
    outcome = run_plan(plan_deaths(2, deaths, apart_s=REPAIR_S))
    assert blocks_lost(outcome) == 0
    assert outcome.work["reads done"] == 12


@pytest.mark.long
def test_block_is_lost_only_if_all_holders_are_lost():
    assert blocks_lost(run_plan(plan_deaths(1, [0, 1, 2], holders=3))) == 1
    assert blocks_lost(run_plan(plan_deaths(1, [0, 1, 2], holders=3, data_folders=True))) == 0
    assert blocks_lost(run_plan(plan_deaths(1, [0, 1, 2, 3]))) == 0
    assert blocks_lost(run_plan(plan_deaths(1, [0, 1, 2, 3, 4]))) >= 1


@pytest.mark.long
def test_failure_prints_reproduction_command(capsys):
    assert main(["--mutant", "acknowledge-one-copy", "--seed", "0"]) == 1
    printed = capsys.readouterr().out
    again, smaller = (
        next(line.split(word)[1] for line in printed.splitlines() if word in line).split()
        for word in ("again: ", "smaller: ")
    )
    assert again[:3] == ["python", "-m", "simulation.blocks"]
    assert main(again[3:]) == 1
    assert main(smaller[3:]) == 1
    assert "***" in capsys.readouterr().out
