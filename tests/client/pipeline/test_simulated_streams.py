"""Streaming under simulated crashes, pauses, network partitions and master takeovers.

A result part never changes once a master has announced it, even with a nondeterministic function.
"""

from __future__ import annotations

import os
from typing import NamedTuple

import pytest
from simulated_pipelines import simulate_case

from map_reduce.testing.virtual_cluster.plan import generate_plan
from simulation.jobs.mutants import STREAM_MUTANTS, mutated
from simulation.jobs.plan import with_restarts

pytestmark = pytest.mark.long

RECORDS = 60


class RandomLabels(NamedTuple):
    pipeline: object

    def find_mismatch(self, items, counters):
        numbers = [number for number, _ in items]
        return None if numbers == [*range(RECORDS)] else f"the result has the records {numbers}"


def simulate(server, seed):
    numbers = server.read([*range(RECORDS)])
    if seed % 4 == 3:
        numbers = numbers.sort().rebalance()
    case = RandomLabels(numbers.map(lambda number: (number, os.urandom(8))))
    plan = with_restarts(generate_plan(seed)) if seed % 7 == 6 else generate_plan(seed)
    return simulate_case(case, plan, streams=True)[0]


@pytest.mark.parametrize("seeds", [range(12), pytest.param(range(12, 60), marks=pytest.mark.slow)])
def test_streamed_result_parts_never_change_after_takeover(server, seeds):
    verdicts = {seed: simulate(server, seed) for seed in seeds}
    assert {seed: v.violation for seed, v in verdicts.items() if v.violation} == {}
    assert sum(verdict.takeovers for verdict in verdicts.values()) >= 3


@pytest.mark.parametrize("name", STREAM_MUTANTS)
def test_simulation_checker_detects_injected_bugs(server, name):
    with mutated(name):
        violations = (simulate(server, seed).violation for seed in range(60))
        assert "the part at" in next(filter(None, violations))
