"""The record simulator passes under faults, is deterministic, and detects injected bugs."""

import subprocess
import sys

import pytest

from simulation.records.__main__ import main
from simulation.records.mutants import MUTANTS
from simulation.records.plan import draw_plan
from simulation.records.run import run_plan

DIGEST = "34cd8cd60db1cb1b58274d404dbef133"
"""The trace digest of seed 1 on any Python version. Protocol or simulator changes alter it."""

HARMLESS_ALONE = {"no-epoch-in-ballots"}
"""Mutants that violate no invariant on their own. See docs/internals/records.md."""

SEEDS_MAX = 150
"""An injected bug must be detected within this many seeds."""


@pytest.mark.parametrize("seed", [11126, 12636])
def test_regression_seeds_pass(seed, capsys):
    assert main(["--seed", str(seed)]) == 0, capsys.readouterr().out


@pytest.mark.long
@pytest.mark.parametrize("first", range(0, 60, 20))
def test_sampled_seeds_pass(first, capsys):
    assert main(["--seed", str(first), "--seeds", "20"]) == 0, capsys.readouterr().out


@pytest.mark.long
def test_same_seed_gives_same_run_across_processes():
    outcome = run_plan(draw_plan(1))
    assert outcome.violation is None
    assert outcome.digest == DIGEST
    code = (
        "from simulation.records.plan import draw_plan;"
        "from simulation.records.run import run_plan as carry_out;"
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


@pytest.mark.long
def test_different_seed_gives_different_run():
    assert run_plan(draw_plan(2)).digest != DIGEST


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(MUTANTS.keys() - HARMLESS_ALONE))
def test_simulator_detects_protocol_mutants(name):
    for seed in range(SEEDS_MAX):
        if run_plan(draw_plan(seed), mutant=MUTANTS[name]).violation:
            print(f"{name}: found after {seed + 1} seeds")
            return
    pytest.fail(f"{SEEDS_MAX} seeds did not show what is wrong with {name}")


def users_can_see(name, seeds):
    return any(
        run_plan(draw_plan(seed), mutant=MUTANTS[name], strict=False).violation for seed in seeds
    )


@pytest.mark.long
@pytest.mark.parametrize("name", ["new-majority-only", "current-successors", "blind-retry"])
def test_quorum_mutants_are_detectable_from_client_histories(name):
    assert users_can_see(name, range(SEEDS_MAX))


def test_failure_prints_reproduction_command(capsys):
    assert main(["--mutant", "current-successors", "--seed", "1"]) == 1
    printed = capsys.readouterr().out
    again, smaller = (
        next(line.split(word)[1] for line in printed.splitlines() if word in line).split()
        for word in ("again: ", "smaller: ")
    )
    assert again[:3] == ["python", "-m", "simulation.records"]
    assert main(again[3:]) == 1
    assert main(smaller[3:]) == 1
    assert "***" in capsys.readouterr().out
