"""Sorts the files that a running attempt hands to its node."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from map_reduce.messages import MapOutput
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.local_files import BAD_RECORDS_FILE, PIECE_FILE, PIECE_RESULTS_FILE
from map_reduce.system.files import discard_file


class PieceFiles(NamedTuple):
    """The files of one piece."""

    description: Path
    results: Path | None
    bad_records: Path | None

    def read_output(self) -> MapOutput:
        """Return the piece's outcome. Raises OSError and msgspec.DecodeError."""
        return msgpack_decoder(MapOutput).decode(self.description.read_bytes())


class AttemptFiles:
    """Sorts the files that one attempt hands over. They come in order, from one thread.

    Attributes:
        take_piece: gets the files of each piece (``execution/calls/partial_outputs.py``).
        take_entry: gets journals and entries of the cache.
        bad_records: the file with the records that were skipped since the last piece.
    """

    def __init__(self) -> None:
        self.take_piece: Callable[[PieceFiles], None] = lambda piece: None
        self.take_entry: Callable[[str, Path], None] = lambda name, path: discard_file(path)
        self.bad_records: Path | None = None
        self._results: Path | None = None

    def add(self, name: str, path: Path) -> None:
        if name.startswith(BAD_RECORDS_FILE):
            self.bad_records = path
        elif name.startswith(PIECE_RESULTS_FILE):
            self._results = path
        elif name.startswith(PIECE_FILE):
            piece = PieceFiles(path, self._results, self.bad_records)
            self._results = self.bad_records = None
            self.take_piece(piece)
        else:
            self.take_entry(name, path)
