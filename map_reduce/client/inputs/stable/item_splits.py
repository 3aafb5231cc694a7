"""Divides items into chunks that a later run can reproduce, and describes their contents.

A chunk boundary depends only on the preceding items, so when a list grows, all of its chunks except
the last stay the same. Each chunk size is the minimum size times a power of two, and a chunk ends
at a multiple of its size. So if a longer or shorter item changes one chunk's size, the later
boundaries do not move.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator

from map_reduce.client.inputs.items.chunking import (
    CHUNK_BYTES_TARGET,
    batch_reader,
    is_standard_collection,
    pickle_chunks,
)
from map_reduce.client.inputs.kinds import ItemInput
from map_reduce.client.inputs.stable.chunk_meter import ChunkMeter
from map_reduce.client.inputs.stable.contents import SplitContent, digest_values
from map_reduce.fingerprints import Fingerprint, describe_unknown, fingerprint_items
from map_reduce.messages import InlineItems
from map_reduce.shipping.items import unpickle

log = logging.getLogger(__name__)

CHUNKS_PER_DOUBLING = 32
"""Growth rate of chunks: a chunk has between 1/64 and 1/32 as many items as precede it."""


def stable_chunks(items: ItemInput, items_per_chunk: int) -> Iterator[InlineItems]:
    """Yield the items in order, as pickled chunks with reproducible boundaries.

    Raises the same errors as :func:`~map_reduce.client.inputs.items.chunking.item_chunks`.
    """
    take = batch_reader(items)
    size = smallest = items_per_chunk + -items_per_chunk % items.multiple
    index = 0
    meter = ChunkMeter()
    while batch := take(size - index % size):
        data_bytes = 0
        for chunk in pickle_chunks(batch, index, items.keyed, items.has_origins):
            data_bytes += len(chunk.data)
            yield chunk
        index += len(batch)
        if not is_standard_collection(items.records):
            data_bytes = meter.measure(batch, data_bytes)
        items_max = min(index // CHUNKS_PER_DOUBLING, CHUNK_BYTES_TARGET * len(batch) // data_bytes)
        size = smallest << max(0, (items_max // smallest).bit_length() - 1)


def describe_chunk(chunk: InlineItems) -> SplitContent | None:
    """Return the content description of a pickled chunk, or None if it cannot be fingerprinted.

    The fingerprint is computed from an unpickled copy, which is what ``map`` receives. The original
    items can differ, because pickling consumes any iterators inside them.
    """
    try:
        items = unpickle(chunk.data)
        fingerprint = fingerprint_items(items)
    except MemoryError:
        raise
    except Exception as error:  # noqa: BLE001  a user's unpickling code can raise anything
        log.info("cannot cache item %d and later items: %r", chunk.first_index, error)
        return None
    return SplitContent(
        _digest(chunk, fingerprint),
        tokens=fingerprint.tokens,
        unknown=describe_unknown(fingerprint.parts),
    )


def _digest(chunk: InlineItems, fingerprint: Fingerprint) -> bytes:
    return digest_values("items", fingerprint.digest, chunk.first_index, chunk.keyed)
