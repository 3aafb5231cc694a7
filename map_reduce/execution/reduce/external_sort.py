"""Sorts pairs that do not fit in memory, by merging sorted runs.

In a job that sorts, a *run* is all pairs that are
in memory at one time, written in the order of their keys, in pieces. At the end all runs are read
in parallel, one piece of each at a time. So each pair is written once and read once, in whatever
order the keys come::

    memory, sorted ──▶ run 0 ─ run 1 ─ … ─ run 63 ──merge──▶ blocks of keys, in order ──▶ reduce
                                            └─ if there are FAN_IN: one run of the next generation

Pieces are small: one piece of each of ``FAN_IN`` runs takes about half the memory of a run. Each
merge step takes the keys up to the *bound*, the lowest of the last keys of all current pieces: all
later keys of any run are at least as large. Sorting is stable and runs are taken in the order in
which they were written. So a key's values stay in order, and of equal keys the first is kept.

This requires keys that can be compared, and that are equal only if a dict treats them as equal
(``shuffle/pairs.py``). Other keys are divided into parts (``overflow.py``).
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

FAN_IN = 64
"""How many runs of a generation are merged at a time."""


class SortedRuns:
    """Sorted runs, in their own files.

    Args:
        path: the base name of the files, which are created when needed.

    Attributes:
        bytes: how much was written, including merges.
    """

    def __init__(self, path: Path) -> None:
        self.bytes = 0
        self._path = path
        self._generations: list[
            RunFile
        ] = []  # of single runs, of runs merged from FAN_IN of these, …
        self._ends: list[Any] = []  # the first and last key of each run
        self._piece_pairs = 0  # the most pairs in a piece

    def __len__(self) -> int:
        return sum(runs.runs for runs in self._generations)

    def take(self, keys: list[Any]) -> bool:
        """Whether these sorted keys can be a run next to the existing ones."""
        ends = [*self._ends, keys[0], keys[-1]]
        try:
            fit = are_totally_ordered(ends) and bool(sorted(ends))
        except TypeError:
            fit = False
        if fit:
            self._ends = ends
        return fit

    def add(self, chunks: Iterator[tuple[list[Any], list[Any]]], pairs: int) -> None:
        """Write a run of ``pairs`` sorted pairs. Call :meth:`settle` after freeing them.

        Raises:
            UserCodeFailure: a key or value does not pickle, though it did before.
            OSError: the file cannot be written.
        """
        piece_pairs = max(1, pairs // (2 * FAN_IN))
        self._piece_pairs = min(self._piece_pairs or piece_pairs, piece_pairs)
        self._write(0, chunks)

    def settle(self) -> None:
        """Merge full generations. Raises as :meth:`add`."""
        number = 0
        while number < len(self._generations):
            runs = self._generations[number]
            if runs.runs >= FAN_IN:
                blocks = ((block.keys, block.values) for block, _ in merge_runs(_open_runs(runs)))
                self._write(number + 1, blocks)
                runs.close()
            number += 1

    def _write(self, generation: int, chunks: Iterable[tuple[list[Any], list[Any]]]) -> None:
        if generation == len(self._generations):
            path = self._path.with_name(f"{self._path.name}-{generation}")
            self._generations.append(RunFile(path, FAN_IN))
        runs = self._generations[generation]
        before = runs.bytes
        runs.add(encode_sorted_chunks(runs.runs, _rechunk(chunks, self._piece_pairs)))
        self.bytes += runs.bytes - before

    @property
    def held_bytes(self) -> int:
        """The size of all current runs."""
        return sum(runs.bytes for runs in self._generations)

    def merged(self) -> Iterator[tuple[Pairs, int]]:
        """The merged pairs; see :func:`merge_runs`."""
        oldest_first = reversed(self._generations)
        return merge_runs(list(chain.from_iterable(map(_open_runs, oldest_first))))

    def segments(self) -> Iterator[tuple[int, Segment]]:
        """Yield the segments of all runs, one run after another, each with its length in bytes."""
        for runs in reversed(self._generations):
            for number in range(runs.runs):
                for header, segment, _ in runs.decoded(number):
                    yield header.body_bytes, segment

    def close(self) -> None:
        """Delete the files."""
        for runs in self._generations:
            runs.close()


class _RunReader:
    """The current piece of a run."""

    def __init__(self, pieces: Iterator[tuple[int, Segment]]) -> None:
        self.keys: list[Any] = []
        self.values: list[Any] = []
        self.index = 0  # the first pair that was not given out yet
        self.read_bytes = 0  # since the last call of take_read()
        self._pieces = pieces

    def load(self) -> bool:
        """Load the next piece. Returns False at the end of the run."""
        piece = next(self._pieces, None)
        if piece is None:
            return False
        self.index = 0
        read_bytes, segment = piece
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
    def pieces(number: int) -> Iterator[tuple[int, Segment]]:
        return ((header.body_bytes, segment) for header, segment, _ in runs.decoded(number))

    return [_RunReader(pieces(number)) for number in range(runs.runs)]


def merge_runs(readers: list[_RunReader]) -> Iterator[tuple[Pairs, int]]:
    """Yield the pairs of all runs in order, in blocks, each with the bytes read for it. Only the
    last key of a block can also be the first of the next one.

    Raises:
        UserCodeFailure: two keys have no order.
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
            sorted_keys(chain(block.keys, *(reader.keys for reader in readers)))  # names the keys
            raise
        for reader in readers:  # also the bound itself, which can continue for many pieces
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
    """Yield keys, all values of each, and the bytes read, from merged blocks.

    Args:
        file: the file for a key's values if they do not fit in memory.
    """
    pending: Any = None  # the last key's values so far; more may follow
    key: Any = None
    for block, read_bytes in blocks:
        keys, lists = group_block(block)
        filled = gauge.is_over_after(read_bytes)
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
            gauge.note_spilled()
        yield keys, list(map(_view_if_on_disk, lists)), read_bytes
    if pending is not None:
        yield [key], [_view_if_on_disk(pending)], 0


def group_block(block: Pairs) -> tuple[list[Any], list[Any]]:
    """Take the groups out of sorted pairs: their keys, and the values of each."""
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
) -> Iterator[tuple[list[Any], list[Any]]]:
    """Yield the pairs of groups, one key at a time."""
    for key in ordered:
        values = groups[key]
        yield [key] * len(values), values


def _rechunk(
    chunks: Iterable[tuple[list[Any], list[Any]]], piece_pairs: int
) -> Iterator[tuple[list[Any], list[Any]]]:
    """The same pairs, ``piece_pairs`` at a time."""
    keys: list[Any] = []
    values: list[Any] = []
    for chunk_keys, chunk_values in chunks:
        if not keys and len(chunk_keys) > piece_pairs:
            keys, values = chunk_keys, chunk_values
        else:
            keys += chunk_keys
            values += chunk_values
        if len(keys) >= piece_pairs:
            full_length = len(keys) - len(keys) % piece_pairs
            for first in range(0, full_length, piece_pairs):
                yield keys[first : first + piece_pairs], values[first : first + piece_pairs]
            keys, values = keys[full_length:], values[full_length:]
    if keys:
        yield keys, values
