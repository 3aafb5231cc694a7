"""Buffers a call stream's messages to its node, so that fast calls' responses are sent together.

If the loop has a cache, each message is preceded by a journal of its successful calls, which the
node stores before it forwards the message. After a crash, the node recovers the unsent results from
the open journal (``scheduling/loops/journals.py``).
"""

from __future__ import annotations

import math
import time
from collections import Counter, OrderedDict
from collections.abc import Callable
from pathlib import Path

from map_reduce.execution.calls.journal import JournalWriter
from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.execution.calls.printing import write_printed
from map_reduce.execution.failures import to_failed_outcome
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.messages.base import ObjectTokens
from map_reduce.messages.call_streams import CallStreamResults, ItemOutcome, ItemResult
from map_reduce.messages.tally import Tally
from map_reduce.messages.work import AttemptId, Counts, Failed
from map_reduce.pickling import PROCESS
from map_reduce.util.user_warnings import get_collected_warnings

GROUP_S = 0.01
"""Minimum interval between ordinary messages. Responses are buffered in the meantime."""

GROUP_BYTES = 256 << 10
"""Size of the buffered results above which a message is sent immediately."""


class CallStreamOutbox:
    """The unsent responses of one call stream.

    Use an outbox from only one thread, and outside the context of any call.

    Args:
        journal_path: the file to which journals are written, or None if the loop has no cache.
        thread_counters: the counters of the threads that the calls have started.

    Attributes:
        is_closing: whether the call stream has stopped accepting items.
        tokens: the object tokens to store with the results that are added from now on.
        called_s: the time spent in the user's function since the previous message.
        file_change: as in ``Tally``. Any thread can set it.
    """

    def __init__(
        self,
        lane: AttemptId,
        tracker: ProgressTracker,
        journal_path: Path | None,
        thread_counters: dict[str, int],
        send: Callable[[CallStreamResults], None],
    ) -> None:
        self.is_closing = self._was_closing = False
        self.tokens: ObjectTokens = ()
        self.called_s = 0.0
        self.file_change = ""
        self._lane = lane
        self._tracker = tracker
        self._journal_path = journal_path
        self._thread_counters = thread_counters
        self._send = send
        # The journal exists only while it has rows.
        self._journal: JournalWriter | None = None
        self._journal_tokens: ObjectTokens = ()
        # The calls whose printed output is not written yet, in order, and whether each has
        # finished.
        self._has_ended: OrderedDict[RecordCall, bool] = OrderedDict()
        self._answers: list[ItemResult] = []
        self._returned: list[int] = []
        self._counters: Counter[str] = Counter()
        self._size_bytes = 0
        self._is_urgent = False
        self._sent_s = -math.inf
        self._reported_cpu_s = time.process_time()
        self._reported_s = time.monotonic()

    @property
    def has_answers(self) -> bool:
        return bool(self._answers)

    @property
    def wait_s(self) -> float:
        """Time until :meth:`send_if_due` has a message to send."""
        if self._is_urgent or self.is_closing != self._was_closing:
            return 0.0
        due_s = self._sent_s + GROUP_S if self._answers else math.inf
        return due_s - time.monotonic()

    def expect(self, call: RecordCall) -> None:
        """Register a call, so that its printed output follows the output of all earlier calls."""
        self._has_ended[call] = False

    def release(self, number: int) -> None:
        self._returned.append(number)
        self._is_urgent = True

    def journal(self, call: RecordCall) -> None:
        """Journal the result of a successful call, so that it is cached. Raises OSError."""
        if self._journal_path is None or call.error is not None:
            return
        for row in call.to_rows():
            if self._journal_tokens != self.tokens:
                self._flush_journal()
            if self._journal is None:
                self._journal = JournalWriter(
                    self._journal_path,
                    self.tokens,
                    self._tracker.on_entry,
                    self._tracker.open_journal,
                )
                self._journal_tokens = self.tokens
            self._journal.add(row)

    def record_end(self, call: RecordCall, *, has_result: bool) -> None:
        """Mark a registered call as finished, and add its counters if it has a result."""
        if has_result and call.counters:
            self._counters.update(call.counters)
        if call.printed:
            self._has_ended[call] = True
        else:
            # Forget a call that printed nothing, so that such calls do not accumulate behind a call
            # that hangs.
            del self._has_ended[call]

    def add(self, number: int, outcome: ItemOutcome, stored_id: int | None = None) -> None:
        self._answers.append(ItemResult(number, outcome, stored_id))
        if isinstance(outcome, bytes):
            self._size_bytes += len(outcome)
        self._is_urgent |= not isinstance(outcome, bytes) or self._size_bytes > GROUP_BYTES
        self.is_closing |= isinstance(outcome, Failed)

    def send_if_due(self) -> None:
        """Send the buffered responses if they are due. Raises OSError."""
        if self.wait_s <= 0:
            self.send()

    def _flush_journal(self) -> None:
        if (journal := self._journal) is not None:
            self._journal = None
            journal.flush()

    def send(self) -> None:
        """Send the buffered responses, released items and state changes, if any. Raises OSError."""
        self._flush_journal()
        if not (self._answers or self._returned or self.is_closing != self._was_closing):
            return
        while next(iter(self._has_ended.values()), False):
            write_printed(self._has_ended.popitem(last=False)[0].printed)
        if self._answers and (error := PROCESS.finish_memmap_writes()) is not None:
            failed = to_failed_outcome(error, self._lane, PROCESS.node)
            self._answers = [ItemResult(answer.number, failed, None) for answer in self._answers]
            self.is_closing = True
        for watch in PROCESS.rng_checks:
            watch()
        while self._thread_counters:
            self._counters.update(dict([self._thread_counters.popitem()]))
        tally = Tally(
            tuple(sorted(self._counters.items())),
            warnings=get_collected_warnings(),
            file_change=self.file_change,
        )
        results = tuple(self._answers)
        returned = tuple(self._returned)
        self._answers = []
        self._returned = []
        self._counters = Counter()
        self._size_bytes = 0
        self._is_urgent = False
        self._was_closing = self.is_closing
        counts = self._take_counts()
        self._send(
            CallStreamResults(
                self._lane,
                results,
                returned,
                tally,
                self.is_closing,
                counts,
                called_s=self.called_s,
            )
        )
        self.called_s = 0.0
        # Read the clock after sending, because sending can take longer than GROUP_S.
        self._sent_s = time.monotonic()

    def _take_counts(self) -> Counts:
        status = self._tracker.call_status()
        cpu_s = time.process_time()
        now_s = time.monotonic()
        assert status is not None
        counts = Counts(
            user_s=cpu_s - self._reported_cpu_s,
            wall_s=now_s - self._reported_s,
            calls_started=status.started,
            calls_retried=status.retried,
        )
        self._reported_cpu_s = cpu_s
        self._reported_s = now_s
        return counts
