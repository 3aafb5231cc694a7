"""Presents a stream of records of unknown length as a batch, without reading ahead.

The map loop takes ranges of records from batches, and derives the current record from the number of
records that remain in its range (``inputs/cursor.py``). A stream poses as a single endless batch.
The range in which the stream ends reports that, and the cursor then stops.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from itertools import repeat
from operator import length_hint
from typing import Any

from map_reduce.counters import Origin
from map_reduce.execution.batches import ALL_RECORDS, Batch

UNIT = "record"
"""The ``Batch.unit`` of a part's records."""


class RecordStream:
    """A position in a part's records.

    Args:
        open_at: returns the records from a given number on.
        find_origin: maps the current record's number to its origin, in a run of parts.

    Attributes:
        number: the number of the next record.
        current: the record that was taken last.
    """

    def __init__(
        self,
        open_at: Callable[[int], Iterator[Any]],
        find_origin: Callable[[int], Origin] | None = None,
    ) -> None:
        self.find_origin = find_origin
        self.number = -1
        self.current: Any = None
        self.has_ended = False
        self._open_at = open_at
        self._records: Iterator[Any] = iter(())

    def as_batches(self, name: str) -> Iterator[Batch]:
        """Return the stream as the input of a cursor. ``name`` is the part's name."""
        records = LiveRecords(self, range(sys.maxsize))
        return iter([Batch(ALL_RECORDS, ALL_RECORDS, records, 0, name, unit=UNIT)])

    def seek(self, number: int) -> Iterator[Any]:
        """Return the records from ``number`` on. The stream is reopened only if necessary."""
        if number != self.number or self.has_ended:
            self.number = number
            self.has_ended = False
            self._records = self._track(number)
        return self._records

    def _track(self, first: int) -> Iterator[Any]:
        for record in self._open_at(first):
            self.current = record
            self.number += 1
            yield record
        self.has_ended = True


class LiveRecords(Sequence[Any]):
    """A range of a stream's records. Every index gives the current record, for error messages."""

    is_live = True

    def __init__(self, stream: RecordStream, numbers: range) -> None:
        self.find_origin = stream.find_origin
        self._stream = stream
        self._numbers = numbers

    def __len__(self) -> int:
        return len(self._numbers)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return LiveRecords(self._stream, self._numbers[index])
        return self._stream.current

    def __iter__(self) -> Iterator[Any]:
        return _RangeIterator.over(self._stream, self._numbers)


class _RangeIterator(map):  # type: ignore[type-arg]
    """Iterates over a range of a stream, with the interface that ``RemainingRecords`` needs.

    It takes a token before it reads each record. So another thread can end the range atomically, by
    taking all remaining tokens.
    """

    _stream: RecordStream
    _stop: int
    _tokens: Iterator[Iterator[Any]]
    _drained = 0

    @classmethod
    def over(cls, stream: RecordStream, numbers: range) -> _RangeIterator:
        tokens = repeat(stream.seek(numbers.start), len(numbers))
        iterator = cls(next, tokens)
        iterator._stream = stream
        iterator._stop = numbers.stop
        iterator._tokens = tokens
        return iterator

    @property
    def has_ended(self) -> bool:
        """Whether the stream has ended inside this range."""
        return self._stream.has_ended

    def __length_hint__(self) -> int:
        # The token that has found the end of the stream does not stand for a record.
        if self.has_ended:
            return self._stop - self._stream.number - self._drained
        return length_hint(self._tokens)

    def drain(self) -> int:
        """End the range, and return the number of records that it loses."""
        count = self.__length_hint__() if self.has_ended else len([*self._tokens])
        self._drained += count
        return count
