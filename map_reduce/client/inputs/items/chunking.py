"""Divides the items of a list or iterator into chunks that are each large enough for a task.

The smallest chunk has ``ITEMS_PER_CHUNK`` items. Chunks grow with the input, up to about
``CHUNK_BYTES_TARGET`` of pickled items, so that each slot gets one to five tasks. If the input's
length is known, all chunks have the same size, except for the last ones (``TAPER_WEIGHTS``).
Otherwise each chunk has twice as many items as the previous one. In a job that starts with few
tasks (``client/pipeline/planning/small_start.py``), a short list gets only a few chunks, regardless
of the number of slots.

A few small items form a single task, which also does the reducing. It usually finishes before a
second task could start. If not, it hands items back for other tasks to map
(``scheduling/jobs/scheduler.py``).
"""

from __future__ import annotations

import itertools
import sys
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from itertools import islice
from typing import Any

from map_reduce.client.inputs.kinds import ItemInput
from map_reduce.messages import InlineItems
from map_reduce.readers.frames import DataFrameRows
from map_reduce.server.configs import ITEMS_PER_CHUNK
from map_reduce.shipping.items import pickle_items

TASKS_PER_SLOT = 4
"""Number of tasks per slot, if the input's length is known and its size permits."""

SMALL_START_ITEMS = 1 << 15
"""Number of items per task in a job that starts with few tasks (but at least two).

This many fast items take about as long as a worker needs to join the job.
"""

MANY_RECORDS = 256
"""Number of items per slot below which each slot always gets ``TASKS_PER_SLOT`` chunks.

If there are so few items, each of them might be slow.
"""

FEW_CHUNKS = 40
"""Number of chunks up to which the overhead of one block and one task per chunk is negligible."""

WORTHWHILE_CHUNK_ITEMS = 8192
"""Number of items per chunk if a job would otherwise have more than ``FEW_CHUNKS`` chunks.

This many items take a few seconds at most. If they are slower, their task is divided while the job
runs.
"""

SINGLE_TASK_CHUNKS = 8
"""Maximum number of minimum-size chunks that are merged into a single task if the items are small.
"""

SINGLE_TASK_BYTES_MAX = 64 << 10
"""Approximate size limit for the items of an input that is merged into a single task."""

CHUNK_BYTES_TARGET = 4 << 20

CHUNK_BYTES_MAX = 64 << 20
"""Maximum size of a pickled chunk. A larger chunk is halved repeatedly, down to single items."""

TAPER_WEIGHTS = (4, 2, 1)
"""Relative sizes of a slot's regular, second-to-last and last splits.

Slots never run at exactly the same speed, so some are idle while others map their last split.
Shorter splits at the end reduce this idle time.
"""

SINGLE_ITEMS = 32
"""Number of initial items that each get their own task if the results are streamed."""

_UNMEASURED_ITEMS_MAX = 1024
"""Maximum number of items in the first chunk, which is built before their size is known."""


def find_length(data: Any) -> int | None:
    """Return the number of items in ``data``, or None if it is unknown.

    Having ``__len__`` is not enough. It raises for a generator wrapped in tqdm, for a data loader
    over a stream, and for a range that is longer than any index, although all of these can be
    iterated. The results of ``server.map`` are not ``Sized``, so they are chunked and cached like a
    generator.
    """
    try:
        return len(data) if isinstance(data, Sized) else None
    except Exception:  # noqa: BLE001  each library raises a different exception type
        return None


def is_standard_collection(items: Iterable[Any]) -> bool:
    """Return whether ``items`` is a standard collection, whose iterator never mutates its items."""
    return isinstance(items, Sized) and type(items).__module__ in ("builtins", "collections")


def stable_items(
    *inputs: Iterable[Any], read: Callable[[Any], Iterator[Any]] = iter
) -> Iterator[Any]:
    """Return an iterator over the items, which are zipped if there are several inputs.

    Items that could change are wrapped in snapshots. ``restore`` returns them as they were yielded.
    """
    if all(map(is_standard_collection, inputs)):
        return read(inputs[0]) if len(inputs) == 1 else zip(*map(read, inputs), strict=False)
    from map_reduce.client.inputs.items.snapshots import ZippedItems, take_snapshots

    each = [
        read(one) if is_standard_collection(one) else take_snapshots(read(one)) for one in inputs
    ]
    return each[0] if len(each) == 1 else map(ZippedItems, zip(*each, strict=False))


def tapered_weights(pieces: int, slots: int) -> list[int]:
    """Return the relative sizes of about ``pieces`` splits at the end of a job.

    The last splits are shorter, so that all slots finish at about the same time.
    """
    rounds = round(pieces / slots)
    if slots == 1 or rounds < 2:
        return [1] * pieces
    usual, *shorter = TAPER_WEIGHTS
    return [weight for weight in [usual] * (rounds - 1) + shorter for _ in range(slots)]


