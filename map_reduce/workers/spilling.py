"""Keeps what a task collects: in tables of compiled code, in memory, and on disk.

**In C** are sums or values in a table, for word counts and indexes, and pairs as the bytes of their
pickles. ``native/table.h`` and ``native/pairs.h`` explain them. They accept only plain pairs. At
the first other pair, the caller (``shortcuts.py``) continues with a dict or with lists. They give
normal segments and results, in the order in which the keys came.

**On disk** are pairs that do not fit in memory. In a job that sorts, a *run* is all pairs that are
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
(``partitions.py``). Other keys are divided into parts, as described below.
"""

from __future__ import annotations

import os
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from itertools import accumulate, chain, islice, pairwise, repeat
from pathlib import Path
from typing import Any, BinaryIO

from map_reduce.util.native import compiled
from map_reduce.workers.keys import PRIMES, Groups, are_plain, fingerprint_of
from map_reduce.workers.memory import Gauge, Pace, Unbounded
from map_reduce.workers.partitions import (
    VALUES_MAX,
    NotInOrder,
    Pairs,
    RangePartitioner,
    are_in_one_order,
    are_mostly_different,
    encoded_in_order,
    encoded_pieces,
    grouped,
    pieces_of,
    sorted_keys,
    written,
    written_as_they_came,
    written_in_order,
)
from map_reduce.workers.segments import (
    HEADER,
    PIECE_BYTES,
    Header,
    Segment,
    decoded,
    header_of,
    with_header,
)
from map_reduce.workers.value_file import ValueFile
from map_reduce.workers.values import StoredValues

_SEED_BYTES = 16

KEYS_MOVED_MAX = 1 << 18
"""Tables with more keys are not converted to dicts, which need three times as much memory."""

LARGE_PAIR_BYTES = 64
"""Larger pairs are written without grouping them first."""

ONCE_SHARE_MIN = 0.95
"""If at least this share of the pairs have a new key, a table is not worth its time."""

KEYS_AT_A_TIME, VALUES_AT_A_TIME = 1 << 10, 1 << 14
"""Few enough to stay in the processor's cache until they are reduced."""

GROUP_VALUES_MAX = 1 << 18
"""Keys with more values are reduced in the way that limits their memory."""

_INT = frozenset((int,))


class SumTable:
    """The sum of each key's values. Needs the compiled part.

    Args:
        counts: whether each pair counts as 1, whatever its value.

    Attributes:
        add, add_from, add_mapped, merge: see ``kernel.CompiledTable``.
    """

    def __init__(self, *, counts: bool = False) -> None:
        assert compiled is not None
        self.table = table = compiled.Table(os.urandom(_SEED_BYTES), counts)
        self.add, self.add_from, self.merge = table.add, table.add_from, table.merge
        self.add_mapped = table.add_mapped

    def __len__(self) -> int:
        return len(self.table)

    def clear(self) -> None:
        """Forget all keys, and free their memory."""
        self.table.clear()

    def written(self, partitions: int) -> Iterator[tuple[int, bytes, int]]:
        """The segments, as :func:`partitions.written` yields them."""
        hashes = fingerprint_of(("",))  # as for all text
        for partition, body, count in self._pickled(partitions, counts=True):
            head = partition, count, count, hashes
            yield partition, with_header(*head, body), count

    def segments(self) -> Iterator[tuple[int, Segment]]:
        """Yield all keys as segments of one partition, each with its length in bytes."""
        for _, body, _ in self._pickled(1, counts=True):
            yield len(body), Segment.packed(body)

    def results(self) -> Iterator[tuple[bytes, int]]:
        """Yield all keys as parts of results (``segments.py``), each with its number of keys."""
        for _, body, count in self._pickled(1, counts=False):
            yield body, count

    def _pickled(self, partitions: int, *, counts: bool) -> Iterator[tuple[int, bytes, int]]:
        first = 0
        for partition, left in enumerate(self.table.deal(partitions, PRIMES[0])):
            while left:
                most = min(left, VALUES_MAX)
                body, count = self.table.pickled(first, most, PIECE_BYTES, counts)
                yield partition, body, count
                first += count
                left -= count


