"""Aggregates the progress and metrics of a job's stages into totals for the whole job.

Only the job's sources count as its input. Data that is passed between stages does not.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from msgspec.structs import astuple, replace

from map_reduce.messages import (
    Figures,
    Progress,
    Split,
    Spread,
    Stage,
    StageProgress,
    count_split_records,
    get_split_bytes,
)
from map_reduce.scheduling.jobs.stored_state import JobEnd


class InputSize(NamedTuple):
    """The size of the input that a stage reads from earlier stages."""

    records: int = 0
    size_bytes: int = 0

    @classmethod
    def of(cls, splits: Iterable[Split]) -> InputSize:
        sizes = [(count_split_records(split) or 0, get_split_bytes(split)) for split in splits]
        return cls(sum(records for records, _ in sizes), sum(size for _, size in sizes))


def summarize(stage: Stage, progress: Progress, ending: JobEnd | None) -> StageProgress:
    """Summarize a stage, given its own progress and, if it has finished, its outcome."""
    tasks_total = progress.map_tasks_total + progress.reduce_tasks_total
    only_maps = stage.is_map_only and progress.phase != "done"
    return StageProgress(
        stage.name,
        phase="skipped" if progress.phase == "done" and not tasks_total else progress.phase,
        fraction=progress.mapped_fraction if only_maps else progress.fraction,
        tasks_done=progress.map_tasks_done + progress.reduce_tasks_done,
        tasks_total=tasks_total,
        records=progress.records,
        items=0 if ending is None else sum(part.records for part in ending.parts),
        shuffled_bytes=0 if ending is None else ending.figures.shuffled_bytes,
        elapsed_s=progress.elapsed_s,
        has_calls=stage.calls is not None,
    )


def add_progress(
    earlier: Progress, current: Progress, stored: InputSize, input_bytes_total: int
) -> Progress:
    """Add the current stage's progress to the total progress of the earlier stages."""
    input_bytes = earlier.input_bytes_done + max(0, current.input_bytes_done - stored.size_bytes)
    return Progress(
        phase=current.phase,
        map_tasks_done=earlier.map_tasks_done + current.map_tasks_done,
        map_tasks_total=earlier.map_tasks_total + current.map_tasks_total,
        reduce_tasks_done=earlier.reduce_tasks_done + current.reduce_tasks_done,
        reduce_tasks_total=earlier.reduce_tasks_total + current.reduce_tasks_total,
        records=earlier.records + max(0, current.records - stored.records),
        input_bytes_done=min(input_bytes, input_bytes_total),
        input_bytes_total=input_bytes_total,
        attempts_failed=earlier.attempts_failed + current.attempts_failed,
        elapsed_s=earlier.elapsed_s + current.elapsed_s,
        calls=current.calls,
        left=current.left,
        items=current.items,
    )


def add_metrics(earlier: Figures, current: Figures, stored: InputSize) -> Figures:
    """Add the current stage's metrics to the earlier stages' totals. Most are simply summed."""
    fullest = max(earlier, current, key=lambda figures: figures.stored_bytes)
    sums: Iterable[Any] = (
        _merge(one, other) if isinstance(one, Spread) else one + other
        for one, other in zip(astuple(earlier), astuple(current), strict=True)
    )
    return replace(
        Figures(*sums),
        input_bytes=earlier.input_bytes + max(0, current.input_bytes - stored.size_bytes),
        stored_bytes=fullest.stored_bytes,
        intermediate_bytes=fullest.intermediate_bytes,
        nodes=current.nodes,
        slots=current.slots,
        partitions=max(earlier.partitions, current.partitions),
        cache=current.cache,
    )


def _merge(one: Spread, other: Spread) -> Spread:
    """Merge two distributions. The median is taken from the distribution with the larger sum."""
    if not (one.total and other.total):
        return one if one.total else other
    median = one.median if one.total > other.total else other.median
    largest = max(one.largest, other.largest)
    return Spread(one.count + other.count, one.total + other.total, median, largest)
