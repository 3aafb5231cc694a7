"""Warns the user if most slots are idle because a job's tasks cannot be divided.

The rules that prevent division are in ``client/pipeline/planning/task_division.py`` for pipelines,
and in ``client/jobs/job_division.py`` for ``startup`` jobs. :class:`IdleWatch` uses the progress
that the waiting script already polls, and has no clock of its own.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from map_reduce.job import Options
from map_reduce.messages import NodeStatus, Progress
from map_reduce.messages.work import HEAVY_S
from map_reduce.session.cluster import Session

SAMPLE_S = 2.5
"""Interval between progress samples. Two consecutive idle samples trigger the warning."""

REMAINING_S_MIN, REMAINING_FRACTION_MIN = 2.0, 0.2
"""Minimum remaining time of a stage for the warning about idle slots to be shown.

The first limit is in seconds, and the second is a fraction of the elapsed time. Below either
limit, the stage is considered nearly finished.
"""

RECORD_S_MIN, RECORD_S_MAX = 1e-5, 2 * HEAVY_S
"""Dividing a task helps only if its processing time per record is between these limits.

Faster tasks spend most of their time reading, which each part would repeat. Slower records are
distributed among the workers anyway.
"""

PASS_OPTION = "pass options=Options(divide_by_time=True)"


class Reason(NamedTuple):
    """The reason why a job's tasks are not divided, and how the user can change that."""

    cause: str
    remedy: str


EXPANDED = Reason(
    "the items from one call of flat_map stay with its worker",
    "If the steps after flat_map are slow, add rebalance() before them, or persist() if "
    "rebalance() is there already",
)


class IdleWatch:
    """Monitors one job's progress, and decides when to warn about idle slots.

    Args:
        slots: the number of slots when the job was submitted.
        find_reason: returns why the running tasks are not divided.
        count_free_slots: returns the number of free slots. It queries the nodes, so it is only
            called just before a warning.
        expands_early: returns whether the running tasks have steps after a ``flat_map``.
    """

    def __init__(
        self,
        slots: int,
        find_reason: Callable[[Progress], Reason | None],
        count_free_slots: Callable[[], int],
        expands_early: Callable[[Progress], bool] = lambda _: False,
    ) -> None:
        self._expands_early = expands_early
        self._slots = slots
        self._find_reason = find_reason
        self._count_free_slots = count_free_slots
        self._sampled_s = 0.0
        self._records = 0
        self._was_idle = False
        # How long slots have been idle while a few tasks work on very slow records.
        self._stuck_s = 0.0

    def check(self, progress: Progress) -> str:
        """Record the job's progress, and return a warning if one is due, or else ""."""
        interval_s = progress.elapsed_s - self._sampled_s
        if interval_s < SAMPLE_S:
            return ""
        records = sum(stage.records for stage in progress.stages) or progress.records
        is_mapping = progress.phase == "map"
        tasks = progress.map_tasks_total - progress.map_tasks_done
        if progress.phase == "reduce":
            tasks = progress.reduce_tasks_total - progress.reduce_tasks_done
        record_s = tasks * interval_s / max(1, records - self._records)
        has_few_tasks = progress.calls is None and 0 < 2 * tasks < self._slots
        is_idle = is_mapping and has_few_tasks and RECORD_S_MIN < record_s < RECORD_S_MAX
        stays_idle = is_idle and self._was_idle
        self._sampled_s = progress.elapsed_s
        self._records = records
        self._was_idle = is_idle
        self._stuck_s = (
            self._stuck_s + interval_s if has_few_tasks and record_s >= SAMPLE_S else 0.0
        )

        left_s = progress.left.likely_s if progress.left else 0.0
        notable_s = max(REMAINING_S_MIN, REMAINING_FRACTION_MIN * progress.elapsed_s)
        reason = None
        if stays_idle and left_s >= notable_s:
            reason = self._find_reason(progress)
        # The remaining time within a record is unknown, so the time so far stands in for it.
        elif self._stuck_s >= max(2 * SAMPLE_S, notable_s) and self._expands_early(progress):
            reason = EXPANDED
        if reason is None or 2 * self._count_free_slots() <= self._slots:
            return ""
        return (
            f"this run uses only {tasks} of {self._slots} workers. Its tasks are not divided, "
            f"because {reason.cause}. {reason.remedy}"
        )


def watch_idle_slots(
    session: Session,
    options: Options,
    slots: int,
    find_reason: Callable[[Progress], Reason | None],
    expands_early: Callable[[Progress], bool] = lambda _: False,
) -> IdleWatch | None:
    """Return an :class:`IdleWatch` for a job, or None if idle slots are intended or unavoidable."""
    has_limit = options.workers_per_node or options.gpus_per_worker
    if has_limit or session.inline or session.uses_engine or not session.can_pass_options:
        return None

    def count_free_slots() -> int:
        nodes = map(session.query_status, session.last_members)
        return sum(node.slots - node.slots_busy for node in nodes if isinstance(node, NodeStatus))

    return IdleWatch(slots, find_reason, count_free_slots, expands_early)