class GroupTable:
    """All values of each key. Needs the compiled part.

    Attributes:
        add: ``group`` of ``kernel.CompiledTable``.
    """

    def __init__(self) -> None:
        assert compiled is not None
        self._table = compiled.Table(os.urandom(_SEED_BYTES), True)
        self.add = self._table.group

    def __len__(self) -> int:
        return len(self._table)

    def clear(self) -> None:
        """Forget all keys and values, and free their memory."""
        self._table.clear()

    def written(self, partitions: int) -> Iterator[tuple[int, bytes, int]]:
        """The segments, as :func:`partitions.written` yields them. This empties the table."""
        sizes = self._table.deal(partitions, PRIMES[0])
        keys, counts, values = self._table.listed()
        self.clear()
        first = start = 0
        for partition, size in enumerate(sizes):
            if size:
                some = counts[first : first + size]
                end = start + sum(some)
                pieces = pieces_of(keys[first : first + size], some, values[start:end])
                yield from encoded_pieces(partition, pieces)
                first, start = first + size, end

    def segment(self) -> Segment:
        self._table.deal(1, PRIMES[0])
        return Segment(*self._table.listed())

    def packed(self) -> PackedPairs | None:
        """A copy as packed pairs, if hardly any key repeats, and all values are plain and have no
        lists, which map might still fill."""
        if len(self) < ONCE_SHARE_MIN * self._table.logged():
            return None
        pairs, packed = Pairs(), PackedPairs()
        pairs.take(self.segment())
        assert compiled is not None
        if compiled.Pairs().dumped(pairs.values) is None:
            return None
        left = packed.add(list(zip(pairs.keys, pairs.values, strict=True)))
        return packed if left is None else None


class PackedPairs:
    """Pairs whose keys are all str, or all ints, as bytes. Needs the compiled part.

    Attributes:
        add, add_final, is_waiting: see ``kernel.CompiledPairs``.
    """

    def __init__(self) -> None:
        assert compiled is not None
        self._pairs = compiled.Pairs()
        self.add, self.add_final = self._pairs.add, self._pairs.add_final
        self.is_waiting = self._pairs.is_waiting

    def __len__(self) -> int:
        return len(self._pairs)

    def clear(self) -> None:
        """Forget all pairs, and free their memory."""
        self._pairs.clear()

    def are_better_grouped(self) -> bool:
        """Whether a few keys have many small values. Then it is cheaper to write each key once."""
        return (
            bool(self._pairs)
            and self._pairs.item_bytes() < LARGE_PAIR_BYTES * len(self)
            and not are_mostly_different(self._pairs)
        )

    def written(
        self, partitions: int, ranges: RangePartitioner | None
    ) -> Iterator[tuple[int, bytes, int]]:
        """The segments, as ``partitions.written`` gives them."""
        pairs = self._pairs
        if not pairs:
            return
        if ranges is None:
            ends = list(accumulate(pairs.deal(partitions, PRIMES[0]), initial=0))
        else:
            pairs.sort()
            cuts = ranges.cuts_of_one_type(pairs)
            if cuts is None:
                yield from written_in_order(self._as_lists(), ranges)
                return
            ends = cuts
        hashes = fingerprint_of((pairs[0],))  # as of all keys of their type
        for partition, (first, last) in enumerate(pairwise(ends)):
            for body, count in self._pickled(first, last):
                head = partition, count, count, hashes
                yield partition, with_header(*head, body), count

    def _pickled(self, first: int, last: int) -> Iterator[tuple[bytes, int]]:
        while first < last:
            most = min(last - first, VALUES_MAX)
            body, count = self._pairs.pickled(first, most, PIECE_BYTES)
            yield body, count
            first += count

    def tabled(self) -> GroupTable | None:
        """A copy as a table, if keys are str and repeat."""
        if not self._pairs or type(self._pairs[0]) is not str or are_mostly_different(self._pairs):
            return None
        table = GroupTable()
        for body, _ in self._pickled(0, len(self)):
            keys, _, values = Segment.packed(body).lists
            if table.add(list(zip(keys, values, strict=True))) is not None:
                return None
        return table

    def _as_lists(self) -> Pairs:
        pairs = Pairs()
        for body, _ in self._pickled(0, len(self)):
            pairs.take(Segment.packed(body))
        return pairs

    def segment(self) -> Segment:
        pairs = self._as_lists()
        return Segment(pairs.keys, None, pairs.values)

    def take(self, segment: Segment) -> bool:
        """Add the pairs of a segment without copying them. Returns False, and adds nothing, if they
        have other keys or values."""
        return self._pairs.take(segment.body)

    def grouped(
        self, *, in_order: bool
    ) -> Iterator[tuple[int, int, list[Any], list[list[Any]]]] | None:
        """Group the pairs by key, sorted or in order of arrival.

        Yields the number of all keys, the number of earlier ones, some keys, and their lists of
        values. Returns None if one key has too many values.
        """
        count, most_values = self._pairs.group(in_order)
        return None if most_values > GROUP_VALUES_MAX else self._groups(count)

    def _groups(self, count: int) -> Iterator[tuple[int, int, list[Any], list[list[Any]]]]:
        done = 0
        while done < count:
            keys, lists = self._pairs.groups(
                done, min(KEYS_AT_A_TIME, count - done), VALUES_AT_A_TIME
            )
            yield count, done, keys, lists
            done += len(keys)


