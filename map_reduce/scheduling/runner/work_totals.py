"""Accumulates statistics about a node's work, for monitoring."""

from __future__ import annotations

import threading
from collections import Counter
from typing import NamedTuple

from map_reduce.messages import Failed, MapOutput, Outcome, ReduceOutput


class WorkTotals(NamedTuple):
    """A snapshot of a node's work statistics.

    Attributes:
        attempts: the number of attempts, keyed by phase and by whether they failed.
        jobs: the number of finished jobs, keyed by final phase.
    """

    attempts: dict[tuple[str, bool], int]
    jobs: dict[str, int]
    read_bytes: int
    shuffled_bytes: int
    spilled_bytes: int
    cpu_s: float


class WorkCounter:
    """Running totals of one node's work. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._attempts: Counter[tuple[str, bool]] = Counter()
        self._jobs: Counter[str] = Counter()
        self._read_bytes = self._shuffled_bytes = self._spilled_bytes = 0
        self._cpu_s = 0.0

    def attempt_ended(self, phase: str, outcome: Outcome) -> None:
        """Count an attempt that has finished on this node."""
        with self._lock:
            self._attempts[phase, isinstance(outcome, Failed)] += 1
        if isinstance(outcome, MapOutput | ReduceOutput):
            self.add_output(phase, outcome)

    def add_output(self, phase: str, outcome: MapOutput | ReduceOutput) -> None:
        """Add the statistics of an attempt's output or partial output to the totals."""
        with self._lock:
            if phase == "reduce":
                self._shuffled_bytes += outcome.counts.bytes_in
            else:
                self._read_bytes += outcome.counts.bytes_in
            self._spilled_bytes += outcome.counts.spilled_bytes
            self._cpu_s += outcome.counts.user_s

    def job_ended(self, phase: str) -> None:
        with self._lock:
            self._jobs[phase] += 1

    def totals(self) -> WorkTotals:
        with self._lock:
            return WorkTotals(
                dict(self._attempts),
                dict(self._jobs),
                self._read_bytes,
                self._shuffled_bytes,
                self._spilled_bytes,
                self._cpu_s,
            )
