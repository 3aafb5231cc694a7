"""Retains an evenly spaced sample of items while they are being read.

An iterator can be read only once, so the records from which a sorting job chooses its key ranges
have to be collected while the input is being split.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterator
from itertools import islice
from typing import Any

import msgspec

from map_reduce.client.inputs.items.chunking import stable_items
from map_reduce.client.inputs.items.snapshots import restore
from map_reduce.client.inputs.kinds import ItemInput
from map_reduce.readers.frames import DataFrameRows

RECORDS_MAX = 4096


BYTES_MAX = 1 << 20


SampledRecord = tuple[Any, Any, str, int]
"""A sampled record, as (key, value, source file, record number)."""


_BYTES_GUESSED = 1 << 10


class ItemReservoir:
    """A single-use iterable that yields an input's records and retains a sample of them."""

    def __init__(self, source: ItemInput) -> None:
        self._source = source
        # Each entry has a record, its index, and its pickled size.
        self._kept: list[tuple[Any, int, int]] = []
        self._kept_bytes = 0
        self._every = 1

    def __iter__(self) -> Iterator[Any]:
        records = stable_items(self._source.records)
        index = 0
        for record in records:
            self._add_to_sample(record, index)
            yield record
            every = self._every
            yield from islice(records, every - 1)
            index += every

    def sample(self) -> list[SampledRecord]:
        """Return the records that have been sampled so far."""
        return [self._to_sample_record(record, index) for record, index, _ in self._kept]

    def _to_sample_record(self, record: Any, index: int) -> SampledRecord:
        [record] = restore([record])
        key, value = record if self._source.keyed else (index, record)
        return key, value, "", index

    def _add_to_sample(self, record: Any, index: int) -> None:
        size = pickled_size(self._to_sample_record(record, index))
        self._kept.append((record, index, size))
        self._kept_bytes += size
        while len(self._kept) > RECORDS_MAX or self._kept_bytes > BYTES_MAX:
            if len(self._kept) == 1:
                break
            del self._kept[1::2]
            self._kept_bytes = sum(size for *_, size in self._kept)
            self._every *= 2


def with_reservoir(source: ItemInput) -> ItemInput:
    """Wrap an input so that it retains a sample of its items while it is read.

    A data frame is returned unchanged, because its rows can be accessed again later.
    """
    if isinstance(source.records, DataFrameRows):
        return source
    return msgspec.structs.replace(source, records=ItemReservoir(source), is_stable=True)


def pickled_size(record: SampledRecord | list[SampledRecord]) -> int:
    """Return the record's pickled size in bytes, or an estimate if plain pickle fails on it."""
    try:
        return len(pickle.dumps(record, pickle.HIGHEST_PROTOCOL))
    except Exception:  # noqa: BLE001  the real size is measured when the record is sent
        return _BYTES_GUESSED
