"""Formats the stages of a pipeline for terminals, notebooks and the dashboard."""

from __future__ import annotations

from collections.abc import Sequence

from map_reduce.client.progress import NOT_RUN, StageInfo, list_visible_stages
from map_reduce.client.reporting.formatting import format_duration, format_size, printable

COLUMNS = ("stage", "state", "tasks", "records in", "items out", "shuffled", "time", "steps")

TEXT_COLUMNS = ("state", "steps")
"""The left-aligned columns of the stage table. All others hold right-aligned numbers."""


def format_stage_cells(stage: StageInfo) -> tuple[str, ...]:
    """Return a stage's cells for ``COLUMNS``. A cell is empty if it has no value yet."""
    has_run = stage.state not in ("waiting", "skipped", NOT_RUN)
    is_done = stage.state == "done"
    tasks = f"{stage.tasks_done:,}" + ("" if is_done else f" of {stage.tasks_total:,}")
    state = "broadcast" if stage.is_broadcast and is_done else stage.state
    return (
        str(stage.label),
        "reused" if stage.is_reused else state,
        tasks if has_run else "",
        f"{stage.records:,}" if has_run else "",
        f"{stage.items:,}" if is_done else "",
        format_size(stage.shuffled_bytes) if stage.shuffled_bytes else "",
        format_duration(stage.elapsed_s) if has_run else "",
        printable(stage.name),
    )


def format_stage_lines(stages: Sequence[StageInfo]) -> list[str]:
    """Return the lines of the stage table, including its header."""
    return align_columns(
        [COLUMNS, *map(format_stage_cells, list_visible_stages(stages))], TEXT_COLUMNS
    )


def align_columns(rows: Sequence[Sequence[str]], text_columns: Sequence[str]) -> list[str]:
    """Format each row as a line with aligned columns. The first row holds the column names."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return [
        "  ".join(
            cell.ljust(width) if column in text_columns else cell.rjust(width)
            for cell, column, width in zip(row, rows[0], widths, strict=True)
        ).rstrip()
        for row in rows
    ]
