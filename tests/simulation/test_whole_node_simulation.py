"""Jobs on fully simulated nodes, with invariant checks for the ring, blocks and records too."""

import pytest

from map_reduce.scheduling.master.registry import MasterRegistry
from simulation.jobs.mutants import mutated
from simulation.together import draw_plan, main, run_plan

pytestmark = pytest.mark.long

TAKEN_OVER = 4
"""A seed under which a master is lost."""


def test_jobs_are_correct_on_fully_simulated_nodes(capsys):
    assert main(["--seed", "0", "--seeds", "6"]) == 0, capsys.readouterr().out


def test_simulator_is_deterministic_and_detects_missing_takeover():
    first, again = (run_plan(draw_plan(TAKEN_OVER)) for _ in range(2))
    assert first.violation is None
    assert first.work["takeovers"] == 1
    assert first.digest == again.digest
    with mutated("nobody-takes-over"):
        assert "J5" in (run_plan(draw_plan(TAKEN_OVER)).violation or "")


def test_simulation_passes_without_faults():
    assert run_plan(draw_plan(TAKEN_OVER).keeping(())).violation is None


def test_simulator_detects_node_that_retains_released_job(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    over = MasterRegistry.over
    monkeypatch.setattr(
        MasterRegistry, "over", lambda self, job, *, blocks: over(self, job, blocks=False)
    )
    assert "J8" in (run_plan(draw_plan(TAKEN_OVER).keeping(())).violation or "")