def chunk_sizes(length: int, slots: int, items_per_chunk: int) -> list[int]:
    """Return the number of items in each chunk, ignoring byte limits. The last can have fewer."""
    per_slot = TASKS_PER_SLOT
    items_per_slot = length // slots
    if items_per_slot >= MANY_RECORDS:
        worthwhile = max(FEW_CHUNKS // slots, -(-items_per_slot // WORTHWHILE_CHUNK_ITEMS))
        per_slot = min(per_slot, worthwhile)
    chunks = max(1, min(slots * per_slot, length // items_per_chunk))
    shares = tapered_weights(chunks, slots)
    total = sum(shares)
    if len(shares) == chunks or length < items_per_chunk * total:
        return [-(-length // chunks)] * chunks
    ends = [length * end // total for end in itertools.accumulate(shares, initial=0)]
    return [last - first for first, last in itertools.pairwise(ends)]


def item_chunks(
    items: ItemInput, slots: int, items_per_chunk: int = ITEMS_PER_CHUNK
) -> Iterator[InlineItems]:
    """Yield the items in order as pickled chunks, reading the input lazily.

    Args:
        items: the input, which is iterated only once.
        slots: the number of slots in the entire cluster.
        items_per_chunk: the minimum number of items per chunk, unless they are too large or too
            few.

    Raises:
        InputTypeError: an item cannot be pickled. The message gives its index or key.
        Exception: any exception that the user's iterable raises.
    """
    take = batch_reader(items)
    single_task_items = SINGLE_TASK_CHUNKS * items_per_chunk
    sizes = [items_per_chunk]
    if items.length is not None:
        sizes = chunk_sizes(items.length, slots, items_per_chunk)
        tasks = max(2, items.length // SMALL_START_ITEMS)
        if items.begins_small and tasks < min(slots, len(sizes)):
            sizes = [-(-items.length // tasks)] * tasks
    size = sizes[0]
    ends = [*itertools.accumulate(sizes[:-1])]
    fitting = _UNMEASURED_ITEMS_MAX
    index = data_bytes = 0
    for count in _initial_chunk_sizes(size) if items.begins_singly else ():
        if not (batch := take(_round_up(min(count, fitting), items.multiple))):
            return
        for chunk in pickle_chunks(batch, index, items.keyed, items.has_origins):
            data_bytes += len(chunk.data)
            yield chunk
        index += len(batch)
        fitting = max(1, CHUNK_BYTES_TARGET * index // data_bytes)
    while batch := take(_round_up(max(items_per_chunk, min(size, fitting)), items.multiple)):
        if (
            not index
            and len(batch) < single_task_items
            and (items.length or 0) <= single_task_items
        ):
            items_max = _round_up(single_task_items, items.multiple)
            batch = _extend_if_small(batch, take, items_max, items.keyed)
            size = max(size, len(batch))
        for chunk in pickle_chunks(batch, index, items.keyed, items.has_origins):
            data_bytes += len(chunk.data)
            yield chunk
        index += len(batch)
        fitting = CHUNK_BYTES_TARGET * index // data_bytes
        size = min(2 * size, fitting) if items.length is None else sizes[bisect_right(ends, index)]


def _initial_chunk_sizes(usual: int) -> list[int]:
    """Return the sizes of the first chunks of a job that streams its results.

    The first few chunks hold one item each, and the following ones grow exponentially.
    """
    return [1] * SINGLE_ITEMS + [4**power for power in range(1, usual.bit_length() // 2)]


def _round_up(count: int, multiple: int) -> int:
    return count + -count % multiple


def _extend_if_small(
    first: Sequence[Any], take: Callable[[int], Sequence[Any]], single_task_items: int, keyed: bool
) -> Sequence[Any]:
    """Extend the first batch to at most ``single_task_items`` items, if its items are small."""
    size_bytes = len(_restore_and_pickle(first, 0, keyed))
    if size_bytes * single_task_items > SINGLE_TASK_BYTES_MAX * len(first):
        return first
    more = take(single_task_items - len(first))
    return first.concatenate_rows(more) if isinstance(first, DataFrameRows) else [*first, *more]


def batch_reader(items: ItemInput) -> Callable[[int], Sequence[Any]]:
    """Return a function that reads the next ``count`` records, for :func:`pickle_chunks`."""
    # Slice a data frame instead of iterating over it, because it is serialized by column.
    if isinstance(items.records, DataFrameRows):
        rows = items.records
        starts = [0]

        def next_rows(count: int) -> DataFrameRows:
            start = starts.pop()
            starts.append(start + count)
            return rows[start : start + count]  # type: ignore[no-any-return]

        return next_rows
    source = iter(items.records) if items.is_stable else stable_items(items.records)
    return lambda count: list(islice(source, count))


def pickle_chunks(
    batch: Sequence[Any], first_index: int, keyed: bool, has_origins: bool = True
) -> Iterator[InlineItems]:
    """Pickle the items and yield them as one chunk, or as several if they are too large for one."""
    data = _restore_and_pickle(batch, first_index, keyed)
    if len(data) <= CHUNK_BYTES_MAX or len(batch) == 1:
        yield InlineItems(data, len(batch), first_index, keyed, has_origins=has_origins)
        return
    # Free the large pickle, since each half is pickled separately.
    del data
    half = len(batch) // 2
    yield from pickle_chunks(batch[:half], first_index, keyed, has_origins)
    yield from pickle_chunks(batch[half:], first_index + half, keyed, has_origins)


def _restore_and_pickle(batch: Sequence[Any], first_index: int, keyed: bool) -> bytes:
    # Snapshots can only exist if their module is loaded. A job over a list never imports it.
    if "map_reduce.client.inputs.items.snapshots" in sys.modules:
        from map_reduce.client.inputs.items.snapshots import restore

        batch = restore(batch)
    return pickle_items(batch, first_index, keyed)
