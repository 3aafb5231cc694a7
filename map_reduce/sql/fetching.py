"""Fetches a result in batches of limited size in bytes.

The size of a row is unknown until it has been fetched. So the first batch is small, and each batch
predicts the size of the rows in the next one.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any

import sqlalchemy as sa

FETCHED_ROWS = 1000
"""The maximum number of rows that a worker requests from its cursor at a time."""

FETCHED_BYTES = 2 << 20
"""The preferred maximum size of a batch. A driver can hold several copies of it."""

_FIRST_ROWS = 4
_GROWTH = 4

_SAMPLE_MIN = 4
_ROWS_PER_SAMPLE = 128


def fetch_batches(result: sa.CursorResult[Any]) -> Iterator[Sequence[Sequence[Any]]]:
    """Yield all rows of a result that is streamed, in batches."""
    count = _FIRST_ROWS
    while rows := result.fetchmany(count):
        # Measuring every row would slow down the reading of small rows.
        sample = rows[-(_SAMPLE_MIN + len(rows) // _ROWS_PER_SAMPLE) :]
        size_bytes = sum(map(_measure, chain.from_iterable(sample)))
        fitting = FETCHED_BYTES * len(sample) // max(size_bytes, 1)
        count = max(1, min(fitting, _GROWTH * count, FETCHED_ROWS))
        yield rows


def _measure(value: Any) -> int:
    """Return the approximate size of a value in bytes."""
    return len(repr(value)) if type(value) in (dict, list) else sys.getsizeof(value)
