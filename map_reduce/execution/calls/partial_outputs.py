"""Decides where an attempt with calls ends its pieces, and hands these to the node.

A *piece* is the output of the next records of a running attempt (``docs/internals/calls.md``). The
calls go on while the map loop ends one piece and begins the next.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from map_reduce.execution.calls.reorder_buffer import ReorderBuffer
from map_reduce.messages.local_files import PIECE_FILE, PIECE_RESULTS_FILE
from map_reduce.messages.work import MapOutput, get_piece_span

PIECE_S = 0.1
"""Results wait this long for later ones, so that fast calls make few pieces."""


class PieceCutter:
    """Spreads an attempt's pieces over its records.

    Half of them end as soon as their time is over. The others are of equal length, so that they
    last to the end.

    Args:
        records: the attempt's.
    """

    def __init__(self, records: range, pieces_max: int, buffer: ReorderBuffer) -> None:
        self._records = records
        self._pieces_left = pieces_max
        self._even_pieces = math.ceil(pieces_max / 2)
        self._buffer = buffer
        self._end_min = records.start
        self._due_s = math.inf
        self.begin_piece(records.start)

    def begin_piece(self, first: int) -> None:
        self._end_min, self._due_s = first + 1, time.monotonic() + PIECE_S
        if self._pieces_left <= self._even_pieces:
            self._end_min = first + (self._records.stop - first) // (self._pieces_left + 1)

    def ends_before(self, number: int, *, stops_at_error: bool) -> bool:
        """Whether the piece ends before this record. Can wait until the piece's time is over.

        It also ends before a record that fails the attempt. So no result before that one is lost.
        """
        if number >= self._records.stop or not self._pieces_left:
            return False
        is_long_enough = number >= self._end_min
        call = self._buffer.peek(number, self._due_s if is_long_enough else 0.0)
        fails = stops_at_error and call is not None and call.error is not None
        ends = fails or (is_long_enough and time.monotonic() >= self._due_s)
        self._pieces_left -= ends
        return ends


def hand_over_piece(
    output: MapOutput, path: Path, has_file: bool, take: Callable[[str, Path], None]
) -> None:
    """Give the node a piece's results in ``path``, if it has a file, and then its description."""
    first = get_piece_span(output).first
    if has_file:
        take(f"{PIECE_RESULTS_FILE}-{first}", path)
    path.write_bytes(msgspec.msgpack.encode(output))
    take(f"{PIECE_FILE}-{first}", path)
