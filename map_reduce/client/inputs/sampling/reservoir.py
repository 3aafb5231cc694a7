"""Keeps an evenly spaced sample of items while they are read.

An iterator can be read only once. So the records by which a sorting job chooses its key ranges
are set aside while the input is split.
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
"""A record's key and value, and the file and number that it comes from."""


_BYTES_GUESSED = 1 << 10


class ItemReservoir:
    """Yields the records of an input, and keeps some of them. It can be iterated once."""

    def __init__(self, source: ItemInput) -> None:
        self._source = source
        self._kept: list[tuple[Any, int, int]] = []  # with their numbers and sizes
        self._kept_bytes = 0
        self._every = 1

    def __iter__(self) -> Iterator[Any]:
        records = stable_items(self._source.records)
        index = 0
        for record in records:
            self._keep(record, index)
            yield record
            every = self._every
            yield from islice(records, every - 1)
            index += every

    def sample(self) -> list[SampledRecord]:
        """Return the records that were kept so far."""
        return [self._as_sampled(record, index) for record, index, _ in self._kept]

    def _as_sampled(self, record: Any, index: int) -> SampledRecord:
        [record] = restore([record])
        key, value = record if self._source.keyed else (index, record)
        return key, value, "", index

    def _keep(self, record: Any, index: int) -> None:
        size = pickled_size(self._as_sampled(record, index))
        self._kept.append((record, index, size))
        self._kept_bytes += size
        while len(self._kept) > RECORDS_MAX or self._kept_bytes > BYTES_MAX:
            if len(self._kept) == 1:
                break
            del self._kept[1::2]
            self._kept_bytes = sum(size for *_, size in self._kept)
            self._every *= 2


def with_reservoir(source: ItemInput) -> ItemInput:
    """Return the same input, which keeps a sample while it is read.

    A data frame needs no reservoir, because any of its rows can be read later.
    """
    if isinstance(source.records, DataFrameRows):
        return source
    return msgspec.structs.replace(source, records=ItemReservoir(source), is_stable=True)


def pickled_size(record: SampledRecord | list[SampledRecord]) -> int:
    """Return the size of the record's pickle in bytes, or a guess if it does not pickle."""
    try:
        return len(pickle.dumps(record, pickle.HIGHEST_PROTOCOL))
    except Exception:  # noqa: BLE001  measured when it is sent, if plain pickle fails
        return _BYTES_GUESSED
