"""Shows what each step of a pipeline has done and cost, for terminals and the dashboard."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from map_reduce.client.reporting.formatting import format_duration, printable
from map_reduce.client.reporting.stage_table import align_columns
from map_reduce.messages.tally import OTHER_STEPS, StepFigures

SAMPLED_S_MIN = 0.5
"""If workers were sampled for less time, no share is shown, because it would be a guess."""

COLUMNS = ("step", "items in", "items out", "time", "share", "name")


class StepInfo(msgspec.Struct, frozen=True):
    """One step of a pipeline, over all its tasks and stages.

    Attributes:
        number: as in the text of the pipeline; None for reading, writing and the library's work.
        name: such as "filter(is_paid) at job.py:12".
        items_in, items_out: the items that it has taken and given in this run, so without those
            whose results came from the cache; None if there is no such number.
        time_s: the time that workers have spent in it, waiting included. It is sampled.
        share: its part of the time of all steps, 0 … 1; None if the run was too short to tell.
    """

    number: int | None
    name: str
    items_in: int | None
    items_out: int | None
    time_s: float
    share: float | None


def list_steps(steps: Sequence[StepFigures]) -> tuple[StepInfo, ...]:
    """Return the steps of a tally. The library's own work is listed only if it has taken time."""
    total_s = sum(step.seconds for step in steps)
    is_measured = total_s >= SAMPLED_S_MIN
    return tuple(
        StepInfo(
            step.number if step.kind == "step" else None,
            step.name,
            step.items_in,
            step.items_out,
            step.seconds,
            step.seconds / total_s if is_measured else None,
        )
        for step in steps
        if step.kind != "other" or step.seconds or step.name == OTHER_STEPS.name
    )


def format_step_cells(step: StepInfo) -> tuple[str, ...]:
    """Return a text for each of the ``COLUMNS``."""
    return (
        "" if step.number is None else str(step.number),
        "" if step.items_in is None else f"{step.items_in:,}",
        "" if step.items_out is None else f"{step.items_out:,}",
        format_duration(step.time_s) if step.share else "",
        "" if step.share is None else f"{step.share:.0%}",
        printable(step.name),
    )


def describe_gaps(steps: Sequence[StepInfo], *, has_reused: bool) -> list[str]:
    """Return sentences on what the table of these steps lacks."""
    gaps = ["work that came from the cache is not counted"] if has_reused and steps else []
    if steps and steps[0].share is None:
        gaps.append("the tasks were too short to measure the time of each step")
    return gaps


def format_step_lines(steps: Sequence[StepInfo], *, has_reused: bool) -> list[str]:
    """Return the lines of a table, with its heading; none if there are no steps."""
    if not steps:
        return []
    rows = [COLUMNS, *map(format_step_cells, steps)]
    if steps[0].share is None:
        rows = [(*row[:3], row[-1]) for row in rows]
    gaps = describe_gaps(steps, has_reused=has_reused)
    return [*align_columns(rows, ("name",)), *(f"({gap})" for gap in gaps)]
