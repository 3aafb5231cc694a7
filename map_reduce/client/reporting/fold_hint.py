"""Suggests ``associative=True`` below a run's summary, if a sequential fold has held up the run."""

from __future__ import annotations

from collections.abc import Sequence

from map_reduce.messages.jobs import JobStatus
from map_reduce.plan.labels import StepLabel

FOLDING_S_MIN = 5.0
"""Minimum time that a single task must have spent on a fold for the hint to be shown."""

FOLDING_FRACTION_MIN = 0.5
"""The same minimum, as a fraction of the run's time."""


def describe_slow_fold(folds: Sequence[tuple[int, StepLabel]], job: JobStatus) -> str:
    """Return the hint for a finished job, or "" if none of its folds was slow.

    Args:
        folds: the index of each stage whose fold could be declared associative, with its label.
    """
    figures = job.figures
    # A small job can map and reduce in a single task, which is counted as a map task.
    task_s = (figures.reduce_s if figures.reduce_s.count else figures.map_s).largest
    step_s = {step.number: step.seconds for step in job.tally.steps if step.kind == "step"}
    for index, label in folds:
        stage_s = job.progress.stages[index].elapsed_s
        folding_s = min(task_s, stage_s if figures.reduce_s.count else step_s.get(label.number, 0))
        if folding_s >= max(FOLDING_S_MIN, FOLDING_FRACTION_MIN * job.progress.elapsed_s):
            return (
                f"! one worker spent {folding_s:.0f} s in {label.text}, which folds in input "
                "order. If f(f(a, b), c) always equals f(a, f(b, c)) for its function, pass "
                "associative=True, and all workers fold in parallel"
            )
    return ""
