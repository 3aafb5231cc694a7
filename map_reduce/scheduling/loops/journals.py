"""Stores the journals of a loop's call streams in the node's cache.

The script receives a call result only after it has been stored, so killing a process never loses a
result that the loop has yielded. All results that are received during one write are batched into
the next.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import msgspec

from map_reduce.cache.call_results.writer import CallResultWriter
from map_reduce.execution.calls.journal import JournalRow, read_journal, read_open_journal
from map_reduce.messages.base import NOT_DECODABLE, ObjectTokens
from map_reduce.messages.call_cache import is_script_digest
from map_reduce.messages.call_streams import CallStreamResults, RecoveredCallResult
from map_reduce.messages.local_files import OPEN_JOURNAL_FILE
from map_reduce.messages.work import AttemptId
from map_reduce.system.files import discard_file

log = logging.getLogger(__name__)

RESCUED_BYTES_MAX = 1 << 20
"""Maximum total size of the results to recover from a dead worker's journal.

This exceeds the total size of the small results that a call stream can buffer.
"""

STORE_TIME_DECAY = 0.9
"""Factor by which the estimated maximum write time decays with each new write."""

_Rows = list[tuple[ObjectTokens, JournalRow]]


class LoopJournals:
    """Stores one loop's call results in a background thread. Thread-safe.

    The thread starts eagerly, since threads cannot be started while a script is exiting.

    Attributes:
        stored: set after :meth:`close`, once all results have been stored.
        store_s: the duration of the slowest recent write. Some writes also merge files.
    """

    def __init__(self, job_id: str, open_writer: Callable[[], CallResultWriter]) -> None:
        self.job_id = job_id
        self.stored = threading.Event()
        self.store_s = 0.0
        self._open_writer = open_writer
        self._changed = threading.Condition()
        self._writes: list[tuple[_Rows, Callable[[], None]]] = []
        self._open_streams = 0
        self._is_closed = False
        threading.Thread(target=self._run, name="map-reduce-answers", daemon=True).start()

    def open_stream_journal(self, lane: AttemptId) -> CallStreamJournal:
        return CallStreamJournal(lane, self)

    def add(self, rows: _Rows, then: Callable[[], None]) -> None:
        """Queue rows for storage. ``then`` is called afterwards, even if storing them failed."""
        with self._changed:
            self._writes.append((rows, then))
            self._changed.notify()

    @contextmanager
    def keep_writer_alive(self) -> Iterator[None]:
        """Keep the writer thread alive during a ``with`` block, even after :meth:`close`."""
        with self._changed:
            self._open_streams += 1
        try:
            yield
        finally:
            with self._changed:
                self._open_streams -= 1
                self._changed.notify()

    def close(self) -> None:
        """Signal that all call streams were asked to stop. This does not block."""
        with self._changed:
            self._is_closed = True
            self._changed.notify()

    def _run(self) -> None:
        groups = self._await_groups()
        try:
            with closing(self._open_writer()) as writer:
                for tokens, rows in groups:
                    writer.add(tokens, rows)
        except Exception:
            log.exception(
                "the results of loop %s were not stored, so its calls may be repeated", self.job_id
            )
            # Keep draining the queue, since the script still needs its results.
            for _, rows in groups:
                log.debug("%d further results were not stored", len(rows))
        finally:
            self.stored.set()

    def _await_groups(self) -> Iterator[tuple[ObjectTokens, list[JournalRow]]]:
        """Yield the rows for each write. They count as stored once the generator is resumed."""
        while writes := self._take_waiting():
            groups: defaultdict[ObjectTokens, list[JournalRow]] = defaultdict(list)
            for rows, _ in writes:
                for tokens, row in rows:
                    groups[tokens].append(row)
            start_s = time.monotonic()
            yield from groups.items()
            self.store_s = max(self.store_s * STORE_TIME_DECAY, time.monotonic() - start_s)
            for _, then in writes:
                then()

    def _take_waiting(self) -> list[tuple[_Rows, Callable[[], None]]]:
        with self._changed:
            self._changed.wait_for(
                lambda: self._writes or (self._is_closed and not self._open_streams)
            )
            writes = self._writes
            self._writes = []
            return writes


class CallStreamJournal:
    """Collects the journals of one call stream, in its slot's thread.

    A worker that dies can leave results that it has not sent. The script receives these rows, and
    passes them to the next stream instead of repeating the calls. A result that is too large for
    that is treated as still in flight, and is not stored, because the cached result must match the
    one that the loop yields.
    """

    def __init__(self, lane: AttemptId, journals: LoopJournals) -> None:
        self._lane = lane
        self._journals = journals
        self._unsent: _Rows = []

    def take(self, name: str, path: Path) -> None:
        """Read and delete a journal file, and buffer its rows until their results are sent."""
        read = read_open_journal if name == OPEN_JOURNAL_FILE else read_journal
        try:
            tokens, rows = read(path)
            self._unsent += ((tokens, row) for row in rows)
        except (OSError, *NOT_DECODABLE) as error:
            log.info("cannot read a call journal of %s: %s", self._lane, error)
        finally:
            discard_file(path)

    def store(self, then: Callable[[], None]) -> None:
        """Queue the buffered rows for storage. See :meth:`LoopJournals.add`."""
        self._journals.add(self._unsent, then)
        self._unsent = []

    @contextmanager
    def supervising(
        self, is_stopped: Callable[[], bool], answer: Callable[[CallStreamResults], None]
    ) -> Iterator[None]:
        """Wrap a call stream's execution. On exit, pass any unsent results to ``answer``."""
        with self._journals.keep_writer_alive():
            try:
                yield
            finally:
                if is_stopped():
                    self.store(lambda: None)
                elif self._unsent:
                    answer(self._recover_unsent_results())

    def _recover_unsent_results(self) -> CallStreamResults:
        kept = []
        recovered = []
        free_bytes = RESCUED_BYTES_MAX
        for tokens, row in self._unsent:
            if not is_script_digest(row.digest):
                if len(encoded := msgspec.msgpack.encode(row)) > free_bytes:
                    continue
                free_bytes -= len(encoded)
                recovered.append(RecoveredCallResult(row.number, encoded))
            kept.append((tokens, row))
        self._unsent = kept
        return CallStreamResults(self._lane, is_closing=True, recovered=tuple(recovered))
