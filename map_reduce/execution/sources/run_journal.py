"""Records the output of each finished part of a run, so that a failure repeats no other part.

The node gets the journal if the attempt fails, even by a crash or a timeout. It then runs the
attempt again, which only replays the journal (``run_replay.py``).
"""

from __future__ import annotations

from typing import Any, BinaryIO

import msgspec

from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.length_prefixes import add_length_prefix, iter_complete_frames
from map_reduce.messages.local_files import OPEN_JOURNAL_FILE
from map_reduce.system.files import DELETABLE, discard_file
from map_reduce.util.user_warnings import Warnings


class FinishedPart(msgspec.Struct, frozen=True, array_like=True):
    """An entry of the journal.

    Attributes:
        pairs: the pickled pairs that the steps have made of the part's records.
        saved_bytes: the part's estimate by ``PartSizeMeter``, if the run is saved.
        counters, step_items: the attempt's totals, by counter name and by label number.
        warnings: the warnings that the part has added.
    """

    records: int
    pairs: bytes
    saved_bytes: int
    counters: dict[str, int]
    step_items: dict[int, int]
    warnings: Warnings


def read_run_journal(data: bytes) -> tuple[list[FinishedPart], bool]:
    """Return the finished parts, and whether the run has ended. Raises msgspec.DecodeError.

    A failure before the end belongs to the part after the finished ones.
    """
    kind: Any = FinishedPart | None
    decode = msgpack_decoder(kind).decode
    entries = [*map(decode, iter_complete_frames(data))]
    return [part for part in entries if part is not None], None in entries


class RunJournalWriter:
    """Appends to the attempt's open journal, which the node recovers if the process dies."""

    def __init__(self, tracker: ProgressTracker) -> None:
        self._tracker = tracker
        self._path = tracker.open_journal
        self._file: BinaryIO | None = None

    def add(self, part: FinishedPart | None) -> None:
        """Write an entry at once, or None to mark the end of the run. Raises OSError."""
        if self._path is None:
            return
        if self._file is None:
            self._file = open(self._path, "wb", opener=DELETABLE)  # noqa: SIM115
        self._file.write(add_length_prefix(part))
        self._file.flush()

    def close(self, *, is_needed: bool) -> None:
        """Pass the journal to the node if it is needed, or else delete it."""
        if self._file is None or self._path is None:
            return
        file = self._file
        self._file = None
        file.close()
        if is_needed:
            self._tracker.on_entry(OPEN_JOURNAL_FILE, self._path)
        else:
            discard_file(self._path)
