"""Makes a batch's finished results available early if a later call in the batch is stuck.

The worker's watcher thread sends these results while the main thread is still in the call. They
are also part of the attempt's output, so nothing is lost if the message is late or is never sent.
"""

from __future__ import annotations

import pickle
from typing import Any

from map_reduce.execution.tracking.work_stealing import STUCK_S
from map_reduce.messages.work import AttemptId, BatchProgressed, OutputPart
from map_reduce.pickling import PROCESS


class EarlyResults:
    """The results of an attempt's first items, which can be sent before the attempt finishes.

    Attributes:
        results: the main thread appends each result, without gaps. The results are already
            serialized (``loops/submitted_calls.py``), so the watcher thread runs no user code.
    """

    def __init__(self, attempt: AttemptId) -> None:
        self.results: list[Any] = []
        self._attempt = attempt
        self._sent = 0
        # The number of results at the watcher's last check, and when that number last changed.
        self._seen = 0
        self._seen_s = 0.0

    def take_if_stuck(self, now_s: float) -> BatchProgressed | None:
        """Return the unsent results if no call has finished recently, or else None.

        This method runs in the worker's watcher thread.
        """
        count = len(self.results)
        if count != self._seen:
            self._seen = count
            self._seen_s = now_s
        if count == self._sent or now_s - self._seen_s < STUCK_S:
            return None
        # Once a caller has its result, it expects to see the call's writes to memmaps.
        PROCESS.write_memmaps()
        if PROCESS.memmap_loss or PROCESS.memmap_conflict:
            # The end of the batch reports that error.
            return None
        start = self._sent
        self._sent = count
        part = OutputPart(count - start, pickle.dumps(([], self.results[start:count])), None)
        return BatchProgressed(self._attempt, self._attempt.first + start, part)
