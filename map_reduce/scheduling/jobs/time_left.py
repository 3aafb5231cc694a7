"""Estimates the remaining time of a job, or of a pipeline's current stage.

The progress bar, ``job.progress`` and the dashboard all show this estimate. It is based on the
processed bytes and the throughput that the current master has observed, so it does not depend on
the number of tasks, or on the time and work of earlier masters.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from map_reduce.messages import TimeLeft

if TYPE_CHECKING:
    from map_reduce.scheduling.jobs.ledger import Ledger

REPORT_S = 1.0
"""Approximate interval between node reports, which limits the precision of time measurements.

The first reports are ignored, since they include each slot's first record, or all earlier work of
adopted attempts.
"""

WATCHED_S_MIN = 2.0
"""Minimum time over which throughput is measured."""

RECENT_FRACTION = 0.3
"""The most recent fraction of the elapsed time, over which current throughput is measured."""

SAMPLES_MAX = 128

MAP_UNCERTAINTY = 1.2
"""Uncertainty factor for the map phase's estimate, since slots finish at different times."""

REDUCE_UNCERTAINTY = 1.4
"""Uncertainty factor for the reduce phase, which has few tasks, so its last task dominates."""

REDUCE_TO_MAP = 1 / 3
"""A rough guess at the maximum ratio of reduce time to map time."""


class _Sample(NamedTuple):
    at_s: float
    gained: float


class PhaseThroughput:
    """Measures the throughput of a job's phase.

    If work is lost, the remaining work increases, but the throughput is not affected.
    """

    def __init__(self) -> None:
        self._share: float | None = None
        self._gained = 0.0
        self._first_gain_s: float | None = None
        self._last_gain_s = self._now_s = 0.0
        # Approximate interval between progress updates, which is long if records are slow.
        self._step_s = REPORT_S
        self._samples: list[_Sample] = []

    def record(self, share: float, now_s: float) -> None:
        """Record the completed fraction of the phase, from 0 to 1."""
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
        """Estimate the remaining time from overall and recent throughput.

        Return None if it is too early, or if a stall contradicts the estimate.
        """
        if not self._samples or self._share is None:
            return None
        now_s = self._now_s
        step_s = self._step_s
        first = self._samples[0]
        if now_s - first.at_s < WATCHED_S_MIN or self._gained <= first.gained:
            return None
        recent_s = max(WATCHED_S_MIN, 4 * step_s, RECENT_FRACTION * (now_s - first.at_s))
        earlier = [sample for sample in self._samples if sample.at_s <= now_s - recent_s]
        # For each measurement window: its duration, and the ratio of the remaining work to the work
        # done in the window.
        spans = [
            (now_s - sample.at_s, (1 - self._share) / (self._gained - sample.gained))
            for sample in (first, *earlier[-1:])
            if self._gained > sample.gained
        ]
        low_s = min(max(0.0, for_s - step_s) * times for for_s, times in spans)
        high_s = max((for_s + step_s) * times for for_s, times in spans)
        likely_s = sum(for_s * times for for_s, times in spans) / len(spans)
        high_s = high_s * uncertainty + step_s
        # The bytes say nothing about a straggler that is still working on what it has read.
        if now_s - self._last_gain_s > min(recent_s, high_s):
            return None
        return TimeLeft(max(0.0, low_s / uncertainty - step_s), likely_s, high_s)


class TimeLeftEstimator:
    """Estimates the remaining time across the map and reduce phases of a job or stage."""

    def __init__(self, reduces: bool) -> None:
        self._reduces = reduces
        self._mapping = PhaseThroughput()
        self._reducing = PhaseThroughput()
        self._mapped: float | None = 0.0  # None during the reduce phase

    def record_map_progress(self, share: float, now_s: float) -> None:
        self._mapped = share
        self._mapping.record(share, now_s)

    def record_reduce_progress(self, share: float, now_s: float) -> None:
        self._mapped = None
        self._reducing.record(share, now_s)

    def estimate(self) -> TimeLeft | None:
        if self._mapped is None:
            return self._reducing.estimate(REDUCE_UNCERTAINTY)
        left = self._mapping.estimate(MAP_UNCERTAINTY)
        if left is None or not self._reduces or self._mapped >= 1:
            return left
        reducing_s = REDUCE_TO_MAP * left.likely_s / (1 - self._mapped)
        return TimeLeft(left.low_s, left.likely_s, left.high_s + reducing_s)


def reduced_fraction(ledger: Ledger) -> float:
    """Return the fraction of the reduce input that finished and running tasks have processed."""
    total = done = 0.0
    for task in ledger.finals:
        size_bytes = ledger.size_bytes(task)
        total += size_bytes
        if task.winner is not None:
            done += size_bytes
        elif task.attempts:
            done += min(size_bytes, max(attempt.bytes_done for attempt in task.attempts))
    return done / total if total else 0.0
