"""Samples records from an entire input, in order to divide a sorting job's keys into ranges.

The samples are evenly spaced, by index for items and by byte offset for text, so that they are
representative even if the input is already sorted or its regions differ. Line numbers in the middle
of a file are estimates. The choice of records affects only how balanced the ranges are.

The records are shuffled deterministically. So if time runs out, the records that have been mapped
still cover the entire input.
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
"""Minimum and maximum number of file positions from which records are sampled."""


RING_SPLITS_MAX = 8
"""Maximum number of splits to sample from an input that is already stored in the DHT."""


INPUTS_MAX = 32


_SEED = 1


def sample_for_sorting(
    sources: Sequence[AnyInput | SampleInput],
    count: text_splits.LineCounter = text_splits.skip_remote_line_counting,
) -> tuple[Split, ...]:
    """Return records sampled from all inputs, in the form of splits.

    An input of items must already have been read through :func:`.reservoir.with_reservoir`.
    """
    splits = tuple(split for source in sources for split in _sample_source(source, count))
    return _downsample_splits(splits, INPUTS_MAX)


def _sample_source(
    source: AnyInput | SampleInput, count: text_splits.LineCounter
) -> tuple[Split, ...]:
    if isinstance(source, FileInput):
        return sample_file_lines(source, count)
    if isinstance(source, RingInput):
        readable = (split for split in source.splits if not isinstance(split, UnreadFiles))
        return _downsample_splits(tuple(readable))
    if isinstance(source, SampleInput):
        return sample_from_chunks(source)
    if isinstance(source.records, DataFrameRows):
        return sample_frame_rows(source.records)
    assert isinstance(source.records, ItemReservoir)
    return _to_split(source.records.sample())


def _downsample_splits(
    splits: tuple[Split, ...], count_max: int = RING_SPLITS_MAX
) -> tuple[Split, ...]:
    """Select at most ``count_max`` evenly spaced splits. The job reads the start of each."""
    return splits[:: -(-len(splits) // count_max) or 1]


def sample_frame_rows(rows: DataFrameRows) -> tuple[InlineItems]:
    """Return a split with evenly spaced rows of a data frame."""
    every = -(-len(rows) // RECORDS_MAX) or 1
    records = [(index, row, "", index) for index, row in rows.sample(every)]
    return _to_split(records[:: -(-pickled_size(records) // BYTES_MAX)])


def sample_from_chunks(sample: SampleInput) -> tuple[Split, ...]:
    """Convert the sample for a cost estimate into splits from which to choose key ranges.

    That sample already covers the entire input.
    """
    splits: list[Split] = []
    records: list[SampledRecord] = []
    for piece in sample.pieces:
        if isinstance(piece, text_splits.TextBlock):
            records += piece.records(BYTES_MAX // POSITIONS_MIN, typed=True)
        else:
            splits.append(piece)
    return (*splits, *(_to_split(_downsample_records(records)) if records else ()))


def sample_file_lines(
    files: FileInput, count: text_splits.LineCounter = text_splits.skip_remote_line_counting
) -> tuple[InlineItems]:
    """Return a split with sampled lines. Read errors are ignored, since the job reports them."""
    records: list[SampledRecord] = []
    positions = _count_positions(files)
    length = BYTES_MAX // POSITIONS_MIN
    with contextlib.suppress(InputError, OSError):
        for block in text_splits.sample_blocks(files, positions, length, count):
            records += block.records(length, typed=True)[:: positions // POSITIONS_MIN]
    return _to_split(_downsample_records(records))


def _count_positions(files: FileInput) -> int:
    """Return the number of file positions to sample: one per partition, if seeking is cheap.

    If the input is sorted by key, all records between two positions end up in the same partition.
    """
    kind = kinds.get_record_kind(files.format)
    if files.stored or not (kind.is_text and kind.unit):
        return POSITIONS_MIN
    return max(POSITIONS_MIN, min(files.size_bytes // PARTITION_INPUT_BYTES, POSITIONS_MAX))


def _downsample_records(records: list[SampledRecord]) -> list[SampledRecord]:
    records = records[:: -(-len(records) // RECORDS_MAX) or 1]
    return records[:: min(pickled_size(records) // BYTES_MAX, len(records) // POSITIONS_MIN) or 1]


def _to_split(records: list[SampledRecord]) -> tuple[InlineItems]:
    random.Random(_SEED).shuffle(records)
    return (
        InlineItems(pickle_items(records, 0, keyed=True), len(records), 0, keyed=True, picked=True),
    )
