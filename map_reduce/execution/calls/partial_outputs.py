"""Divides the output of an attempt with call limits into partial outputs for its node.

A *partial output* contains the results for the next range of a running attempt's records
(``docs/internals/calls.md``). The calls continue while the map loop finishes one partial output and
starts the next.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from map_reduce.execution.calls.reorder_buffer import ReorderBuffer
from map_reduce.messages.local_files import PARTIAL_OUTPUT_FILE, PARTIAL_RESULTS_FILE
from map_reduce.messages.work import MapOutput, get_partial_output_span

PARTIAL_OUTPUT_S = 0.1
"""Minimum duration of a partial output, so that fast calls do not produce many small outputs."""


class PartialOutputSplitter:
    """Chooses the boundaries between an attempt's partial outputs.

    The first half of the ``pieces_max`` outputs end as soon as their minimum duration has passed.
    The other half divide the remaining records evenly, so that they last until the end of the
    attempt.

    Args:
        records: the numbers of the attempt's records.
    """

    def __init__(self, records: range, pieces_max: int, buffer: ReorderBuffer) -> None:
        self._records = records
        self._pieces_left = pieces_max
        self._even_pieces = math.ceil(pieces_max / 2)
        self._buffer = buffer
        self._end_min = records.start
        self._due_s = math.inf
        self.start_partial_output(records.start)

    def start_partial_output(self, first: int) -> None:
        self._end_min = first + 1
        self._due_s = time.monotonic() + PARTIAL_OUTPUT_S
        if self._pieces_left <= self._even_pieces:
            self._end_min = first + (self._records.stop - first) // (self._pieces_left + 1)

    def ends_before(self, number: int, *, stops_at_error: bool) -> bool:
        """Return whether the partial output should end before record ``number``.

        This can block until the output's minimum duration has passed. An output also ends before a
        record that fails the attempt, so that the earlier results are not lost.
        """
        if number >= self._records.stop or not self._pieces_left:
            return False
        is_long_enough = number >= self._end_min
        call = self._buffer.peek(number, self._due_s if is_long_enough else 0.0)
        fails = stops_at_error and call is not None and call.error is not None
        ends = fails or (is_long_enough and time.monotonic() >= self._due_s)
        self._pieces_left -= ends
        return ends


def submit_partial_output(
    output: MapOutput, path: Path, has_file: bool, take: Callable[[str, Path], None]
) -> None:
    """Pass a partial output to the node: first its results file, if any, and then its metadata."""
    first = get_partial_output_span(output).first
    if has_file:
        take(f"{PARTIAL_RESULTS_FILE}-{first}", path)
    path.write_bytes(msgspec.msgpack.encode(output))
    take(f"{PARTIAL_OUTPUT_FILE}-{first}", path)
