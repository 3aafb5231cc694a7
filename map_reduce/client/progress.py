"""Machine-readable progress of a job, and helpers that format it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from map_reduce.messages import ENDED, CallProgress, Progress, TimeLeft
from map_reduce.messages.jobs import ItemProgress
from map_reduce.util.plurals import format_count

POLL_GAP_S_MAX = 0.5
"""Maximum interval between two status requests at which the client can still time a job.

After a longer interval, the client does not know precisely when the job finished.
"""

NOT_RUN = "not run"

WORKING = ("map", "reduce")
"""The phases in which tasks run."""


class StageInfo(msgspec.Struct, frozen=True):
    """One stage of a pipeline.

    Attributes:
        number: the stage's position among all stages, counted from 1.
        name: a description of the stage's steps.
        state: one of the values of :attr:`JobProgress.phase`; ``skipped`` if the stage had no
            input, for example because a join was broadcast; or ``not run`` if the job stopped in an
            earlier stage.
        is_broadcast: whether the stage's output is sent to every worker for a join.
        fraction: the completed fraction of the stage's work, from 0 to 1.
        records: the number of records read from sources and from earlier stages.
        items: the number of items written; 0 until the stage is done.
        shuffled_bytes: the bytes sent from map tasks to reduce tasks; 0 until the stage finishes.
        is_reused: whether the stage's output came from the cache, so that it did not have to run.
        remaining_s: the remaining time, estimated from the throughput so far, or None if unknown.
        is_open: whether the stage receives its input while it runs. If so, ``fraction`` is 0 until
            the stage is done.
        label: the stage's number in :meth:`Pipeline.explain`, tables and errors, which count only
            the stages that run. It is 0 if the stage is skipped or is not expected to run.
    """

    number: int
    name: str
    state: str
    is_broadcast: bool
    fraction: float
    tasks_done: int
    tasks_total: int
    records: int
    items: int
    shuffled_bytes: int
    elapsed_s: float
    is_reused: bool = False
    remaining_s: float | None = None
    is_open: bool = False
    label: int = 0


def list_stages(progress: Progress) -> tuple[StageInfo, ...]:
    """Return the stages of a pipeline, or an empty tuple for any other job."""
    has_ended = progress.phase in ENDED
    # A job that ends without its scheduler, such as a cancelled loop, has outdated stages.
    final_states = (
        {"waiting": NOT_RUN, **dict.fromkeys(WORKING, progress.phase)} if has_ended else {}
    )
    are_shown = [stage.phase != "skipped" and not stage.is_spare for stage in progress.stages]
    if not any(are_shown):
        are_shown = [True] * len(are_shown)
    return tuple(
        StageInfo(
            number=number,
            name=stage.name,
            state=final_states.get(stage.phase, stage.phase),
            is_broadcast=stage.is_broadcast and stage.phase != "skipped",
            fraction=stage.fraction,
            tasks_done=stage.tasks_done,
            tasks_total=stage.tasks_total,
            records=stage.records,
            items=stage.items,
            shuffled_bytes=stage.shuffled_bytes,
            elapsed_s=stage.elapsed_s,
            is_reused=stage.is_reused,
            remaining_s=_remaining_s(progress) if stage.phase in WORKING else None,
            is_open=stage.is_open and not has_ended,
            label=sum(are_shown[:number]) if are_shown[number - 1] else 0,
        )
        for number, stage in enumerate(progress.stages, 1)
    )


def list_visible_stages(stages: Sequence[StageInfo]) -> list[StageInfo]:
    """Return the stages to display, omitting unlabelled ones such as unused join strategies."""
    return [stage for stage in stages if stage.label]


def current_stage(stages: Sequence[StageInfo]) -> StageInfo | None:
    """Return the first unfinished stage, or else the last stage, or None if there are none."""
    stages = list_visible_stages(stages)
    unfinished = (stage for stage in stages if stage.state not in ("done", "skipped"))
    return next(unfinished, stages[-1] if stages else None)


def format_position(stages: Sequence[StageInfo]) -> str:
    """Format a pipeline's position as "stage 2 of 4".

    Return "4 stages" if no stage has started or all are done, and "" if there are no stages.
    """
    stage = current_stage(stages)
    stages = list_visible_stages(stages)
    if stage is None:
        return ""
    if stage.state in ("done", "skipped") or stages[0].state == "waiting":
        return format_count(len(stages), "stage")
    return f"stage {stage.label} of {len(stages)}"


def format_calls(calls: CallProgress | None) -> str:
    """Format call statistics for a progress line, or return "" if ``calls`` is None.

    An example is "9.8 calls/s, 50 in flight, 3 retried, 12 rate-limited".
    """
    if calls is None:
        return ""
    digits = 0 if calls.per_s >= 100 else 1
    parts = [f"{calls.per_s:,.{digits}f} calls/s", f"{calls.in_flight:,} in flight"]
    parts += [f"{calls.retried:,} retried"] if calls.retried else []
    parts += [f"{calls.waiting:,} rate-limited"] if calls.waiting else []
    return ", ".join(parts)


def is_open(stages: Sequence[StageInfo]) -> bool:
    """Return whether any of the stages receives its input while it runs."""
    return any(stage.is_open for stage in stages)


def format_percent_done(
    fraction: float, remaining_s: float | None, stages: Sequence[StageInfo] = ()
) -> str:
    """Format progress as in "42 % done, about 3 min left"."""
    if is_open(stages):
        return "accepting more items"
    text = f"{int(fraction * 100)} % done"
    if remaining_s is None:
        return text
    return f"{text}, about {format_time(round(remaining_s))} left"


def format_time(time_s: float) -> str:
    """Format a duration as in "0.8 s", "78 s", "3 min" or "5 h"."""
    for unit, length_s in (("h", 3600), ("min", 60)):
        if time_s >= 2 * length_s:
            return f"{time_s / length_s:.0f} {unit}"
    return f"{format_approximate_number(time_s)} s"


def format_approximate_number(number: float) -> str:
    """Format a number with two significant digits if it is below 10, or else with no decimals."""
    return f"{number:.2g}" if number < 10 else f"{number:,.0f}"


def extrapolate_progress(
    items: ItemProgress, elapsed_s: float, item_s: float | None = None
) -> Progress:
    """Return a loop's progress, estimating the remaining time from a constant time per item.

    That time is ``item_s`` if it is given, or else the mean time of the finished items.
    """
    left = None
    if items.done and items.total:
        left_s = (items.total - items.done) * (item_s or elapsed_s / items.done)
        left = TimeLeft(left_s, left_s, left_s)
    return Progress("map", elapsed_s=elapsed_s, left=left, items=items)


def _remaining_s(progress: Progress) -> float | None:
    return None if progress.left is None else progress.left.likely_s


def merge_progress(earlier: Progress, latest: Progress) -> Progress:
    """Merge two progress snapshots so that the counts do not decrease during a master takeover.

    While a job is getting a new master, no node knows its counts. Afterwards, the new master knows
    only the counts of finished tasks.
    """
    if latest.phase in ENDED:
        return latest
    replace = msgspec.structs.replace
    if latest.phase == "waiting" or latest.map_tasks_total == 0:
        if not earlier.map_tasks_total:
            return latest
        elapsed_s = max(earlier.elapsed_s, latest.elapsed_s)
        return replace(earlier, phase=latest.phase, elapsed_s=elapsed_s, calls=None, left=None)
    return replace(
        latest,
        records=max(earlier.records, latest.records),
        input_bytes_done=max(earlier.input_bytes_done, latest.input_bytes_done),
    )


class JobProgress(NamedTuple):
    """A snapshot of a job's progress.

    Counts never decrease, and totals are 0 while they are unknown.
    """

    phase: str
    """One of ``waiting``, ``map``, ``reduce``, ``done``, ``failed`` and ``cancelled``."""
    tasks_done: int
    tasks_total: int
    records: int
    """Number of input records that were mapped."""
    bytes_done: int
    """Number of input bytes that were mapped."""
    bytes_total: int
    elapsed_s: float
    fraction: float
    """Completed fraction from 0 to 1, measured in bytes if they are known and otherwise in tasks.
    """
    remaining_s: float | None
    """Estimated remaining time of the current phase, based on its throughput so far.

    It is None if unknown, which is the case for a pipeline until its last stage runs.
    """

    @property
    def stages(self) -> tuple[StageInfo, ...]:
        """The stages of a pipeline, or an empty tuple for other jobs.

        This attribute is not one of the named tuple's fields.
        """
        return ()

    @property
    def stage(self) -> StageInfo | None:
        """The stage that is running, or in which the pipeline ended; None for other jobs."""
        return current_stage(self.stages)

    @property
    def calls(self) -> CallProgress | None:
        """The call statistics of the running step, if it has rate or concurrency limits or retries.

        The fields are ``per_s`` (calls per second), ``in_flight``, ``waiting`` (calls delayed by
        the rate limit), and the totals ``started`` and ``retried``.
        """
        return None

    @staticmethod
    def of_items(done: int, total: int | None, elapsed_s: float) -> JobProgress:
        """Return the progress of a run that has mapped ``done`` items, assuming a constant rate."""
        fraction = min(1.0, done / total) if total else 0.0
        left_s = elapsed_s * (1 - fraction) / fraction if fraction else None
        return JobProgress("map", 0, 0, done, 0, 0, elapsed_s, fraction, left_s)

    @classmethod
    def of(cls, progress: Progress) -> JobProgress:
        fraction = progress.fraction
        stages = list_stages(progress)
        # One stage's throughput does not predict the next, so only the last stage gives an
        # estimate.
        remaining_s = stages[-1].remaining_s if stages else _remaining_s(progress)
        snapshot = cls(
            phase=progress.phase,
            tasks_done=progress.map_tasks_done + progress.reduce_tasks_done,
            tasks_total=progress.map_tasks_total + progress.reduce_tasks_total,
            records=progress.records,
            bytes_done=progress.input_bytes_done,
            bytes_total=progress.input_bytes_total,
            elapsed_s=progress.elapsed_s,
            fraction=fraction,
            remaining_s=remaining_s,
        )
        if stages or progress.calls is not None:
            return _PipelineProgress.with_stages(snapshot, stages, progress.calls)
        return snapshot


class _PipelineProgress(JobProgress):
    """A ``JobProgress`` that also has stages and call statistics.

    These are stored outside the tuple, because programs unpack a fixed number of elements.
    """

    _stages: tuple[StageInfo, ...] = ()
    _calls: CallProgress | None = None

    @classmethod
    def with_stages(
        cls, snapshot: JobProgress, stages: tuple[StageInfo, ...], calls: CallProgress | None
    ) -> JobProgress:
        progress = cls(*snapshot)
        progress._stages = stages
        progress._calls = calls
        return progress

    @property
    def stages(self) -> tuple[StageInfo, ...]:
        return self._stages

    @property
    def calls(self) -> CallProgress | None:
        return self._calls

    def __repr__(self) -> str:
        calls = "" if self._calls is None else f", calls={self._calls!r}"
        return f"{repr(JobProgress(*self))[:-1]}, stages={self._stages!r}{calls})"


class JobTimer:
    """Measures the time from a job's submission to its completion, as observed by the client.

    Args:
        began_s: the time at which this client started to submit the job, or None if another client
            submitted it.
    """

    def __init__(self, began_s: float | None) -> None:
        self._began_s = began_s
        # The last time at which the job was known to be running.
        self._running_s = began_s
        self._ended_s: float | None = None
        # The interval between ``_running_s`` and the request that found the job finished.
        self._gap_s = 0.0

    def record_reply(self, ended: bool, asked_s: float, now_s: float) -> None:
        """Record a response to a status request that was sent at ``asked_s``.

        A node can delay its response until the job finishes, so the completion time is taken from
        the response rather than from the request.
        """
        if not ended:
            self._running_s = now_s
        elif self._ended_s is None:
            self._ended_s = now_s
            self._gap_s = asked_s - (asked_s if self._running_s is None else self._running_s)

    def duration_s(self, progress: Progress) -> float:
        """Return the job's duration, as measured by the client if possible.

        If the client did not observe the completion, use the time reported by the last master.
        """
        if self._began_s is None or self._running_s is None:
            return progress.elapsed_s
        if self._ended_s is None:
            return self._running_s - self._began_s
        observed_s = self._ended_s - self._began_s
        return observed_s if self._gap_s <= POLL_GAP_S_MAX else progress.elapsed_s
