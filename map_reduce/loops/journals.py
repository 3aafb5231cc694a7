"""Stores the journals of a loop's lanes in the cache of their node."""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

import msgspec

from map_reduce.cache.answers.writer import AnswerWriter
from map_reduce.execution.calls.journal import read_open_journal
from map_reduce.messages.answers import is_script_digest
from map_reduce.messages.base import NOT_DECODABLE
from map_reduce.messages.lanes import LaneAnswers, RescuedAnswer
from map_reduce.messages.local_files import OPEN_JOURNAL_FILE
from map_reduce.messages.work import AttemptId
from map_reduce.system.files import discard_file

log = logging.getLogger(__name__)

RESCUED_BYTES_MAX = 1 << 20
"""This is more than the small answers that can wait in a lane."""

_Storing = Callable[[AnswerWriter], None]


class LoopJournals:
    """Stores the answers of one loop in a thread of its own. Safe to use from many threads.

    The thread starts at once, since none can start while a script exits.

    Attributes:
        stored: is set after :meth:`close`, when all answers are stored.
    """

    def __init__(self, job_id: str, open_writer: Callable[[], AnswerWriter]) -> None:
        self.job_id = job_id
        self.stored = threading.Event()
        self._open_writer = open_writer
        self._changed = threading.Condition()
        self._writes: deque[_Storing] = deque()
        self._lanes = 0
        self._is_closed = False
        threading.Thread(target=self._run, name="map-reduce-answers", daemon=True).start()

    def open_lane(self, lane: AttemptId) -> LaneJournal:
        return LaneJournal(lane, self)

    def add(self, write: _Storing) -> None:
        with self._changed:
            self._writes.append(write)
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
        try:
            with closing(self._open_writer()) as writer:
                while (write := self._take_next()) is not None:
                    write(writer)
        except Exception:
            log.exception(
                "the answers of loop %s were not stored, so its calls may be repeated", self.job_id
            )
        finally:
            self.stored.set()

    def _take_next(self) -> _Storing | None:
        with self._changed:
            self._changed.wait_for(lambda: self._writes or (self._is_closed and not self._lanes))
            return self._writes.popleft() if self._writes else None


class LaneJournal:
    """Takes the journals of one lane, in the thread of its slot.

    A worker that dies can leave answers that it has not sent. The script gets these rows, and
    gives them to the next lane in place of a call. One that is too large for that counts as in
    flight, and is not stored: the cache must have the result that the loop hands out.
    """

    def __init__(self, lane: AttemptId, journals: LoopJournals) -> None:
        self._lane = lane
        self._journals = journals
        self._sent: set[int] = set()  # the items answered since the latest journal

    def note(self, event: LaneAnswers) -> None:
        self._sent.update(answer.number for answer in event.answers)

    def take(self, name: str, path: Path, *, is_stopped: bool) -> LaneAnswers | None:
        """Store a journal and delete its file. Returns the answers that its worker has not sent."""
        sent, self._sent = self._sent, set()
        if name != OPEN_JOURNAL_FILE:
            self._journals.add(partial(_store_journal, path))
            return None
        try:
            tokens, rows = read_open_journal(path)
        except (OSError, *NOT_DECODABLE) as error:
            log.info("the open journal of %s cannot be read: %s", self._lane, error)
            return None
        finally:
            discard_file(path)
        kept, rescued, free_bytes = [], [], RESCUED_BYTES_MAX
        for row in rows:
            if not (is_stopped or row.number in sent or is_script_digest(row.digest)):
                if len(encoded := msgspec.msgpack.encode(row)) > free_bytes:
                    continue
                free_bytes -= len(encoded)
                rescued.append(RescuedAnswer(row.number, encoded))
            kept.append(row)
        self._journals.add(lambda writer: writer.add(tokens, kept))
        return LaneAnswers(self._lane, is_closing=True, rescued=tuple(rescued)) if rescued else None


def _store_journal(path: Path, writer: AnswerWriter) -> None:
    writer.add_journal(path)
    discard_file(path)