def moved(table: SumTable) -> dict[Any, int]:
    """Convert a table to a dict."""
    sums: dict[Any, int] = {}
    for _, segment in table.segments():
        sums.update(zip(segment.keys, segment.values, strict=True))
    return sums


class Totals:
    """Adds up the sums of map tasks for the keys of one partition.

    Args:
        tabled: whether to use a table, as long as it accepts all keys.

    Attributes:
        table: the table with all sums, or None if they are in a dict.
    """

    def __init__(self, *, tabled: bool) -> None:
        self.table = SumTable() if tabled and compiled is not None else None
        self._sums: dict[Any, int] = {}

    def __len__(self) -> int:
        return len(self._sums if self.table is None else self.table)

    def add(self, segment: Segment) -> Segment | None:
        """Add a segment's values. Returns the rest of the segment if it has values that are not
        ints, or several for a key, or if the table should not grow further."""
        if self.table is not None:
            done = self.table.merge(segment.body)
            if done is None:
                return None
            keys, counts, values = segment.lists
            if counts is not None:
                return segment
            done = done or self.table.add(list(zip(keys, values, strict=True)))
            if done is None:
                return None
            segment = Segment(keys[done:], None, values[done:])
            if len(self.table) > KEYS_MOVED_MAX:
                return segment
            self._sums, self.table = moved(self.table), None
        return None if _added(self._sums, segment) else segment

    def as_dict(self) -> dict[Any, int]:
        return self._sums if self.table is None else moved(self.table)

    def segments(self) -> Iterator[tuple[int, Segment]]:
        """Take the sums out, as segments, each with its length in bytes."""
        if self.table is not None:
            left = [*self.table.segments()]
            self.table.clear()
            left.reverse()
            while left:  # and free each
                yield left.pop()
        elif self._sums:
            yield 0, Segment(list(self._sums), None, list(self._sums.values()))


def _added(sums: dict[Any, int], segment: Segment) -> bool:
    """Add a segment's values to the sums. Returns False and changes nothing if they are not ints,
    or if a key has several."""
    keys, counts, values = segment.lists
    if counts is not None or not are_plain(keys) or not _INT.issuperset(map(type, values)):
        return False
    if not sums:
        sums.update(zip(keys, values, strict=True))
        if len(sums) == len(keys):
            return True
        sums.clear()  # some keys occur several times
    get = sums.get
    for key, value in zip(keys, values, strict=True):
        sums[key] = get(key, 0) + value
    return True


# ------------------------------------------------------------------ groups in memory and on disk


# ----------------------------------------------------------------------
# Groups on disk, written when memory runs short.
#
# A *run* is everything in memory at one time, written as segments (``segments.py``) by partition,
# one run after another into one file. A partition is then read run by run. So a key's values come
# in their original order, and its first spelling first. Keys are divided by their hash alone and
# need no order.
#
#     file   │ run 0:  p0 p1 p1 p2 │ run 1:  p0 p2 p2 │ …       partition 2: ─ p2 ─ p2 ─ p2


