"""Cuts the items of a list or iterator into chunks that are each worth a task.

The smallest chunk has ``ITEMS_PER_CHUNK`` items. Chunks grow with the input, up to about
``CHUNK_BYTES_TARGET`` of pickled items, so that each slot gets one to five tasks. If the
input's length is known, the chunks have equal sizes, except for the last ones (``LAST_SHARES``);
otherwise each has twice the items of the previous one. In a job that begins small
(``client/pipeline/planning/small_start.py``), a short list has only a few chunks on any number of
slots.

A few small items are one task, which also reduces: usually it is over before a second task could
begin. If not, it gives items back, and others map them (``scheduling/jobs/scheduler.py``).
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
"""Tasks for each slot if the input's length is known and its size allows it."""

SMALL_START_ITEMS = 1 << 15
"""A job that begins small gets a task for this many items, and at least two tasks. That many quick
items take about as long as a worker needs to join the job."""

MANY_RECORDS = 256
"""If a slot has fewer items, they may be slow, and it gets ``TASKS_PER_SLOT`` chunks."""

FEW_CHUNKS = 40
"""This many chunks cost little, although each is a block and a task."""

WORTHWHILE_CHUNK_ITEMS = 8192
"""If there would be more than ``FEW_CHUNKS``, a slot gets only one chunk for this many items. They
take a few seconds at most, or else they are heavy and are divided while the job runs."""

SINGLE_TASK_CHUNKS = 8
"""Up to this many of the smallest chunks are one task if the items are small."""

SINGLE_TASK_BYTES_MAX = 64 << 10
"""The approximate size limit of such a task."""

CHUNK_BYTES_TARGET = 4 << 20

CHUNK_BYTES_MAX = 64 << 20
"""A larger chunk is halved, down to single items."""

LAST_SHARES = (4, 2, 1)
"""Slots never work at the same speed, so some wait while others map their last split. To shorten
that wait, each slot's last two splits are a half and a quarter as long as the others."""

SINGLE_ITEMS = 32
"""If results stream, this many items at the start each get their own task."""

_UNMEASURED_ITEMS_MAX = 1024
"""The most items in the first chunk, because their size is not known yet."""


def find_length(data: Any) -> int | None:
    """Return the number of items, or None if the data cannot tell it.

    Having ``__len__`` is not enough. It fails for a generator in tqdm, for a data loader over a
    stream, and for a range that is longer than any index, yet a loop over each of them works.
    The results of ``server.map`` are not ``Sized``: they are cut and cached as a generator is.
    """
    try:
        return len(data) if isinstance(data, Sized) else None
    except Exception:  # noqa: BLE001  each library raises an error of its own choice
        return None


def keeps_its_items(items: Iterable[Any]) -> bool:
    """Whether this is a list or another collection, which changes no item that it has yielded."""
    return isinstance(items, Sized) and type(items).__module__ in ("builtins", "collections")


def stable_items(
    *inputs: Iterable[Any], read: Callable[[Any], Iterator[Any]] = iter
) -> Iterator[Any]:
    """Return the items, zipped if there are several inputs, in a form from which ``restore`` gets
    them as they were yielded."""
    if all(map(keeps_its_items, inputs)):
        return read(inputs[0]) if len(inputs) == 1 else zip(*map(read, inputs), strict=False)
    from map_reduce.client.inputs.items.snapshots import ZippedItems, take_snapshots

    each = [read(one) if keeps_its_items(one) else take_snapshots(read(one)) for one in inputs]
    return each[0] if len(each) == 1 else map(ZippedItems, zip(*each, strict=False))


def tapered_shares(pieces: int, slots: int) -> list[int]:
    """Return the relative sizes of a job's last splits, about ``pieces`` of them, so that all slots
    end at about the same time."""
    rounds = round(pieces / slots)
    if slots == 1 or rounds < 2:
        return [1] * pieces
    usual, *shorter = LAST_SHARES
    return [share for share in [usual] * (rounds - 1) + shorter for _ in range(slots)]


