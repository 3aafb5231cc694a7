"""Simulated jobs are correct under faults, and the invariant checker detects injected bugs."""

import pytest

from map_reduce.testing.virtual_cluster.plan import JobFault, JobPlan, generate_plan
from simulation.jobs.__main__ import main
from simulation.jobs.mutants import MUTANTS, mutated
from simulation.jobs.plan import with_cancels, with_overload, with_restarts
from simulation.jobs.run import CheckedRun
from simulation.jobs.work import SyntheticWork, carry_out

FOUND_BY = {
    "reduce-before-the-ledger": 3,
    "tell-the-end-at-once": 0,
    "nobody-takes-over": 2,
    "outcomes-are-not-kept": 21,
    "nothing-is-adopted": 24,
    "a-takeover-forgets-the-bounds": 13,
    "a-useless-output-is-made-as-before": 81,
    "only-the-first-of-a-batch-goes": 1,
    "attempts-of-no-epoch": 21,
    "old-masters-write": 103,
    "the-ledger-is-not-read": 246,
    "a-cancel-is-not-passed-on": 4,
}
"""For each mutant, a seed that detects it."""

RARE = {"any-master-may-take-a-report"}
"""Mutants that thousands of seeds did not detect. Tests in ``tests/scheduling`` cover them."""


@pytest.mark.long
def test_jobs_are_correct_despite_node_deaths_and_cancellations():
    outcomes = [carry_out(with_cancels(generate_plan(seed))) for seed in range(16)]
    assert [outcome.violation for outcome in outcomes] == [None] * 16
    assert sum(outcome.takeovers for outcome in outcomes) >= 3


@pytest.mark.long
def test_jobs_are_correct_when_nodes_restart_with_their_disks():
    outcomes = [carry_out(with_restarts(generate_plan(seed))) for seed in range(8)]
    assert [outcome.violation for outcome in outcomes] == [None] * 8


@pytest.mark.long
@pytest.mark.parametrize("seed", [0, 1, 3])
def test_job_finishes_on_overloaded_nodes(seed):
    assert carry_out(with_overload(generate_plan(seed))).violation is None


@pytest.mark.long
def test_consecutive_master_failures_do_not_slow_down_takeover():
    acts = tuple(JobFault(at_s * 1_000_000, "vanish", (-1,)) for at_s in (2, 6))
    run = CheckedRun(JobPlan(1, True, 5, 1, 60, True, 0.0, 0.0, acts), SyntheticWork())
    epochs = []
    for act in acts:
        run.world.at(act.at_us + 3_000_000, None, lambda: epochs.append(run.cluster.last_epoch))
    assert run.run().violation is None
    assert epochs == [2, 3]


@pytest.mark.long
@pytest.mark.parametrize("heavy", [False, True])
@pytest.mark.parametrize("down_s", [{0: 1, 1: 1.5, 2: 3}, {2: 1}], ids=["all", "not the master"])
def test_restarted_nodes_reuse_their_map_outputs(down_s, heavy):
    acts = tuple(JobFault(6_000_000, "restart", (n,), int(s * 1e6)) for n, s in down_s.items())
    plan = JobPlan(1, False, 3, 1, 9 if heavy else 45, True, 0.0, 0.0, acts, heavy=heavy)
    run = CheckedRun(plan, SyntheticWork())
    assert run.run().violation is None
    maps = [each for each in run.cluster.runs if each.attempt.phase == "map"]
    early = [each for each in maps if each.node in down_s and (each.ended_s or 6) < 5]
    late = {(each.attempt.task, at) for each in maps if each.began_s > 6 for at in each.records}
    assert early
    assert not [each for each in early if late & {(each.attempt.task, at) for at in each.records}]
    figures = run._read_job_end().figures
    assert figures.attempts >= len(run.cluster.runs)
    assert figures.repeated >= len(down_s)


@pytest.mark.long
def test_repeating_map_task_after_takeover_is_not_a_violation():
    run = CheckedRun(with_cancels(generate_plan(1798319814)), SyntheticWork())
    assert run.run().violation is None
    run.cluster.schedulers[-1].reported.clear()
    assert "mapped again" in run._check_repeated_work()


@pytest.mark.long
def test_same_seed_gives_same_run():
    assert carry_out(generate_plan(7)) == carry_out(generate_plan(7))
    assert generate_plan(7) != generate_plan(8)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(MUTANTS.keys() - RARE))
def test_simulator_detects_mutants(name):
    plan = generate_plan(FOUND_BY[name])
    if "cancel" in name:
        plan = with_cancels(plan)
    with mutated(name):
        assert carry_out(plan).violation
    assert carry_out(plan).violation is None


def test_failure_prints_reproduction_command(capsys):
    name = "tell-the-end-at-once"
    assert main(["--seed", "0", "--mutant", name]) == 1
    output = capsys.readouterr().out
    assert f"python -m simulation.jobs --seed 0 --mutant {name} --trace" in output


def test_every_mutant_restores_patched_attribute():
    before = {name: m.owner.__dict__[m.attribute] for name, m in MUTANTS.items()}
    for name in MUTANTS:
        with mutated(name):
            pass
    assert {name: m.owner.__dict__[m.attribute] for name, m in MUTANTS.items()} == before
