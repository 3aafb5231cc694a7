"""Stores the journals of a loop's lanes in the cache of their node.

The script gets an answer only when it is stored, so no kill loses a result that a loop has handed
out. All answers that arrive during one write share the next one.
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

from map_reduce.cache.call_results.writer import AnswerWriter
from map_reduce.execution.calls.journal import JournalRow, read_journal, read_open_journal
from map_reduce.messages.base import NOT_DECODABLE, ObjectTokens
from map_reduce.messages.call_cache import is_script_digest
from map_reduce.messages.call_streams import LaneAnswers, RescuedAnswer
from map_reduce.messages.local_files import OPEN_JOURNAL_FILE
from map_reduce.messages.work import AttemptId
from map_reduce.system.files import discard_file

log = logging.getLogger("map_reduce.loops.journals")

RESCUED_BYTES_MAX = 1 << 20
"""This is more than the small answers that can wait in a lane."""

STORE_MEMORY = 0.9
"""The time of a slow write decays by this factor with each later one."""

_Rows = list[tuple[ObjectTokens, JournalRow]]


class LoopJournals:
    """Stores the answers of one loop in a thread of its own. Safe to use from many threads.

    The thread starts at once, since none can start while a script exits.

    Attributes:
        stored: is set after :meth:`close`, when all answers are stored.
        store_s: the longest of the recent writes, some of which merge files.
    """

    def __init__(self, job_id: str, open_writer: Callable[[], AnswerWriter]) -> None:
        self.job_id = job_id
        self.stored = threading.Event()
        self.store_s = 0.0
        self._open_writer = open_writer
        self._changed = threading.Condition()
        self._writes: list[tuple[_Rows, Callable[[], None]]] = []
        self._lanes = 0
        self._is_closed = False
        threading.Thread(target=self._run, name="map-reduce-answers", daemon=True).start()

    def open_lane(self, lane: AttemptId) -> LaneJournal:
        return LaneJournal(lane, self)

    def add(self, rows: _Rows, then: Callable[[], None]) -> None:
        """Store rows soon. ``then`` is called afterwards, even if they could not be stored."""
        with self._changed:
            self._writes.append((rows, then))
            self._changed.notify()

    @contextmanager
    def expecting(self) -> Iterator[None]:
        """Wait for further journals while the block runs, even after :meth:`close`."""
        with self._changed:
            self._lanes += 1
        try:
            yield
        finally:
            with self._changed:
                self._lanes -= 1
                self._changed.notify()

    def close(self) -> None:
        """Note that all lanes were asked to stop. This does not wait."""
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
                "the answers of loop %s were not stored, so its calls may be repeated", self.job_id
            )
            for _, rows in groups:  # the script still needs its results
                log.debug("%d further answers were not stored", len(rows))
        finally:
            self.stored.set()

    def _await_groups(self) -> Iterator[tuple[ObjectTokens, list[JournalRow]]]:
        """Yield the rows for each write. They count as stored when the next ones are asked for."""
        while writes := self._take_waiting():
            groups: defaultdict[ObjectTokens, list[JournalRow]] = defaultdict(list)
            for rows, _ in writes:
                for tokens, row in rows:
                    groups[tokens].append(row)
            start_s = time.monotonic()
            yield from groups.items()
            self.store_s = max(self.store_s * STORE_MEMORY, time.monotonic() - start_s)
            for _, then in writes:
                then()

    def _take_waiting(self) -> list[tuple[_Rows, Callable[[], None]]]:
        with self._changed:
            self._changed.wait_for(lambda: self._writes or (self._is_closed and not self._lanes))
            writes = self._writes
            self._writes = []
            return writes


class LaneJournal:
    """Takes the journals of one lane, in the thread of its slot.

    A worker that dies can leave answers that it has not sent. The script gets these rows, and
    gives them to the next lane in place of a call. One that is too large for that counts as in
    flight, and is not stored: the cache must have the result that the loop hands out.
    """

    def __init__(self, lane: AttemptId, journals: LoopJournals) -> None:
        self._lane = lane
        self._journals = journals
        self._unsent: _Rows = []

    def take(self, name: str, path: Path) -> None:
        """Keep the rows of a journal until their answers arrive, and delete its file."""
        read = read_open_journal if name == OPEN_JOURNAL_FILE else read_journal
        try:
            tokens, rows = read(path)
            self._unsent += ((tokens, row) for row in rows)
        except (OSError, *NOT_DECODABLE) as error:
            log.info("a journal of %s cannot be read: %s", self._lane, error)
        finally:
            discard_file(path)

    def store(self, then: Callable[[], None]) -> None:
        """Store the rows so far, as :meth:`LoopJournals.add` does."""
        self._journals.add(self._unsent, then)
        self._unsent = []

    @contextmanager
    def supervising(
        self, is_stopped: Callable[[], bool], answer: Callable[[LaneAnswers], None]
    ) -> Iterator[None]:
        """Run the lane in this block. Afterwards, ``answer`` gets what its worker has not sent."""
        with self._journals.expecting():
            try:
                yield
            finally:
                if is_stopped():
                    self.store(lambda: None)
                elif self._unsent:
                    answer(self._rescue())

    def _rescue(self) -> LaneAnswers:
        kept = []
        rescued = []
        free_bytes = RESCUED_BYTES_MAX
        for tokens, row in self._unsent:
            if not is_script_digest(row.digest):
                if len(encoded := msgspec.msgpack.encode(row)) > free_bytes:
                    continue
                free_bytes -= len(encoded)
                rescued.append(RescuedAnswer(row.number, encoded))
            kept.append((tokens, row))
        self._unsent = kept
        return LaneAnswers(self._lane, is_closing=True, rescued=tuple(rescued))
