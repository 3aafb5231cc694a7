"""Jobs on whole nodes: the ring, blocks and records under them are simulated, and judged, too."""

import pytest

from map_reduce.scheduling.master.registry import MasterRegistry
from simulation.jobs.mutants import mutated
from simulation.together import draw_plan, main, run_plan

TAKEN_OVER = 4
"""A seed under which a master is lost."""


@pytest.mark.long
def test_jobs_are_right_on_whole_nodes(capsys):
    assert main(["--seed", "0", "--seeds", "6"]) == 0, capsys.readouterr().out


@pytest.mark.long
def test_a_seed_decides_everything_and_the_judge_sees_a_rule_missing():
    first, again = (run_plan(draw_plan(TAKEN_OVER)) for _ in range(2))
    assert first.violation is None
    assert first.work["takeovers"] == 1
    assert first.digest == again.digest
    with mutated("nobody-takes-over"):
        assert "J5" in (run_plan(draw_plan(TAKEN_OVER)).violation or "")


def test_a_plan_without_its_faults_passes_so_that_it_can_shrink():
    assert run_plan(draw_plan(TAKEN_OVER).keeping(())).violation is None


def test_the_judge_sees_a_node_that_does_not_forget_a_released_job(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    over = MasterRegistry.over
    monkeypatch.setattr(
        MasterRegistry, "over", lambda self, job, *, blocks: over(self, job, blocks=False)
    )
    assert "J8" in (run_plan(draw_plan(TAKEN_OVER).keeping(())).violation or "")
