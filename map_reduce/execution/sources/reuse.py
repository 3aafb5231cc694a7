"""Protects the steps from a reader that overwrites or clears a record after yielding it.

A batch, a shuffle or a file holds its items while the reader continues. Copying every record would
take as long as parsing it, so only the first records are copied. If the reader changes any of their
originals, all later records are copied too. ``operations/changed_items.py`` warns about the cases
that this misses.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Any

from map_reduce.execution.sources.copies import RecordPickler, count_objects

WATCHED_RECORDS = 8

RECORD_BYTES_MAX = 4 << 20
"""Maximum size of a copied record of many objects. A larger one probably refers to its document."""

BUFFER_BYTES_MAX = 32 << 20
"""Maximum size of a copied record of few objects, such as a video frame."""

BUFFER_OBJECTS_MAX = 1000


def copy_reused_records(
    records: Iterator[Any], on_late_change: Callable[[Any], None] = lambda record: None
) -> Iterator[Any]:
    """Return the records, or copies of them if their reader changes them.

    Args:
        on_late_change: receives a changed record, if others were already returned without a copy.
    """
    return chain.from_iterable(_iter_runs(records, on_late_change))


def _is_too_large(record: Any, size_bytes: int) -> bool:
    if size_bytes <= RECORD_BYTES_MAX:
        return False
    return size_bytes > BUFFER_BYTES_MAX or count_objects(record) > BUFFER_OBJECTS_MAX


def _iter_runs(
    records: Iterator[Any], on_late_change: Callable[[Any], None]
) -> Iterator[Iterable[Any]]:
    pickler = RecordPickler()
    watched: list[tuple[Any, bytes]] = []

    def copy(record: Any) -> Any:
        data = pickler.dump(record)
        if data is None or _is_too_large(record, len(data)):
            return record
        if len(watched) < WATCHED_RECORDS:
            watched.append((record, data))
        return pickle.loads(data)

    def list_changed() -> list[Any]:
        return [original for original, data in watched if pickler.dump(original) != data]

    yield map(copy, islice(records, WATCHED_RECORDS))
    # The checks become rarer, because a reader that reuses a buffer usually does so early.
    length = WATCHED_RECORDS
    is_late = False
    for record in records:
        if changed := list_changed():
            if is_late:
                on_late_change(changed[0])
            yield map(copy, chain([record], records))
            return
        yield chain([record], islice(records, length))
        length *= 2
        is_late = True
    if is_late and (changed := list_changed()):
        on_late_change(changed[0])
