"""Estimates how much a ``Source``'s part adds to a saved file (``scheduling/jobs/part_files.py``).

The estimate decides which parts share a file, so it depends only on the rows. If a part is divided,
the sum of its tasks' estimates exceeds ``SMALL_PART_BYTES_MAX`` exactly if a single task's would.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any

from map_reduce.messages.work import SMALL_PART_BYTES_MAX
from map_reduce.writers.arrow_rows import ArrowRows

ROW_BYTES_MIN = 256
"""Minimum estimate for a row, which limits the number of rows that are inspected."""

VALUE_BYTES = 8

_PairStream = Callable[[Iterable[Any]], Iterator[Any]]


class PartSizeMeter:
    """Measures the encoded rows of the current part, until the part is known to be large."""

    def __init__(self) -> None:
        self.size_bytes = 0

    @property
    def is_large(self) -> bool:
        return self.size_bytes > SMALL_PART_BYTES_MAX

    def start_part(self) -> None:
        self.size_bytes = 0

    def attach(self, many: _PairStream) -> _PairStream:
        """Start a pass, and return a variant of a chain's ``many`` whose pairs are measured."""
        self.start_part()
        return lambda items: self._watch(many(items))

    def _watch(self, pairs: Iterable[Any]) -> Iterator[Any]:
        remaining = iter(pairs)
        return remaining if self.is_large else chain(self._measure(remaining), remaining)

    def _measure(self, pairs: Iterator[Any]) -> Iterator[Any]:
        for pair in pairs:
            self.size_bytes += max(ROW_BYTES_MIN, _estimate_bytes(pair[1]))
            yield pair
            if self.is_large:
                return


def _estimate_bytes(row: Any) -> int:
    """Estimate a row's size, regardless of how it was built. Any frame counts as large."""
    size_bytes = 0
    values = [row]
    # This is a breadth-first search, so the list grows during the loop.
    for value in values:
        kind = type(value)
        if kind is str or kind is bytes:
            size_bytes += len(value)
        elif kind is tuple or kind is list or kind is dict:
            size_bytes += VALUE_BYTES * len(value)
            if size_bytes > SMALL_PART_BYTES_MAX:
                break
            values += value.values() if kind is dict else value
        elif kind is ArrowRows:
            # The writer holds a frame without a copy, and the next part could overwrite its arrays.
            return SMALL_PART_BYTES_MAX + 1
        elif kind.__module__ == "numpy":
            size_bytes += getattr(value, "nbytes", 0)
    return size_bytes
