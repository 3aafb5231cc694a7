"""A few seeds of the simulator of loops, and rules whose absence it must notice."""

import pytest

from map_reduce.jobs.scheduling.call_budget import CallBudget
from map_reduce.jobs.scheduling.call_shares import CallShares
from map_reduce.loops.batches import BatchScheduler
from map_reduce.loops.ledger import LoopLedger
from simulation.loops.plan import draw_plan
from simulation.loops.run import run_plan


@pytest.mark.parametrize("seed", range(16))
def test_nothing_goes_wrong(seed):
    assert run_plan(draw_plan(seed)).violation is None


def test_a_seed_decides_everything():
    first, again, other = (run_plan(draw_plan(seed)).digest for seed in (1, 1, 3))
    assert first == again != other


MUTANTS = {
    "errors wait": (LoopLedger, "failure", property(lambda s: s._failure and s._failure[1]), "L3"),
    "lost batches wait again": (BatchScheduler, "_requeue", lambda *_: None, "L4"),
    "shares are held": (CallShares, "held", lambda _: (0, 0.0), "L5"),
    "calls are charged": (CallBudget, "_free", 1000, "L5"),
}


@pytest.mark.parametrize(("owner", "name", "mutant", "rule"), MUTANTS.values(), ids=MUTANTS)
def test_the_judge_notices_a_missing_rule(monkeypatch, owner, name, mutant, rule):
    monkeypatch.setattr(owner, name, mutant)
    violations = (run_plan(draw_plan(seed)).violation for seed in range(100))
    assert next(filter(None, violations)).startswith(rule)
