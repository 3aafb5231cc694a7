"""Formats the item counts and time of each pipeline step, for terminals and the dashboard."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from map_reduce.client.reporting.formatting import format_duration, printable
from map_reduce.client.reporting.stage_table import align_columns
from map_reduce.messages.tally import OTHER_STEPS, StepFigures

SAMPLED_S_MIN = 0.5
"""Minimum profiled time for which the table shows each step's percentage of the total time.

Percentages from a shorter time would be unreliable.
"""

COLUMNS = ("step", "items in", "items out", "time", "share", "name")


class StepInfo(msgspec.Struct, frozen=True):
    """Statistics for one step of a pipeline, summed over all tasks and stages.

    Attributes:
        number: the step's number in the printed pipeline, or None for reading, writing and the
            library's own work.
        name: the step's description, such as "filter(is_paid) at job.py:12".
        items_in, items_out: the number of items that the step consumed and produced in this run,
            excluding items whose results came from the cache. None if the count is not available.
        time_s: the time that workers spent in the step, including waits. It is measured by
            sampling.
        share: the step's fraction of the total time of all steps, from 0 to 1. None if the run was
            too short to measure it.
    """

    number: int | None
    name: str
    items_in: int | None
    items_out: int | None
    time_s: float
    share: float | None


def list_steps(steps: Sequence[StepFigures]) -> tuple[StepInfo, ...]:
    """Convert step metrics to :class:`StepInfo` objects. Overhead that took no time is omitted."""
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
    """Return a step's cells for ``COLUMNS``."""
    return (
        "" if step.number is None else str(step.number),
        "" if step.items_in is None else f"{step.items_in:,}",
        "" if step.items_out is None else f"{step.items_out:,}",
        format_duration(step.time_s) if step.share else "",
        "" if step.share is None else f"{step.share:.0%}",
        printable(step.name),
    )


def list_footnotes(steps: Sequence[StepInfo], *, has_reused: bool) -> list[str]:
    """Return footnotes that explain which data is missing from the step table."""
    gaps = ["work that came from the cache is not counted"] if has_reused and steps else []
    if steps and steps[0].share is None:
        gaps.append("the tasks were too short to measure the time of each step")
    return gaps


def format_step_lines(steps: Sequence[StepInfo], *, has_reused: bool) -> list[str]:
    """Return the lines of the step table, including its header, or [] if there are no steps."""
    if not steps:
        return []
    rows = [COLUMNS, *map(format_step_cells, steps)]
    if steps[0].share is None:
        rows = [(*row[:3], row[-1]) for row in rows]
    gaps = list_footnotes(steps, has_reused=has_reused)
    return [*align_columns(rows, ("name",)), *(f"({gap})" for gap in gaps)]
