"""Estimates the time that a job still needs, as a range."""

from __future__ import annotations

from collections.abc import Sequence

from map_reduce.client.progress import current_stage, list_stages
from map_reduce.messages import PaceMark, Progress

ELAPSED_S_MIN = 1.0


DONE_SHARE_MIN = 0.03
"""The share of a phase that must be done before the rest is estimated."""


RECENT_SHARE = 0.3
"""The last part of the job's time, whose pace counts as the present pace."""


REDUCE_UNCERTAINTY = 1.4
"""Reduce tasks are few, and the last one decides: factor by which the time can differ."""


REDUCE_TO_MAP = 1 / 3
"""Reducing takes at most about this share of the time of mapping; it is a guess."""


STAGE_UNCERTAINTY = 1.5
"""The factor by which the rest of a stage can differ from its pace so far."""


def time_left(
    progress: Progress, marks: Sequence[PaceMark], reduced: float = 0.0
) -> tuple[float, float] | None:
    """Return the least and the most seconds that the job probably still needs; None if it is too
    early. Its time is that of its present master, as in ``marks``.

    Both come from the pace of the whole phase and, in the map phase, from the latest pace.
    ``reduced``: the share of the reduce tasks' bytes that is done.

    For a pipeline this is the time of its current stage, since the size of later ones is unknown.
    """
    if (stage := current_stage(list_stages(progress))) is not None:
        is_early = stage.elapsed_s < ELAPSED_S_MIN or stage.fraction < DONE_SHARE_MIN
        if is_early or stage.remaining_s is None:
            return None
        return stage.remaining_s / STAGE_UNCERTAINTY, stage.remaining_s * STAGE_UNCERTAINTY
    now_s = progress.elapsed_s
    if progress.phase == "map":
        total, done = progress.input_bytes_total, progress.input_bytes_done
        points = [(mark.at_ms / 1000, mark.input_bytes) for mark in marks]
        if not total:
            total, done = progress.map_tasks_total, progress.map_tasks_done
            points = [(mark.at_ms / 1000, mark.tasks) for mark in marks]
        span = _estimate_phase(points, now_s, done, total)
        if span is None:
            return None
        low_s, high_s = span
        return low_s, high_s + (now_s + high_s) * REDUCE_TO_MAP
    if progress.phase == "reduce":
        mapped = [mark.at_ms / 1000 for mark in marks if mark.tasks < progress.map_tasks_total]
        elapsed_s = now_s - (mapped[-1] if mapped else 0.0)
        if elapsed_s < ELAPSED_S_MIN or reduced < DONE_SHARE_MIN:
            return None
        left_s = elapsed_s * (1 - reduced) / reduced
        return left_s / REDUCE_UNCERTAINTY, left_s * REDUCE_UNCERTAINTY
    return None


def _estimate_phase(
    points: Sequence[tuple[float, int]], elapsed_s: float, done: int, total: int
) -> tuple[float, float] | None:
    done_here = done - (points[0][1] if points else 0)  # without the work of earlier masters
    if elapsed_s < ELAPSED_S_MIN or not total or done < DONE_SHARE_MIN * total or done_here <= 0:
        return None
    spans = [elapsed_s * (total - done) / done_here]
    before = [point for point in points if point[0] <= (1 - RECENT_SHARE) * elapsed_s]
    if before and (done_recently := done - before[-1][1]) > 0:
        spans.append((elapsed_s - before[-1][0]) * (total - done) / done_recently)
    return max(0.0, min(spans)), max(0.0, max(spans))
