"""Measures the progress of a job, as numbers for programs."""

from __future__ import annotations

from typing import NamedTuple

from map_reduce.messages import Progress

GAP_S_MAX = 0.5
"""If a client neither asked nor waited for an answer for longer than this, it has not seen when the
job ended."""


class JobProgress(NamedTuple):
    """A snapshot. Counts never go back; totals are 0 while they are unknown."""

    phase: str
    """``waiting``, ``map``, ``reduce``, ``done``, ``failed`` or ``cancelled``."""
    tasks_done: int
    tasks_total: int
    records: int
    """Number of input records that were mapped."""
    bytes_done: int
    """Number of input bytes that were mapped."""
    bytes_total: int
    elapsed_s: float
    fraction: float
    """0 … 1, by bytes if they are known, otherwise by tasks."""
    remaining_s: float | None
    """Estimated from the pace so far; None if it is unknown."""

    @classmethod
    def of(cls, progress: Progress) -> JobProgress:
        fraction = progress.fraction
        remaining_s = None
        if progress.phase in ("map", "reduce") and fraction > 0:
            remaining_s = progress.elapsed_s * (1 - fraction) / fraction
        return cls(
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


class JobTimer:
    """The time from a job's submission to its end, as the client saw it.

    Args:
        began_s: when the client began to submit the job; None if another client did.
    """

    def __init__(self, began_s: float | None) -> None:
        self._began_s = began_s
        self._running_s = began_s  # when the job was last known to run
        self._ended_s: float | None = None
        self._gap_s = 0.0  # from then until the request that found it ended

    def record_reply(self, ended: bool, asked_s: float, now_s: float) -> None:
        """Note an answer. The node can hold its answer until the job ends, so the end counts from
        when the answer came, not from the request."""
        if not ended:
            self._running_s = now_s
        elif self._ended_s is None:
            self._ended_s = now_s
            self._gap_s = asked_s - (asked_s if self._running_s is None else self._running_s)

    def duration_s(self, progress: Progress) -> float:
        """Return the exact time if the client saw the end, or else the last master's time."""
        if self._began_s is None or self._running_s is None:
            return progress.elapsed_s
        if self._ended_s is None:
            return self._running_s - self._began_s
        observed_s = self._ended_s - self._began_s
        return observed_s if self._gap_s <= GAP_S_MAX else progress.elapsed_s