class Runs:
    """A file of runs.

    Args:
        path: the file, created with the first run.
        partitions: how many partitions there are.

    Attributes:
        runs: how many runs were written.
        bytes: the size of all runs.
    """

    def __init__(self, path: Path, partitions: int) -> None:
        self.partitions = partitions
        self.runs = 0
        self.bytes = 0
        self._path = path
        self._file: BinaryIO | None = None
        self._places: list[list[tuple[int, int]]] = [[] for _ in range(partitions)]

    def add(self, segments: Iterator[tuple[int, bytes]]) -> None:
        """Write a run: segments, each after its partition. Raises OSError."""
        if self._file is None:
            self._file = open(self._path, "w+b")  # noqa: SIM115  closed by close()
        for partition, data in segments:
            self._file.write(data)
            self._places[partition].append((self.bytes, len(data)))
            self.bytes += len(data)
        self._file.flush()
        self.runs += 1

    def segments(self, partition: int) -> Iterator[bytes]:
        """Yield the segments of a partition, run by run, each with its header. Raises OSError."""
        for offset, length in self._places[partition]:
            assert self._file is not None
            yield os.pread(self._file.fileno(), length, offset)

    def decoded(self, partition: int) -> Iterator[tuple[Header, Segment, str]]:
        """The same, decoded, each with a name for messages."""
        return map(decoded_whole, self.segments(partition))

    def bytes_of(self, partition: int) -> int:
        return sum(length for _, length in self._places[partition])

    def close(self) -> None:
        """Delete the file with all runs."""
        if self._file is not None:
            self._file.close()
            self._file = None
            self._path.unlink(missing_ok=True)
        self.runs = self.bytes = 0
        self._places = [[] for _ in range(self.partitions)]


def decoded_whole(data: bytes) -> tuple[Header, Segment, str]:
    """Decode a segment that this process has written."""
    header = header_of(data, "what was put on disk")
    body = memoryview(data)[HEADER.size :]
    return header, decoded(header, body, "what was put on disk"), "this task"


HeldPairs = dict[Any, Any] | Pairs | PackedPairs | SumTable | GroupTable
"""What a map task holds in memory: groups; pairs, sorted if partitions are ranges; pairs as bytes;
or a table, if partitions depend on hashes."""


class Spiller:
    """Decides when a map task writes its groups to disk, and writes them.

    ``ranges``: the ranges that decide a key's partition; None: its hash decides.
    """

    def __init__(self, gauge: Gauge, runs: Runs, ranges: RangePartitioner | None = None) -> None:
        self._ranges = ranges
        self.gauge = gauge
        self.runs = runs
        self.values = 0  # in all segments written so far

    def pace(self, first: int, most: int) -> Pace:
        return Pace(self.gauge, first, most)

    def spill(self, groups: HeldPairs, *, plain: bool = True, listed: bool = True) -> None:
        """Write the groups as a run, and empty them.

        Raises:
            Stopped: a key or a value does not pickle.
            OSError: the file cannot be written.
        """
        self.runs.add(self._written(groups, plain, listed))
        groups.clear()
        self.gauge.relieved()

    def forget(self) -> None:
        """Delete everything on disk: the map starts again."""
        self.runs.close()
        self.values = 0

    def segments(
        self, groups: HeldPairs, *, plain: bool = True, listed: bool = True
    ) -> Iterator[tuple[int, bytes]]:
        """Yield everything on disk and these groups, which are emptied, as segments by partition,
        each after its partition. Raises as :meth:`spill`."""
        runs = self.runs
        if runs.runs:
            self.spill(groups, plain=plain, listed=listed)
            for partition in range(runs.partitions):
                for data in runs.segments(partition):
                    yield partition, data
        else:
            yield from self._written(groups, plain, listed)
            groups.clear()

    def _written(self, groups: HeldPairs, plain: bool, listed: bool) -> Iterator[tuple[int, bytes]]:
        ranges = self._ranges
        if isinstance(groups, Pairs):
            if ranges is None:
                made = written_as_they_came(groups, self.runs.partitions)
            else:
                made = written_in_order(groups, ranges)
        elif isinstance(groups, PackedPairs):
            made = groups.written(self.runs.partitions, ranges)
        elif isinstance(groups, GroupTable | SumTable):
            made = groups.written(self.runs.partitions)
        else:
            partitions = self.runs.partitions
            made = written(groups, partitions, plain=plain, listed=listed, ranges=ranges)
        for partition, data, values in made:
            self.values += values
            yield partition, data


