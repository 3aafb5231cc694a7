"""Tracks a job's progress, and reports it in numbers that never decrease.

When a task has to rerun, its earlier counts are subtracted. Users see the highest value so far, so
the displayed progress stalls until the lost work has been redone.
"""

from __future__ import annotations

from map_reduce.messages import Counts, Progress
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.states import JobPhase
from map_reduce.scheduling.jobs.time_left import TimeLeftEstimator, reduced_fraction


class ProgressCounter:
    """Counts a job's progress. ``records`` and ``input_bytes`` include running attempts.

    Args:
        records_total: if nonzero, progress in bytes is derived from the fraction of finished
            records, because slow records are read long before they are finished.
        reduces: whether reduce tasks follow the map tasks.
    """

    def __init__(
        self, input_bytes_total: int, started_s: float, records_total: int = 0, reduces: bool = True
    ) -> None:
        self._time_left = TimeLeftEstimator(reduces)
        self._records_total = records_total
        self.records = 0
        self.extra_items = 0  # sum of Counts.extra_items over the committed tasks
        self.input_bytes = 0
        self.attempts_failed = 0
        self._input_bytes_total = input_bytes_total
        self._started_s = started_s
        self._ended_s: float | None = None
        self._shown = Progress(input_bytes_total=input_bytes_total)

    def add(self, counts: Counts) -> None:
        self.records += counts.records_in
        self.extra_items += counts.extra_items
        self.input_bytes += counts.bytes_in

    def subtract(self, counts: Counts) -> None:
        self.records -= counts.records_in
        self.extra_items -= counts.extra_items
        self.input_bytes -= counts.bytes_in

    def close(self, now_s: float) -> None:
        """Stop the clock when the job ends."""
        self._ended_s = now_s

    def sample(self, ledger: Ledger, now_s: float) -> None:
        """Sample the job's progress, to estimate the remaining time."""
        maps = ledger.maps_total
        total = self._input_bytes_total
        if maps and not ledger.maps_missing:
            self._time_left.record_reduce_progress(reduced_fraction(ledger), now_s)
        elif total:
            self._time_left.record_map_progress(self._bytes_done / total, now_s)
        elif maps:
            self._time_left.record_map_progress(1 - ledger.maps_missing / maps, now_s)

    @property
    def _bytes_done(self) -> int:
        total = self._input_bytes_total
        if self._records_total:
            return min(total, total * self.records // self._records_total)
        return min(self.input_bytes, total) if total else self.input_bytes

    def show(self, phase: JobPhase, ledger: Ledger, now_s: float) -> Progress:
        maps = ledger.maps_total
        finals = len(ledger.finals) - ledger.replaced
        mapped = maps - ledger.maps_missing
        reduced = finals - ledger.finals_missing
        # A single task that both maps and reduces is displayed as a map task.
        if not maps:
            maps = finals
            mapped = reduced
            finals = 0
            reduced = 0
        shown = self._shown
        # Tasks that were discarded with their spool (``spools.py``) count as done.
        discarded = max(0, shown.map_tasks_total - maps)
        maps += discarded
        mapped += discarded
        total = self._input_bytes_total
        input_bytes = self._bytes_done
        if 0 < mapped == maps:
            input_bytes = max(input_bytes, total)
        elapsed_s = (now_s if self._ended_s is None else self._ended_s) - self._started_s
        self._shown = Progress(
            phase=phase.value,
            map_tasks_done=max(shown.map_tasks_done, mapped),
            map_tasks_total=maps,
            reduce_tasks_done=max(shown.reduce_tasks_done, reduced),
            reduce_tasks_total=finals,
            records=max(shown.records, self.records),
            input_bytes_done=max(shown.input_bytes_done, input_bytes),
            input_bytes_total=total,
            attempts_failed=self.attempts_failed,
            elapsed_s=max(shown.elapsed_s, elapsed_s),
            left=self._time_left.estimate() if self._ended_s is None else None,
        )
        return self._shown
