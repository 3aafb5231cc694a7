"""A pipeline survives node losses with the minimum replication of its intermediate data."""

import pytest

from map_reduce.dht.blocks import anti_entropy, transfer
from simulation import stages
from simulation.blocks import judge

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in (1, 2, 4))]
)
def test_node_losses_cause_no_lost_items_or_stage_reruns(seed):
    plan = stages.draw_plan(seed)
    verdict = stages.run_plan(plan)
    assert verdict.violation is None
    assert verdict.work["nodes lost"] == sum(plan.losses)


@pytest.mark.parametrize(
    ("module", "seed"), [(transfer, 0), (anti_entropy, 3)], ids=["stored", "repaired"]
)
def test_pipeline_fails_if_intermediate_data_has_too_few_replicas(monkeypatch, module, seed):
    monkeypatch.setattr(module, "intermediate_copies", lambda members: 2)
    # Relax the checker's replica count too, so that the violation comes from the failed job.
    monkeypatch.setitem(judge.INTERMEDIATE_COPIES, 5, 2)
    assert "J2: the job has failed" in stages.run_plan(stages.draw_plan(seed)).violation