def never() -> Spiller:
    """A Spiller for data that always fits in memory."""
    return Spiller(Unbounded(), Runs(Path(), 0))


# ----------------------------------------------------------------------
# Writing parts of a partition to disk while it is grouped.
#
# Grouping starts in memory. If memory runs short, there are two ways, which both keep each key's
# values in order:
#
# - **Keys with a large share of all values** get a file for their values (``values.py``), present
#   and future, from which reduce reads them. This happens only the first time, while all values so
#   far are in memory.
# - **All other keys** go to disk as a run, divided into ``PARTS`` parts by another hash, and
#   grouping continues with the next values. When everything is read, each part is grouped in the
#   same way, and can overflow again. When no more hashes are left to divide keys by, each key's
#   values go to the file.
#
#     partition ──▶ groups ──┬─ fit ──────────────────────────────────────────▶ reduce
#                            ├─ few keys, many values ──▶ values on disk ─────▶ reduce
#                            └─ many keys ──▶ 32 parts on disk ──▶ each again ─┘
#
# In a job that sorts, runs are sorted by key and merged (see above), in one pass for any order of
# keys. That requires keys whose order agrees with their equality. Otherwise the parts are ranges of
# keys, chosen from a sample of the keys so far, and are reduced in order. Keys whose values are in
# the file are reduced with the part in whose range they are. If keys come in order, nearly all are
# in the last part. But the sample goes on, so that part is divided evenly when it is grouped.


PARTS = 32
"""The number of parts into which a partition is divided if it does not fit."""

LARGE_SHARE = 8
"""A key has a large share if it has more than one in this many of all values."""

RANGE_LEVELS_MAX = 64
"""How often a range of keys can be divided."""

SAMPLE_KEYS_PER_RUN, SAMPLE_KEYS_MAX = 1 << 6, 1 << 12
"""How many keys of each run are added to the sample, and at which size it is halved."""

FEW_KEYS = 16
"""If there are no more keys than this, each has a large share."""


