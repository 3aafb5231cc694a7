"""Takes the input sample from which a job's cost is estimated.

The sample consists of whole lines or consecutive items from the start of a few evenly spaced
splits, or of the small files that share a split. It therefore has the same locality as a real
split, and reveals differences between regions of the input. It misses orderings or clusters that
are shorter than the distance between two sampled chunks. Jobs that sort sample individual records
instead (``key_ranges.py``).
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from math import ceil
from typing import TYPE_CHECKING, Any

import msgspec

from map_reduce.client.inputs.files import text_splits
from map_reduce.client.inputs.items.chunking import (
    CHUNK_BYTES_TARGET,
    TASKS_PER_SLOT,
    find_length,
    stable_items,
)
from map_reduce.client.inputs.items.snapshots import restore
from map_reduce.client.inputs.kinds import (
    AnyInput,
    Converters,
    FileInput,
    ItemInput,
    RingInput,
    SourceInput,
)
from map_reduce.errors import InputTypeError
from map_reduce.messages import FileText, InlineItems, Split, get_split_bytes
from map_reduce.readers import kinds
from map_reduce.readers.frames import DataFrameRows
from map_reduce.readers.text import lines
from map_reduce.shipping.items import pickle_items
from map_reduce.util.plurals import format_count

if TYPE_CHECKING:
    from map_reduce.client.inputs.files.text_splits import TextBlock


SAMPLE_CHUNKS = 8


SAMPLE_CHUNK_BYTES_MIN = 64 << 10
SAMPLE_CHUNK_BYTES_MAX = 4 << 20


SAMPLE_CHUNK_ITEMS_MIN = 125
SAMPLE_CHUNK_ITEMS_MAX = 25_000


class SampleInput(msgspec.Struct, frozen=True):
    """A sample of an input, which can be run as an input itself.

    Attributes:
        pieces: the sampled chunks, each of which becomes a split.
        split_bytes: the split sizes of the entire input. For items, these are estimates.
        scale: the size of the entire input divided by the size of the sample, in bytes or items.
        text: a human-readable description of the sample.
    """

    pieces: tuple[TextBlock | Split, ...]
    split_bytes: tuple[int, ...]
    scale: float
    text: str
    converters: Converters = {}


def sample_inputs(
    sources: Sequence[AnyInput], share: float, slots: int, items_per_chunk: int
) -> SampleInput:
    """Return a sample of about the fraction ``share`` of each input, within fixed size limits.

    Raises:
        InputTypeError: an input is an iterator or a pipe, so sampling would consume its records.
        InputError: a file cannot be read.
    """
    samples = [_sample_source(source, share, slots, items_per_chunk) for source in sources]
    if len(samples) == 1:
        return samples[0]
    split_bytes = tuple(size for sample in samples for size in sample.split_bytes)
    taken_bytes = sum(sum(sample.split_bytes) / sample.scale for sample in samples)
    return SampleInput(
        tuple(chunk for sample in samples for chunk in sample.pieces),
        split_bytes,
        sum(split_bytes) / taken_bytes if taken_bytes else 1.0,
        "; ".join(sample.text for sample in samples),
    )


def _sample_source(source: AnyInput, share: float, slots: int, items_per_chunk: int) -> SampleInput:
    if isinstance(source, FileInput):
        return _sample_files(source, share, slots)
    if isinstance(source, RingInput):
        return _sample_ring(source, share)
    return _sample_items(source, share, slots, items_per_chunk)


def _evenly_spaced(count: int, pieces: int = SAMPLE_CHUNKS) -> list[int]:
    """Return up to ``pieces`` evenly spaced indices from ``range(count)``."""
    pieces = min(pieces, count)
    return [count * number // pieces for number in range(pieces)]


def _sample_ring(source: RingInput, share: float) -> SampleInput:
    splits = source.splits
    sizes = tuple(map(get_split_bytes, splits))
    numbers = _evenly_spaced(len(splits), min(SAMPLE_CHUNKS, ceil(share * len(splits))))
    taken_bytes = sum(sizes[number] for number in numbers)
    scale = sum(sizes) / taken_bytes if taken_bytes else 1.0
    text = f"{taken_bytes:,} bytes of blocks in the ring, {len(numbers)} of {len(splits)}"
    if isinstance(source, SourceInput):
        # Only files have a known size, so assume that any other parts are equally large.
        scale = scale if taken_bytes else len(splits) / max(1, len(numbers))
        text = f"{len(numbers)} of {len(splits)} parts"
    return SampleInput(tuple(splits[number] for number in numbers), sizes, scale, text)


def _sample_files(source: FileInput, share: float, slots: int) -> SampleInput:
    if source.pipes and source.pipes[0] in source.stored:
        raise InputTypeError(
            f"the server does not send parts of {source.name_of(source.pipes[0])!r}, so there is "
            "no sample; save the file, and pass its path"
        )
    if source.pipes:
        raise InputTypeError(
            f"cannot take a sample from the pipe {source.pipes[0]}, because that would consume its "
            "data; pass files"
        )
    plan = text_splits.plan_file_splits(source, slots)
    texts = list(plan.texts())
    wanted = int(share * plan.total_bytes) // max(1, min(SAMPLE_CHUNKS, len(texts)))
    size = max(SAMPLE_CHUNK_BYTES_MIN, min(wanted, SAMPLE_CHUNK_BYTES_MAX))
    blocks: list[TextBlock] = []
    read_bytes = sample_bytes = 0
    for text in (texts[number] for number in _evenly_spaced(len(texts))):
        head = _read_head(text, size)
        if head is None:
            continue
        block, file_bytes = head
        blocks.append(block)
        sample_bytes += len(block.data)
        read_bytes += file_bytes
    scale = plan.total_bytes / read_bytes if read_bytes else 1.0
    description = f"{sample_bytes:,} bytes of {format_count(len(blocks), 'file')}"
    kind = kinds.get_record_kind(source.format)
    if kind.unit:
        count = sum(
            kind.count(lines.Lines(block.path, block.format), block.data) for block in blocks
        )
        wording = "of text, about" if kind.is_text else "in"
        records = format_count(count, kind.unit)
        positions = format_count(len(blocks), "place")
        description = f"{sample_bytes:,} bytes {wording} {records} from {positions}"
    split_bytes = tuple(map(get_split_bytes, plan.splits))
    return SampleInput(tuple(blocks), split_bytes, max(1.0, scale), description)


def _read_head(split: FileText, size: int) -> tuple[TextBlock, int] | None:
    """Return a split's first lines and their size in the file, or None if the split is empty."""
    blocks = text_splits.read_split_blocks(split, size)
    block = next(blocks, None)
    if block is None:
        return None
    if kinds.get_record_kind(block.format).is_table:
        return block, max(1, block.bytes_in)
    if not block.packed:
        # If the split ends after a long line, the next block can hold the rest of that line.
        last = next(blocks, None)
        if last is not None and len(block.data) + len(last.data) <= size:
            block = msgspec.structs.replace(block, data=block.data + last.data)
        return block, len(block.data)
    # The file size of the block is unknown, so assume a uniform compression ratio for the split.
    fraction = len(block.data) / (len(block.data) + sum(len(rest.data) for rest in blocks))
    return block, max(1, round(fraction * (split.end - split.start)))


