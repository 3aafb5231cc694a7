"""Estimates the time that a job, or the current stage of a pipeline, still needs.

This is the only estimate: the bar, ``job.progress`` and the dashboard show it. It goes by the bytes
that are done, and by the pace that this master has seen, so neither the number of tasks nor the
time and the work of earlier masters change it.
"""

from __future__ import annotations

from typing import NamedTuple

from map_reduce.messages import TimeLeft
from map_reduce.scheduling.jobs.ledger import Ledger

REPORT_S = 1.0
"""Nodes report about this often, so times are only known this well. The first reports are left
out: they have the first record of each slot, or all the work of adopted attempts."""

WATCHED_S_MIN = 2.0
"""A pace is measured over at least this time."""

RECENT_SHARE = 0.3
"""The last part of the time, whose pace counts as the present pace."""

SAMPLES_MAX = 128

MAP_UNCERTAINTY = 1.2
"""The factor by which the time can differ from the pace: slots do not all end together."""

REDUCE_UNCERTAINTY = 1.4
"""The same for reduce tasks, which are few, so the last one decides."""

REDUCE_TO_MAP = 1 / 3
"""Reducing takes at most about this share of the time of mapping; it is a guess."""


class _Sample(NamedTuple):
    at_s: float
    gained: float


class Pace:
    """How fast one phase advances. Work that is lost adds to the rest, and leaves the pace."""

    def __init__(self) -> None:
        self._share: float | None = None
        self._gained = 0.0
        self._first_gain_s: float | None = None
        self._last_gain_s = self._now_s = 0.0
        self._step_s = REPORT_S  # about how long slow records let the share stand still
        self._samples: list[_Sample] = []

    def note(self, share: float, now_s: float) -> None:
        """Note the share of the phase that is done, 0 … 1."""
        if self._share is not None and share > self._share:
            self._gained += share - self._share
            if self._first_gain_s is None:
                self._first_gain_s = now_s
            else:
                self._step_s = max(REPORT_S, 0.9 * self._step_s, now_s - self._last_gain_s)
            self._last_gain_s = now_s
        self._share = share
        self._now_s = now_s
        if self._first_gain_s is None or now_s < self._first_gain_s + REPORT_S:
            return
        samples = self._samples
        if not samples or now_s - samples[-1].at_s >= (now_s - samples[0].at_s) / SAMPLES_MAX:
            samples.append(_Sample(now_s, self._gained))
            if len(samples) > 2 * SAMPLES_MAX:
                del samples[1::2]

    def estimate(self, uncertainty: float) -> TimeLeft | None:
        """The time for the rest, by the whole pace and the present one; None if it is too early."""
        if not self._samples or self._share is None:
            return None
        now_s = self._now_s
        step_s = self._step_s
        first = self._samples[0]
        if now_s - first.at_s < WATCHED_S_MIN or self._gained <= first.gained:
            return None
        recent_s = max(WATCHED_S_MIN, 4 * step_s, RECENT_SHARE * (now_s - first.at_s))
        earlier = [sample for sample in self._samples if sample.at_s <= now_s - recent_s]
        spans = [  # how long each pace was measured, and how many times that is left
            (now_s - sample.at_s, (1 - self._share) / (self._gained - sample.gained))
            for sample in (first, *earlier[-1:])
            if self._gained > sample.gained
        ]
        low_s = min(max(0.0, for_s - step_s) * times for for_s, times in spans)
        high_s = max((for_s + step_s) * times for for_s, times in spans)
        likely_s = sum(for_s * times for for_s, times in spans) / len(spans)
        return TimeLeft(
            max(0.0, low_s / uncertainty - step_s), likely_s, high_s * uncertainty + step_s
        )


class TimeLeftEstimator:
    """Follows both phases of a job or a stage."""

    def __init__(self, reduces: bool) -> None:
        self._reduces = reduces
        self._mapping = Pace()
        self._reducing = Pace()
        self._mapped: float | None = 0.0  # None while it reduces

    def note_mapped(self, share: float, now_s: float) -> None:
        self._mapped = share
        self._mapping.note(share, now_s)

    def note_reduced(self, share: float, now_s: float) -> None:
        self._mapped = None
        self._reducing.note(share, now_s)

    def estimate(self) -> TimeLeft | None:
        if self._mapped is None:
            return self._reducing.estimate(REDUCE_UNCERTAINTY)
        left = self._mapping.estimate(MAP_UNCERTAINTY)
        if left is None or not self._reduces or self._mapped >= 1:
            return left
        reducing_s = REDUCE_TO_MAP * left.likely_s / (1 - self._mapped)
        return TimeLeft(left.low_s, left.likely_s, left.high_s + reducing_s)


def reduced_share(ledger: Ledger) -> float:
    """How many of the bytes to reduce are reduced, by ended and running tasks."""
    total = done = 0.0
    for task in ledger.finals:
        size_bytes = ledger.size_bytes(task)
        total += size_bytes
        if task.winner is not None:
            done += size_bytes
        elif task.attempts:
            done += min(size_bytes, max(attempt.bytes_done for attempt in task.attempts))
    return done / total if total else 0.0