class Overflow:
    """The data on disk of one partition, or of a part of one.

    Args:
        folder: the folder for its files.
        level: how often its keys were divided by their hashes, from 1.
        sorts: whether the parts are ranges of keys, in order.
        merges: whether to sort and merge runs, if the keys allow it.
        sample: some of the keys that will come, if they are known.

    Attributes:
        ranges: the parts' ranges in a job that sorts, once a run was written.
        merging: the sorted runs, or None if parts are used.
        values: the file for the values of keys that have too many.
    """

    def __init__(
        self,
        gauge: Gauge,
        folder: Path,
        level: int,
        sorts: bool = False,
        merges: bool = False,
        sample: Iterable[Any] = (),
    ) -> None:
        self._sample = list(sample)
        self._keys_per_run = SAMPLE_KEYS_PER_RUN
        self.level = level
        self.merging = SortedRuns(folder / f"sorted-{level}") if merges else None
        self.ranges: RangePartitioner | None = None
        self._sorts = sorts
        self.runs = Runs(folder / f"grouped-{level}", PARTS)
        self.values = ValueFile(folder, gauge.bound_bytes)
        self._gauge = gauge
        self._merged_bytes = 0

    @property
    def has_runs(self) -> bool:
        return bool(self.runs.runs or self.merging)

    @property
    def bytes(self) -> int:
        """How many bytes are on disk."""
        merging = self._merged_bytes if self.merging is None else self.merging.bytes
        return self.runs.bytes + self.values.bytes + merging

    def relieve(self, groups: Groups) -> None:
        """Make room by moving data of ``groups`` to disk.

        Raises:
            Stopped: a key or value does not pickle, though it did before.
            OSError: a file cannot be written.
        """
        last = self.level == (RANGE_LEVELS_MAX if self._sorts else len(PRIMES))
        if last or not self.has_runs:
            self._store(groups, all_keys=last or len(groups) <= FEW_KEYS)
            if last:
                self._gauge.relieved()
                return
            if self._gauge.is_eased():
                return
        self.run(groups)

    def run(self, groups: Groups) -> None:
        """Write everything in memory to disk, except for keys whose values are there already."""
        ordered = self._ordered(groups)
        stored = _stored_in(groups)
        irregular = _stored_in(groups.irregular)
        for key in stored:
            del groups[key]
        self._add_to_sample(groups)
        if groups and ordered and self.merging is not None:
            keys = [key for key in ordered if key not in stored] if stored else ordered
            self.merging.add(chunks_of(groups, keys), sum(map(len, groups.values())))
        elif groups:
            self._cut(groups)
        groups.clear()
        groups.update(stored)
        groups.irregular.update(irregular)
        if self.merging is not None:
            self.merging.settle()
        self._gauge.relieved()

    def _add_to_sample(self, keys: Collection[Any]) -> None:
        if not self._sorts:
            return
        self._sample += islice(keys, 0, None, max(1, len(keys) // self._keys_per_run))
        if len(self._sample) > SAMPLE_KEYS_MAX:
            del self._sample[::2]
            self._keys_per_run = max(1, self._keys_per_run // 2)

    def _chosen_ranges(self) -> RangePartitioner:
        """Return the ranges of the parts. They are chosen once, from the sample so far."""
        if self.ranges is None:
            self.ranges = RangePartitioner.cut(sorted_keys(self._sample), PARTS)
        return self.ranges

    def samples_of_parts(self) -> list[list[Any]]:
        """Return some of the keys of each part. Raises Stopped if two keys have no order."""
        if self.ranges is None:
            return [[] for _ in range(PARTS)]
        return self.ranges.stretches(self._sample)

    def _ordered(self, groups: Groups) -> list[Any]:
        """The sorted keys if they can be a run. Otherwise merging ends, and the list is empty."""
        if self.merging is None or not groups:
            return []
        keys = list(groups)
        if not groups.irregular and are_in_one_order(keys):
            with suppress(TypeError):
                keys.sort()
                if self.merging.take(keys):
                    return keys
        self._leave_merging()
        return []

    def _leave_merging(self) -> None:
        """Continue with parts instead of merging."""
        merging, self.merging = self.merging, None
        if not merging:
            return
        groups = Groups()
        with closing(merging):
            for held_bytes, segment in merging.segments():
                groups.take(*segment.lists)
                if self._gauge.is_filled(held_bytes):
                    self._cut(groups)
                    groups.clear()
                    self._gauge.relieved()
        self._cut(groups)
        self._merged_bytes = merging.bytes

    def _cut(self, groups: Groups) -> None:
        """Write a run, divided into parts."""
        if not groups:
            return
        ranges = self._chosen_ranges() if self._sorts else None
        plain, level = not groups.irregular, 0 if self._sorts else self.level
        made = written(groups, PARTS, plain=plain, level=level, ranges=ranges)
        self.runs.add((part, data) for part, data, _ in made)

    def run_in_order(self, pairs: Pairs) -> None:
        """Write sorted pairs to disk. Earlier runs can have the same keys.

        Raises:
            Stopped: as for :meth:`relieve`, or two keys have no order.
            OSError: a file cannot be written.
        """
        self._add_to_sample(pairs.keys)
        if pairs.keys and self.merging is not None and not self.merging.take(pairs.keys):
            self._leave_merging()
        if pairs.keys and self.merging is not None:
            self.merging.add(iter([(pairs.keys, pairs.values)]), len(pairs))
        elif pairs.keys:
            made = written_in_order(pairs, self._chosen_ranges())
            self.runs.add((part, data) for part, data, _ in made)
        pairs.clear()
        if self.merging is not None:
            self.merging.settle()
        self._gauge.relieved()

    def _store(self, groups: Groups, *, all_keys: bool) -> None:
        bound = 0 if all_keys else sum(map(len, groups.values())) // LARGE_SHARE
        moved: dict[int, StoredValues] = {}  # by the identity of the lists that the values leave
        held: dict[Any, Any] = groups  # a StoredValues accepts new values like a list
        for key, values in held.items():
            if len(values) > bound and type(values) is list:
                moved[id(values)] = stored = StoredValues(self.values)
                stored.extend(values)
                held[key] = stored
        if moved and groups.irregular:
            of_forms: dict[Any, Any] = groups.irregular
            for form, values in of_forms.items():
                of_forms[form] = moved.get(id(values), values)

    def close(self) -> None:
        """Delete its files. That of values is deleted when none of them is used any more."""
        self.runs.close()
        if self.merging is not None:
            self.merging.close()


def readable(groups: Groups) -> None:
    """Replace values on disk by the lists through which reduce reads them."""
    held: dict[Any, Any] = groups
    for key, values in held.items():
        if type(values) is StoredValues:
            held[key] = values.view()


def _stored_in(held: dict[Any, Any]) -> dict[Any, Any]:
    return {key: values for key, values in held.items() if type(values) is StoredValues}


# ----------------------------------------------------------------------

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
        self._generations: list[Runs] = []  # of single runs, of runs merged from FAN_IN of these, …
        self._ends: list[Any] = []  # the first and last key of each run
        self._most = 0  # the most pairs in a piece

    def __len__(self) -> int:
        return sum(runs.runs for runs in self._generations)

    def take(self, keys: list[Any]) -> bool:
        """Whether these sorted keys can be a run next to the existing ones."""
        ends = [*self._ends, keys[0], keys[-1]]
        try:
            fit = are_in_one_order(ends) and bool(sorted(ends))
        except TypeError:
            fit = False
        if fit:
            self._ends = ends
        return fit

    def add(self, chunks: Iterator[tuple[list[Any], list[Any]]], pairs: int) -> None:
        """Write a run of ``pairs`` sorted pairs. Call :meth:`settle` after freeing them.

        Raises:
            Stopped: a key or value does not pickle, though it did before.
            OSError: the file cannot be written.
        """
        most = max(1, pairs // (2 * FAN_IN))
        self._most = min(self._most or most, most)
        self._write(0, chunks)

    def settle(self) -> None:
        """Merge full generations. Raises as :meth:`add`."""
        number = 0
        while number < len(self._generations):
            runs = self._generations[number]
            if runs.runs >= FAN_IN:
                blocks = ((block.keys, block.values) for block, _ in merged(_heads(runs)))
                self._write(number + 1, blocks)
                runs.close()
            number += 1

    def _write(self, generation: int, chunks: Iterable[tuple[list[Any], list[Any]]]) -> None:
        if generation == len(self._generations):
            path = self._path.with_name(f"{self._path.name}-{generation}")
            self._generations.append(Runs(path, FAN_IN))
        runs = self._generations[generation]
        before = runs.bytes
        runs.add(encoded_in_order(runs.runs, _of_size(chunks, self._most)))
        self.bytes += runs.bytes - before

    @property
    def held_bytes(self) -> int:
        """The size of all current runs."""
        return sum(runs.bytes for runs in self._generations)

    def merged(self) -> Iterator[tuple[Pairs, int]]:
        """The merged pairs; see :func:`merged`."""
        oldest_first = reversed(self._generations)
        return merged(list(chain.from_iterable(map(_heads, oldest_first))))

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


class _Head:
    """The current piece of a run."""

    def __init__(self, pieces: Iterator[tuple[int, Segment]]) -> None:
        self.keys: list[Any] = []
        self.values: list[Any] = []
        self.at = 0  # the first pair that was not given out yet
        self.read_bytes = 0  # since the last call of take_read()
        self._pieces = pieces

    def load(self) -> bool:
        """Load the next piece. Returns False at the end of the run."""
        piece = next(self._pieces, None)
        if piece is None:
            return False
        self.at = 0
        read_bytes, segment = piece
        keys, counts, self.values = segment.lists
        self.read_bytes += read_bytes
        self.keys = keys if counts is None else [*chain.from_iterable(map(repeat, keys, counts))]
        return True

    def has_any(self) -> bool:
        return self.at < len(self.keys)

    def give(self, block: Pairs, end: int) -> None:
        """Move the pairs before ``end`` to the block."""
        if self.at < end:
            block.keys += self.keys[self.at : end]
            block.values += self.values[self.at : end]
            self.at = end

    def take_read(self) -> int:
        read_bytes, self.read_bytes = self.read_bytes, 0
        return read_bytes


def _heads(runs: Runs) -> list[_Head]:
    def pieces(number: int) -> Iterator[tuple[int, Segment]]:
        return ((header.body_bytes, segment) for header, segment, _ in runs.decoded(number))

    return [_Head(pieces(number)) for number in range(runs.runs)]


def merged(heads: list[_Head]) -> Iterator[tuple[Pairs, int]]:
    """Yield the pairs of all runs in order, in blocks, each with the bytes read for it. Only the
    last key of a block can also be the first of the next one.

    Raises:
        Stopped: two keys have no order.
    """
    heads = [head for head in heads if head.load()]
    while heads:
        block = Pairs()
        try:
            bound = min(head.keys[-1] for head in heads)
            for head in heads:
                head.give(block, bisect_left(head.keys, bound, head.at))
            block.sort()
        except (TypeError, NotInOrder):
            sorted_keys(chain(block.keys, *(head.keys for head in heads)))  # names the keys
            raise
        for head in heads:  # also the bound itself, which can continue for many pieces
            while head.has_any() and head.keys[head.at] == bound:
                head.give(block, bisect_right(head.keys, bound, head.at))
                if not head.has_any() and head.load():
                    yield block, sum(head.take_read() for head in heads)
                    block = Pairs()
        if block.keys:
            yield block, sum(head.take_read() for head in heads)
        heads = [head for head in heads if head.has_any()]


def whole(
    blocks: Iterator[tuple[Pairs, int]], gauge: Gauge, file: ValueFile
) -> Iterator[tuple[list[Any], list[Any], int]]:
    """Yield keys, all values of each, and the bytes read, from merged blocks.

    Args:
        file: the file for a key's values if they do not fit in memory.
    """
    held: Any = None  # the last key's values so far; more may follow
    key: Any = None
    for block, read_bytes in blocks:
        keys, lists = _listed(block)
        filled = gauge.is_filled(read_bytes)
        if held is not None:
            if keys[0] == key:
                held.extend(lists[0])
                keys[0], lists[0] = key, held
            else:
                keys.insert(0, key)
                lists.insert(0, held)
        key, held = keys.pop(), lists.pop()
        if filled and not keys and type(held) is list:
            values, held = held, StoredValues(file)
            held.extend(values)
            del values
            gauge.relieved()
        yield keys, list(map(_readable, lists)), read_bytes
    if held is not None:
        yield [key], [_readable(held)], 0


def _listed(block: Pairs) -> tuple[list[Any], list[Any]]:
    keys, counts = grouped(block.keys)
    values = block.values
    block.clear()
    if len(keys) == len(values):
        return list(keys), [[value] for value in values]
    ends = accumulate(counts, initial=0)
    return keys, [values[first:last] for first, last in pairwise(ends)]


def _readable(values: Any) -> Any:
    return values.view() if type(values) is StoredValues else values


def chunks_of(
    groups: Mapping[Any, list[Any]], ordered: Iterable[Any]
) -> Iterator[tuple[list[Any], list[Any]]]:
    """Yield the pairs of groups, one key at a time."""
    for key in ordered:
        values = groups[key]
        yield [key] * len(values), values


def _of_size(
    chunks: Iterable[tuple[list[Any], list[Any]]], most: int
) -> Iterator[tuple[list[Any], list[Any]]]:
    """The same pairs, ``most`` at a time."""
    keys: list[Any] = []
    values: list[Any] = []
    for some, of_some in chunks:
        if not keys and len(some) > most:
            keys, values = some, of_some
        else:
            keys += some
            values += of_some
        if len(keys) >= most:
            whole_ones = len(keys) - len(keys) % most
            for first in range(0, whole_ones, most):
                yield keys[first : first + most], values[first : first + most]
            keys, values = keys[whole_ones:], values[whole_ones:]
    if keys:
        yield keys, values
