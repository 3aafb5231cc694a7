"""Sorts pairs that do not fit in memory, with an external merge sort.

A *run* consists of all pairs that were in memory at one time, written to disk in key order and in
chunks. At the end, all runs are read side by side, one chunk of each at a time. Each pair is thus
written once and read once, regardless of the order of the incoming keys::

    memory, sorted ──▶ run 0 ─ run 1 ─ … ─ run 63 ──merge──▶ blocks of keys, in order ──▶ reduce
                                            └─ if there are FAN_IN: one run of the next generation

Chunks are small: one chunk from each of ``FAN_IN`` runs takes about half as much memory as a run.
Each merge step takes the keys up to the *bound*, which is the smallest of the current chunks' last
keys. No run has a smaller key left. The sort is stable, and runs are read in the order in which
they were written. So a key's values stay in order, and the first of several equal keys is kept.

The keys must be comparable, and may tie only if a dict treats them as equal (``shuffle/pairs.py``).
Other keys are divided into parts instead (``overflow.py``).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate, chain, pairwise, repeat
from pathlib import Path
from typing import Any

from map_reduce.execution.shuffle.disk_list import DiskValuesBuilder
from map_reduce.execution.shuffle.memory import SpillGauge
from map_reduce.execution.shuffle.pairs import (
    Pairs,
    UnorderedKeys,
    are_totally_ordered,
    count_sorted_keys,
)
from map_reduce.execution.shuffle.partitions import encode_sorted_chunks
from map_reduce.execution.shuffle.ranges import sorted_keys
from map_reduce.execution.shuffle.runs import RunFile
from map_reduce.execution.shuffle.segments import Segment
from map_reduce.execution.shuffle.value_file import ValueFile
from map_reduce.pickling.constants import KeysAndValues

FAN_IN = 64
"""Number of runs that are merged into one run of the next generation."""


class SortedRuns:
    """The sorted runs of an external merge sort, stored in one file per generation.

    Args:
        path: the base name of the files, which are created on demand.

    Attributes:
        bytes: the number of bytes written, including intermediate merges.
    """

    def __init__(self, path: Path) -> None:
        self.bytes = 0
        self._path = path
        # Generation 0 holds the original runs. A run in generation N + 1 is the result of merging
        # FAN_IN runs of generation N.
        self._generations: list[RunFile] = []
        self._ends: list[Any] = []  # the first and last key of each run
        self._chunk_pairs = 0  # maximum number of pairs per chunk

    def __len__(self) -> int:
        return sum(runs.runs for runs in self._generations)

    def take(self, keys: list[Any]) -> bool:
        """Register the sorted keys of a new run, and return whether they were accepted.

        The keys are rejected if they cannot be compared with the keys of earlier runs.
        """
        ends = [*self._ends, keys[0], keys[-1]]
        try:
            fit = are_totally_ordered(ends) and bool(sorted(ends))
        except TypeError:
            fit = False
        if fit:
            self._ends = ends
        return fit

    def add(self, chunks: Iterator[KeysAndValues], pairs: int) -> None:
        """Write sorted chunks to disk as one run. ``pairs`` is the total number of pairs.

        The caller must free the pairs, and then call :meth:`settle`.

        Raises:
            UserCodeFailure: a key or value can no longer be pickled.
            OSError: the file cannot be written.
        """
        chunk_pairs = max(1, pairs // (2 * FAN_IN))
        self._chunk_pairs = min(self._chunk_pairs or chunk_pairs, chunk_pairs)
        self._write(0, chunks)

    def settle(self) -> None:
        """Merge the runs of each generation that has reached ``FAN_IN`` runs.

        The merged run is added to the next generation. Raises the same errors as :meth:`add`.
        """
        number = 0
        while number < len(self._generations):
            runs = self._generations[number]
            if runs.runs >= FAN_IN:
                blocks = ((block.keys, block.values) for block, _ in merge_runs(_open_runs(runs)))
                self._write(number + 1, blocks)
                runs.close()
            number += 1

    def _write(self, generation: int, chunks: Iterable[KeysAndValues]) -> None:
        if generation == len(self._generations):
            path = self._path.with_name(f"{self._path.name}-{generation}")
            self._generations.append(RunFile(path, FAN_IN))
        runs = self._generations[generation]
        before = runs.bytes
        runs.add(encode_sorted_chunks(runs.runs, _rechunk(chunks, self._chunk_pairs)))
        self.bytes += runs.bytes - before

    @property
    def held_bytes(self) -> int:
        """The total size of the runs that are currently on disk."""
        return sum(runs.bytes for runs in self._generations)

    def iter_merged_pairs(self) -> Iterator[tuple[Pairs, int]]:
        """Return the pairs of all runs in key order. See :func:`merge_runs`."""
        oldest_first = reversed(self._generations)
        return merge_runs(list(chain.from_iterable(map(_open_runs, oldest_first))))

    def segments(self) -> Iterator[tuple[int, Segment]]:
        """Yield the segments of all runs, one run after another, each with its length in bytes."""
        for runs in reversed(self._generations):
            for number in range(runs.runs):
                for header, segment, _ in runs.iter_decoded_segments(number):
                    yield header.body_bytes, segment

    def close(self) -> None:
        """Delete the files."""
        for runs in self._generations:
            runs.close()


class _RunReader:
    """Reads a sorted run, one chunk at a time."""

    def __init__(self, chunks: Iterator[tuple[int, Segment]]) -> None:
        self.keys: list[Any] = []
        self.values: list[Any] = []
        self.index = 0  # index of the first unconsumed pair
        self.read_bytes = 0  # bytes read since the last take_read_bytes()
        self._chunks = chunks

    def load(self) -> bool:
        """Load the next chunk. Return False at the end of the run."""
        chunk = next(self._chunks, None)
        if chunk is None:
            return False
        self.index = 0
        read_bytes, segment = chunk
        keys, counts, self.values = segment.lists
        self.read_bytes += read_bytes
        self.keys = keys if counts is None else [*chain.from_iterable(map(repeat, keys, counts))]
        return True

    def has_pairs(self) -> bool:
        return self.index < len(self.keys)

    def move_to(self, block: Pairs, end: int) -> None:
        """Move the pairs before ``end`` to the block."""
        if self.index < end:
            block.keys += self.keys[self.index : end]
            block.values += self.values[self.index : end]
            self.index = end

    def take_read_bytes(self) -> int:
        read_bytes = self.read_bytes
        self.read_bytes = 0
        return read_bytes


def _open_runs(runs: RunFile) -> list[_RunReader]:
    def read_chunks(number: int) -> Iterator[tuple[int, Segment]]:
        return (
            (header.body_bytes, segment)
            for header, segment, _ in runs.iter_decoded_segments(number)
        )

    return [_RunReader(read_chunks(number)) for number in range(runs.runs)]


def merge_runs(readers: list[_RunReader]) -> Iterator[tuple[Pairs, int]]:
    """Merge the runs, and yield blocks of sorted pairs, each with the number of bytes read for it.

    Only a block's last key can continue in the next block.

    Raises:
        UserCodeFailure: two keys cannot be compared.
    """
    readers = [reader for reader in readers if reader.load()]
    while readers:
        block = Pairs()
        try:
            bound = min(reader.keys[-1] for reader in readers)
            for reader in readers:
                reader.move_to(block, bisect_left(reader.keys, bound, reader.index))
            block.sort()
        except (TypeError, UnorderedKeys):
            # Sort again to raise an error that names the incomparable keys.
            sorted_keys(chain(block.keys, *(reader.keys for reader in readers)))
            raise
        # Add the pairs whose key equals the bound. They can span many chunks.
        for reader in readers:
            while reader.has_pairs() and reader.keys[reader.index] == bound:
                reader.move_to(block, bisect_right(reader.keys, bound, reader.index))
                if not reader.has_pairs() and reader.load():
                    yield block, sum(reader.take_read_bytes() for reader in readers)
                    block = Pairs()
        if block.keys:
            yield block, sum(reader.take_read_bytes() for reader in readers)
        readers = [reader for reader in readers if reader.has_pairs()]


def group_merged_blocks(
    blocks: Iterator[tuple[Pairs, int]], gauge: SpillGauge, file: ValueFile
) -> Iterator[tuple[list[Any], list[Any], int]]:
    """Group merged blocks by key, and yield the keys, their value lists and the bytes read.

    Args:
        file: receives a key's values if they do not fit in memory.
    """
    # The values of the last key so far, which can continue in the next block.
    pending: Any = None
    key: Any = None
    for block, read_bytes in blocks:
        keys, lists = group_block(block)
        filled = gauge.should_spill_after(read_bytes)
        if pending is not None:
            if keys[0] == key:
                pending.extend(lists[0])
                keys[0], lists[0] = key, pending
            else:
                keys.insert(0, key)
                lists.insert(0, pending)
        key = keys.pop()
        pending = lists.pop()
        if filled and not keys and type(pending) is list:
            values = pending
            pending = DiskValuesBuilder(file)
            pending.extend(values)
            del values
            gauge.record_spill()
        yield keys, list(map(_view_if_on_disk, lists)), read_bytes
    if pending is not None:
        yield [key], [_view_if_on_disk(pending)], 0


def group_block(block: Pairs) -> KeysAndValues:
    """Group sorted pairs by key, and empty the block. Return the keys and their value lists."""
    keys, counts = count_sorted_keys(block.keys)
    values = block.values
    block.clear()
    if len(keys) == len(values):
        return list(keys), [[value] for value in values]
    ends = accumulate(counts, initial=0)
    return keys, [values[first:last] for first, last in pairwise(ends)]


def _view_if_on_disk(values: Any) -> Any:
    return values.view() if type(values) is DiskValuesBuilder else values


def flatten_groups(
    groups: Mapping[Any, list[Any]], ordered: Iterable[Any]
) -> Iterator[KeysAndValues]:
    """Yield each group as two parallel lists, ``([key, key, …], values)``, in the given order."""
    for key in ordered:
        values = groups[key]
        yield [key] * len(values), values


def _rechunk(chunks: Iterable[KeysAndValues], length: int) -> Iterator[KeysAndValues]:
    """Regroup pairs into chunks of ``length`` pairs. The last chunk can be shorter."""
    keys: list[Any] = []
    values: list[Any] = []
    for chunk_keys, chunk_values in chunks:
        if not keys and len(chunk_keys) > length:
            keys, values = chunk_keys, chunk_values
        else:
            keys += chunk_keys
            values += chunk_values
        if len(keys) >= length:
            full_length = len(keys) - len(keys) % length
            for first in range(0, full_length, length):
                yield keys[first : first + length], values[first : first + length]
            keys, values = keys[full_length:], values[full_length:]
    if keys:
        yield keys, values
