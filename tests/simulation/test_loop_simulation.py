"""The loop simulator passes on sample seeds, and detects injected bugs."""

import math

import pytest

from map_reduce.scheduling.jobs.call_budget import CallBudget
from map_reduce.scheduling.jobs.call_quotas import CallQuotas
from map_reduce.scheduling.jobs.connectivity import Connectivity
from map_reduce.scheduling.loops import call_streams, lender
from map_reduce.scheduling.loops.batches import BatchScheduler
from map_reduce.scheduling.loops.call_streams import CallStreamScheduler
from map_reduce.scheduling.loops.ledger import LoopLedger
from map_reduce.workers.pool.fair_queue import FairQueue
from simulation.loops.plan import draw_plan
from simulation.loops.run import run_plan


@pytest.mark.parametrize("seed", range(16))
def test_sampled_seeds_pass(seed):
    assert run_plan(draw_plan(seed)).violation is None


@pytest.mark.parametrize("seed", [45, 47, 70])
def test_loop_survives_disconnected_node(seed):
    plan = draw_plan(seed)
    assert plan.disconnected
    assert run_plan(plan).violation is None


@pytest.mark.parametrize("seed", [752, 1943, 2343])
def test_loops_that_compete_for_memory_blame_no_good_item(seed):
    assert run_plan(draw_plan(seed)).violation is None


@pytest.mark.long
def test_same_seed_gives_same_run():
    first, again, other = (run_plan(draw_plan(seed)).digest for seed in (1, 1, 3))
    assert first == again != other


def do_nothing(*_):
    return None


EARLY_FAILURE = property(lambda ledger: ledger._failure and ledger._failure[1])

# For each rule: the patch that disables it, the check that must fail, and the first seed to try.
MUTANTS = {
    "errors follow earlier results": (LoopLedger, "failure", EARLY_FAILURE, "L3", 10),
    "lost batches wait again": (BatchScheduler, "_requeue", do_nothing, "L4", 6),
    "shares are held": (CallQuotas, "held", lambda _: (0, 0.0), "L5", 13),
    "calls are charged": (CallBudget, "_free", 1000, "L5", 9),
    "cleared lanes are settled": (CallStreamScheduler, "settle_calls", do_nothing, "L6", 133),
    "waiting results are bounded": (LoopLedger, "_is_held_back", do_nothing, "L7", 3),
    "lanes queue few large items": (call_streams, "AHEAD_BYTES_MAX", math.inf, "L7", 9),
    "absent scripts are cleared": (lender, "SCRIPT_ABSENT_S", 1800, "L8", 0),
    "events wake their request": (lender.Lender, "has_events", do_nothing, "L9", 2),
    "batches make room": (BatchScheduler, "_find_blocker", do_nothing, "L10", 15),
    "lanes make room": (CallStreamScheduler, "_preempt_if_urgent", do_nothing, "L10", 17),
    "disconnected items move": (Connectivity, "_list_targets", lambda *_: [], "L3", 45),
    "idle lanes end": (FairQueue, "are_other_jobs_waiting", do_nothing, "L11", 28),
}


@pytest.mark.parametrize(("owner", "name", "mutant", "rule", "seed"), MUTANTS.values(), ids=MUTANTS)
def test_simulator_detects_mutants(monkeypatch, owner, name, mutant, rule, seed):
    monkeypatch.setattr(owner, name, mutant)
    violations = (run_plan(draw_plan(later)).violation for later in range(seed, seed + 200))
    assert any(violation.startswith(f"{rule}:") for violation in filter(None, violations))
