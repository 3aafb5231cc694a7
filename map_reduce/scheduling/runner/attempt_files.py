"""Routes each file that a running attempt produces to the node's handler for that kind of file."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from map_reduce.messages import MapOutput
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.entry_names import FILE_NOTE_PREFIX
from map_reduce.messages.local_files import (
    BAD_RECORDS_FILE,
    PARTIAL_OUTPUT_FILE,
    PARTIAL_RESULTS_FILE,
    SPOOL_FILE,
)
from map_reduce.system.files import discard_file


class PartialOutputFiles(NamedTuple):
    """The files that make up one partial output."""

    description: Path
    results: Path | None
    bad_records: Path | None

    def read_output(self) -> MapOutput:
        """Decode the partial output's description. Can raise OSError or msgspec.DecodeError."""
        return msgpack_decoder(MapOutput).decode(self.description.read_bytes())


class AttemptFiles:
    """Routes one attempt's files to handlers, based on the file names.

    The files must be added in order, by a single thread.

    Attributes:
        take_partial_output: receives the files of each partial output
            (``execution/calls/partial_outputs.py``).
        take_entry: receives journals and cache entries.
        take_file_note: receives the lists of the files on which a stored stage depends.
        bad_records: the file with the records that were skipped since the last partial output.
        spool: the file with the records of a ``Source`` that the attempt has left to other tasks.
        run_journal: the file with the finished parts of a failed run.
    """

    def __init__(self) -> None:
        self.take_partial_output: Callable[[PartialOutputFiles], None] = lambda piece: None
        self.take_entry: Callable[[str, Path], None] = lambda name, path: discard_file(path)
        self.take_file_note = self.take_entry
        self.bad_records: Path | None = None
        self.spool: Path | None = None
        self.run_journal: Path | None = None
        self._results: Path | None = None

    def keep_run_journal(self, name: str, path: Path) -> None:
        """Serve as ``take_entry`` for a run of a ``Source``'s parts, whose only entry this is."""
        self.run_journal = path

    def add(self, name: str, path: Path) -> None:
        if name.startswith(BAD_RECORDS_FILE):
            self.bad_records = path
        elif name.startswith(FILE_NOTE_PREFIX):
            self.take_file_note(name, path)
        elif name == SPOOL_FILE:
            self.spool = path
        elif name.startswith(PARTIAL_RESULTS_FILE):
            self._results = path
        elif name.startswith(PARTIAL_OUTPUT_FILE):
            piece = PartialOutputFiles(path, self._results, self.bad_records)
            self._results = self.bad_records = None
            self.take_partial_output(piece)
        else:
            self.take_entry(name, path)
