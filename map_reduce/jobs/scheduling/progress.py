"""Counts the progress of a job, in numbers that never go down.

A task that runs again subtracts what it had counted. Users see the highest value so far: the
number stands still until the lost work has been repeated.
"""

from __future__ import annotations

from map_reduce.jobs.scheduling.ledger import Ledger
from map_reduce.jobs.scheduling.states import JobPhase
from map_reduce.messages import Counts, Progress


class ProgressCounter:
    """Counts progress. ``records`` (input records) and ``input_bytes`` include those in flight.

    Args:
        records_total: if not 0, the share of the bytes that is done is that of the records. Slow
            records are read long before they are done.
    """

    def __init__(self, input_bytes_total: int, started_s: float, records_total: int = 0) -> None:
        self._records_total = records_total
        self.records = 0
        self.input_bytes = 0
        self.attempts_failed = 0
        self._input_bytes_total = input_bytes_total
        self._started_s = started_s
        self._ended_s: float | None = None
        self._shown = Progress(input_bytes_total=input_bytes_total)

    def add(self, counts: Counts) -> None:
        self.records += counts.records_in
        self.input_bytes += counts.bytes_in

    def take_back(self, counts: Counts) -> None:
        self.records -= counts.records_in
        self.input_bytes -= counts.bytes_in

    def close(self, now_s: float) -> None:
        """Stop the clock when the job ends."""
        self._ended_s = now_s

    def show(self, phase: JobPhase, ledger: Ledger, now_s: float) -> Progress:
        maps, finals = ledger.maps_total, len(ledger.finals) - ledger.replaced
        mapped, reduced = maps - ledger.maps_missing, finals - ledger.finals_missing
        if not maps:  # the one task that does both is shown as a map task
            maps, mapped, finals, reduced = finals, reduced, 0, 0
        shown, total = self._shown, self._input_bytes_total
        input_bytes = min(self.input_bytes, total) if total else self.input_bytes
        if self._records_total:
            input_bytes = min(total, total * self.records // self._records_total)
        elif maps > shown.map_tasks_total > 0:  # tasks were divided: progress must not drop
            input_bytes = max(input_bytes, total * shown.map_tasks_done // shown.map_tasks_total)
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
        )
        return self._shown