def chunk_sizes(length: int, slots: int, items_per_chunk: int) -> list[int]:
    """Return the number of items in each chunk, if their bytes are no limit. The last chunk can
    have fewer."""
    per_slot = TASKS_PER_SLOT
    share = length // slots
    if share >= MANY_RECORDS:
        worthwhile = max(FEW_CHUNKS // slots, -(-share // WORTHWHILE_CHUNK_ITEMS))
        per_slot = min(per_slot, worthwhile)
    chunks = max(1, min(slots * per_slot, length // items_per_chunk))
    shares = tapered_shares(chunks, slots)
    total = sum(shares)
    if len(shares) == chunks or length < items_per_chunk * total:
        return [-(-length // chunks)] * chunks
    ends = [length * end // total for end in itertools.accumulate(shares, initial=0)]
    return [last - first for first, last in itertools.pairwise(ends)]


def item_chunks(
    items: ItemInput, slots: int, items_per_chunk: int = ITEMS_PER_CHUNK
) -> Iterator[InlineItems]:
    """Yield the items in order, in pickled chunks; reads from ``items`` only as far as needed.

    Args:
        items: read only once.
        slots: number in the whole cluster.
        items_per_chunk: fewest items of a chunk, unless they are too large or too few.

    Raises:
        InputTypeError: an item does not pickle; the message has its number or key.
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
    for count in _first_sizes(size) if items.begins_singly else ():
        if not (batch := take(_round_up(min(count, fitting), items.multiple))):
            return
        for chunk in pickle_chunks(batch, index, items.keyed):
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
            most = _round_up(single_task_items, items.multiple)
            batch = _extend_if_small(batch, take, most, items.keyed)
            size = max(size, len(batch))
        for chunk in pickle_chunks(batch, index, items.keyed):
            data_bytes += len(chunk.data)
            yield chunk
        index += len(batch)
        fitting = CHUNK_BYTES_TARGET * index // data_bytes
        size = min(2 * size, fitting) if items.length is None else sizes[bisect_right(ends, index)]


def _first_sizes(usual: int) -> list[int]:
    """Return the sizes of the first chunks whose results stream: single items, then ever more."""
    return [1] * SINGLE_ITEMS + [4**power for power in range(1, usual.bit_length() // 2)]


def _round_up(count: int, multiple: int) -> int:
    return count + -count % multiple


def _extend_if_small(
    first: Sequence[Any], take: Callable[[int], Sequence[Any]], single_task_items: int, keyed: bool
) -> Sequence[Any]:
    """If the first items are small, return them with the next ones, up to the size of one task."""
    size_bytes = len(_pickle_restored(first, 0, keyed))
    if size_bytes * single_task_items > SINGLE_TASK_BYTES_MAX * len(first):
        return first
    more = take(single_task_items - len(first))
    return first.extended_by(more) if isinstance(first, DataFrameRows) else [*first, *more]


def batch_reader(items: ItemInput) -> Callable[[int], Sequence[Any]]:
    """Return a function that takes the next ``count`` records, for :func:`pickle_chunks`."""
    if isinstance(items.records, DataFrameRows):  # it is sent by columns
        rows = items.records
        starts = [0]

        def next_rows(count: int) -> DataFrameRows:
            start = starts.pop()
            starts.append(start + count)
            return rows[start : start + count]  # type: ignore[no-any-return]

        return next_rows
    source = iter(items.records) if items.is_stable else stable_items(items.records)
    return lambda count: list(islice(source, count))


def pickle_chunks(batch: Sequence[Any], first_index: int, keyed: bool) -> Iterator[InlineItems]:
    """Yield the items as one chunk, or as several if they are too large for one."""
    data = _pickle_restored(batch, first_index, keyed)
    if len(data) <= CHUNK_BYTES_MAX or len(batch) == 1:
        yield InlineItems(data, len(batch), first_index, keyed)
        return
    del data  # each half is pickled separately
    half = len(batch) // 2
    yield from pickle_chunks(batch[:half], first_index, keyed)
    yield from pickle_chunks(batch[half:], first_index + half, keyed)


def _pickle_restored(batch: Sequence[Any], first_index: int, keyed: bool) -> bytes:
    if f"{__package__}.snapshots" in sys.modules:  # a job over a list does not load it
        from map_reduce.client.inputs.items.snapshots import restore

        batch = restore(batch)
    return pickle_items(batch, first_index, keyed)
