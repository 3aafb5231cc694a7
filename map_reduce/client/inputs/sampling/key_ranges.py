"""Samples records from all parts of an input, to divide the keys of a sorting job into ranges.

They are spread evenly, over items by number and over text by bytes, so that they represent an
input that is already sorted, or whose parts differ. Line numbers between the beginnings of files
are estimates. The choice of records only affects how even the ranges are.

The records are shuffled, always in the same way, so that if time runs out, those that were
mapped are also from all parts.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Sequence

from map_reduce.client.inputs.files import text_splits
from map_reduce.client.inputs.kinds import AnyInput, FileInput, RingInput
from map_reduce.client.inputs.sampling.costs import SampleInput
from map_reduce.client.inputs.sampling.reservoir import (
    BYTES_MAX,
    RECORDS_MAX,
    ItemReservoir,
    SampledRecord,
    pickled_size,
)
from map_reduce.errors import InputError
from map_reduce.messages import InlineItems, Split, UnreadFiles
from map_reduce.readers import kinds
from map_reduce.readers.frames import DataFrameRows
from map_reduce.scheduling.jobs.partitioning import PARTITION_INPUT_BYTES
from map_reduce.shipping.items import pickle_items

POSITIONS_MIN, POSITIONS_MAX = 32, 1024
"""The fewest and the most places in files from which records are taken."""


RING_SPLITS_MAX = 8
"""Splits that are read if the input is already in the ring."""


INPUTS_MAX = 32


_SEED = 1


def sample_for_sorting(
    sources: Sequence[AnyInput | SampleInput],
    count: text_splits.LineCounter = text_splits.count_nothing,
) -> tuple[Split, ...]:
    """Return sampled records of all inputs, as splits.

    Items must have been read already, through :func:`.reservoir.with_reservoir`.
    """
    splits = tuple(split for source in sources for split in _sample_source(source, count))
    return _thin_splits(splits, INPUTS_MAX)


def _sample_source(
    source: AnyInput | SampleInput, count: text_splits.LineCounter
) -> tuple[Split, ...]:
    if isinstance(source, FileInput):
        return sample_file_lines(source, count)
    if isinstance(source, RingInput):
        readable = (split for split in source.splits if not isinstance(split, UnreadFiles))
        return _thin_splits(tuple(readable))
    if isinstance(source, SampleInput):
        return sample_pieces(source)
    if isinstance(source.records, DataFrameRows):
        return sample_frame_rows(source.records)
    assert isinstance(source.records, ItemReservoir)
    return _to_split(source.records.sample())


def _thin_splits(splits: tuple[Split, ...], count_max: int = RING_SPLITS_MAX) -> tuple[Split, ...]:
    """Return a few splits, evenly spaced; the job reads the beginning of each."""
    return splits[:: -(-len(splits) // count_max) or 1]


def sample_frame_rows(rows: DataFrameRows) -> tuple[InlineItems]:
    """Return some rows of a data frame."""
    every = -(-len(rows) // RECORDS_MAX) or 1
    records = [(index, row, "", index) for index, row in rows.sample(every)]
    return _to_split(records[:: -(-pickled_size(records) // BYTES_MAX)])


def sample_pieces(sample: SampleInput) -> tuple[Split, ...]:
    """Return records of a sample, whose pieces already come from all parts of the input."""
    splits: list[Split] = []
    records: list[SampledRecord] = []
    for piece in sample.pieces:
        if isinstance(piece, text_splits.TextBlock):
            records += piece.records(BYTES_MAX // POSITIONS_MIN, typed=True)
        else:
            splits.append(piece)
    return (*splits, *(_to_split(_thin_records(records)) if records else ()))


def sample_file_lines(
    files: FileInput, count: text_splits.LineCounter = text_splits.count_nothing
) -> tuple[InlineItems]:
    """Return lines of files. Unreadable files are skipped, because the job will report them."""
    records: list[SampledRecord] = []
    positions = _count_positions(files)
    length = BYTES_MAX // POSITIONS_MIN
    with contextlib.suppress(InputError, OSError):
        for block in text_splits.sample_blocks(files, positions, length, count):
            records += block.records(length, typed=True)[:: positions // POSITIONS_MIN]
    return _to_split(_thin_records(records))


def _count_positions(files: FileInput) -> int:
    """Return from how many places to take records: one for each partition, if places are cheap.

    If the input is in the order of its keys, all between two places becomes one partition."""
    kind = kinds.get_record_kind(files.format)
    if files.stored or not (kind.is_text and kind.unit):
        return POSITIONS_MIN
    return max(POSITIONS_MIN, min(files.size_bytes // PARTITION_INPUT_BYTES, POSITIONS_MAX))


def _thin_records(records: list[SampledRecord]) -> list[SampledRecord]:
    records = records[:: -(-len(records) // RECORDS_MAX) or 1]
    return records[:: min(pickled_size(records) // BYTES_MAX, len(records) // POSITIONS_MIN) or 1]


def _to_split(records: list[SampledRecord]) -> tuple[InlineItems]:
    random.Random(_SEED).shuffle(records)
    return (InlineItems(pickle_items(records, 0, keyed=True), len(records), 0, True, picked=True),)