def _sample_items(source: ItemInput, share: float, slots: int, items_per_chunk: int) -> SampleInput:
    records = source.records
    total = find_length(source.records)
    if isinstance(records, Iterator) or total is None:
        raise InputTypeError(
            "cannot take a sample from an iterator, because that would consume its items; pass a "
            "list, another container or files"
        )
    size = max(
        SAMPLE_CHUNK_ITEMS_MIN, min(int(share * total) // SAMPLE_CHUNKS, SAMPLE_CHUNK_ITEMS_MAX)
    )
    starts = _evenly_spaced(min(SAMPLE_CHUNKS, -(-total // size)))
    starts = [start * total // max(1, len(starts)) for start in starts]
    pieces = []
    taken_bytes = 0
    for first, run in _read_runs(records, starts, size):
        # Measure the items as the real job would pickle them, before indices are added.
        taken_bytes += len(pickle_items(run, first, source.keyed))
        pairs: Sequence[Any] = run
        if not source.keyed:
            pairs = run.sample() if isinstance(run, DataFrameRows) else [*enumerate(run, first)]
        data = pickle_items(pairs, first, keyed=True)
        pieces.append(
            InlineItems(data, len(pairs), first, keyed=True, has_origins=source.has_origins)
        )
    count = sum(piece.count for piece in pieces)
    total_bytes = round(taken_bytes * total / max(1, count))
    chunks = max(1, min(slots * TASKS_PER_SLOT, total // items_per_chunk))
    chunks = max(chunks, min(total, -(-total_bytes // CHUNK_BYTES_TARGET)))
    split_bytes = (total_bytes // chunks,) * chunks if total else ()
    text = f"{count:,} of {format_count(total, 'item')}, from {format_count(len(pieces), 'place')}"
    return SampleInput(tuple(pieces), split_bytes, max(1.0, total / max(1, count)), text)


def _read_runs(records: Any, starts: list[int], size: int) -> Iterator[tuple[int, Sequence[Any]]]:
    """Yield ``(start, records)`` for a run of up to ``size`` records at each index in ``starts``.

    The runs do not overlap.
    """
    ends = [*starts, len(records)][1:]
    if isinstance(records, Sequence):
        for start, end in zip(starts, ends, strict=True):
            run = records[start : min(end, start + size)]
            yield start, run if isinstance(run, DataFrameRows) else list(run)
        return
    source = stable_items(records)
    position = 0
    for start, end in zip(starts, ends, strict=True):
        length = min(end - start, size)
        run = list(itertools.islice(source, start - position, start - position + length))
        position = start + len(run)
        yield start, restore(run)
