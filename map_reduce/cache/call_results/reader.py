"""Looks up a function's cached call results by key, and reads only the matching rows."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import partial

from msgspec.structs import replace

from map_reduce.cache.call_results.file_format import AnswerRow, FileIndex
from map_reduce.cache.call_results.files import ResultFile, list_files, read_indexes
from map_reduce.cache.call_results.index import CallResultIndex
from map_reduce.cache.store import CacheStore
from map_reduce.messages.call_cache import CachedCallResult, CallResultKey
from map_reduce.messages.entry_names import has_old_call_results, holds_automatic_results

FOUND_BYTES_MAX = 8 << 20

LISTINGS_MAX = 8
"""Maximum number of times that a reader lists the files of a cache key.

A listing during a merge can miss both the merged file and its input files, so the reader lists the
key until no new file appears. The limit is needed because other processes can keep adding files.
"""

READS_MAX = 8
"""Maximum number of attempts to read a cached result before the call is repeated instead."""

READ_AHEAD_BYTES = 1 << 20
"""Maximum size of the rows that are read together with a single result."""


class CallResultReader:
    """Reads the call results that were stored under a cache key before the reader's first use.

    Results that are stored later are not found, so that equal items in one run do not receive each
    other's results. The reader never writes, and is thread-safe.

    Args:
        is_automatic: if true, listing the files does not count as a use of the paid results.
    """

    def __init__(self, store: CacheStore, key: str, *, is_automatic: bool = False) -> None:
        self._store = store
        self._list_files = partial(list_files, store, key, is_automatic=is_automatic)
        self._lock = threading.Lock()
        self._index: CallResultIndex | None = None
        self._has_old_results = False

    @property
    def is_empty(self) -> bool:
        """Whether the cache key has no stored results."""
        with self._lock:
            return not self._load().ids

    def has_old_results(self) -> bool:
        """Return whether some results can be stored under former digests of their items."""
        with self._lock:
            self._load()
            return self._has_old_results

    def close(self) -> None:
        """Release the in-memory index."""
        with self._lock:
            self._index = None

    def list_slots(self, digest: bytes) -> Sequence[int]:
        """Return a number for each result that can belong to an item, for :meth:`read`."""
        with self._lock:
            return self._load().list_item_slots(digest)

    def get_id(self, slot: int) -> int:
        with self._lock:
            return self._load().ids[slot]

    def is_paid(self, slot: int) -> bool:
        """Return whether a step with call limits has stored a result."""
        with self._lock:
            index = self._load()
            return not holds_automatic_results(index.files[index.file_numbers[slot]].entry.name)

    def read(self, slot: int, following: int) -> list[tuple[AnswerRow, CachedCallResult]]:
        """Return a result, and at most ``following`` that were stored directly after it.

        The list is empty if the result is lost.
        """
        with self._lock:
            index = self._load()
            # A failed read updates the index, so the next one finds a row that a merge has moved.
            for _ in range(READS_MAX):
                if not index.sizes[slot]:
                    break
                slots = _list_following_slots(index, slot, following)
                if slot in (rows := self._read_rows(index, slots)):
                    return [(rows[at], _to_result(index, rows[at])) for at in slots if at in rows]
            return []

    def find(self, keys: Sequence[CallResultKey]) -> list[CachedCallResult | None]:
        """Return the cached result for each key, or None for a key that has no result.

        The list is truncated after about 8 MiB of results, but always covers at least one key.
        """
        with self._lock:
            index = self._load()
            if not index.ids:
                return [None] * len(keys)
            answers, repeats = self._try_lookup(index, keys)
            for _ in range(READS_MAX - 1):
                if not repeats:
                    break
                positions = [*repeats]
                found, again = self._try_lookup(index, [*repeats.values()])
                if len(found) < len(positions):
                    del answers[positions[len(found)] :]
                for position, answer in zip(positions, found, strict=False):
                    answers[position] = answer
                repeats = {positions[at]: key for at, key in again.items()}
            return answers

    def _load(self) -> CallResultIndex:
        if self._index is None:
            self._index = CallResultIndex(self._read_indexes())
        return self._index

    def _read_indexes(self) -> Iterator[tuple[ResultFile, FileIndex]]:
        """Yield each file under the cache key with its index, skipping damaged indexes."""
        seen: set[str] = set()
        for listing in range(LISTINGS_MAX):
            new = [entry for entry in self._list_files() if entry.name not in seen]
            if listing and not new:
                return
            for file, index in read_indexes(self._store, new):
                seen.add(file.entry.name)
                if index is not None:
                    self._has_old_results |= has_old_call_results(file.entry.name)
                    yield file, index

    def _try_lookup(
        self, index: CallResultIndex, keys: Sequence[CallResultKey]
    ) -> tuple[list[CachedCallResult | None], dict[int, CallResultKey]]:
        """Look up the leading keys, until their results reach ``FOUND_BYTES_MAX``.

        Return the results, and the keys whose lookup must be retried, indexed by position.
        """
        slots = []
        size_bytes = 0
        sizes = index.sizes
        for slot in map(index.select, keys):
            slots.append(slot)
            if slot >= 0 and (size_bytes := size_bytes + sizes[slot]) >= FOUND_BYTES_MAX:
                break
        rows = self._read_rows(index, {slot for slot in slots if slot >= 0})
        answers: list[CachedCallResult | None] = []
        repeats = {}
        for key, slot in zip(keys, slots, strict=False):
            answer = None
            if (row := rows.get(slot)) is None:
                if slot >= 0:
                    repeats[len(answers)] = key
            elif row.digest != key.digest or (row.needs_origin and row.origin != key.origin):
                repeats[len(answers)] = replace(key, rejected=(*key.rejected, row.id))
            else:
                answer = _to_result(index, row)
            answers.append(answer)
        return answers, repeats

    def _read_rows(self, index: CallResultIndex, slots: Iterable[int]) -> dict[int, AnswerRow]:
        """Return the readable rows by slot, and update the index for rows that cannot be read."""
        rows, unread, damaged = self._read_slots(index, slots)
        for number in damaged:
            # Check the whole file now, so that its other damaged rows do not use up more attempts.
            own = index.list_slots({number})
            intact, failed, _ = self._read_slots(index, own, best_copy=True)
            rows.update(intact)
            unread |= failed
            if not failed:
                index.drop(slot for slot in own if slot not in intact)
        if unread:
            self._relocate_merged_results(index)
        return rows

    def _read_slots(
        self, index: CallResultIndex, slots: Iterable[int], *, best_copy: bool = False
    ) -> tuple[dict[int, AnswerRow], set[int], set[int]]:
        """Read the rows in the given slots.

        Return the intact rows by slot, the file numbers of the unreadable files, and the file
        numbers of the damaged files.
        """
        offsets = index.offsets
        sizes = index.sizes
        ids = index.ids
        by_file: defaultdict[int, list[int]] = defaultdict(list)
        for slot in sorted(slots):
            by_file[index.file_numbers[slot]].append(slot)
        rows = {}
        unread = set()
        damaged = set()
        ranges = {
            index.files[number].entry: _join_ranges(index, own) for number, own in by_file.items()
        }
        read = self._store.read_ranges(ranges, best_copy=best_copy)
        for number, own in by_file.items():
            file = index.files[number]
            if (parts := read.get(file.entry)) is None:
                unread.add(number)
                continue
            following = zip(ranges[file.entry], parts, strict=True)
            start = end = -1
            decode = file.decode
            for slot in own:
                if offsets[slot] != end:
                    (start, _), part = next(following)
                    data = memoryview(part)
                    end = start
                first = end
                end += sizes[slot]
                if (row := decode(data[first - start : end - start], ids[slot])) is None:
                    damaged.add(number)
                else:
                    rows[slot] = row
        return rows, unread, damaged

    def _relocate_merged_results(self, index: CallResultIndex) -> None:
        """Relocate the results of deleted files to the merged files that replaced them."""
        listed = {entry.name for entry in self._list_files()}
        if not listed:
            # The cache might only be temporarily unreachable.
            return
        gone = {at for at, file in enumerate(index.files) if file.entry.name not in listed}
        if slots := index.list_slots(gone):
            index.relocate(slots, self._read_indexes())


def _to_result(index: CallResultIndex, row: AnswerRow) -> CachedCallResult:
    return CachedCallResult(
        row.id,
        row.pickled,
        row.counters,
        row.needs_origin,
        index.token_sets[row.token_set],
        row.changes_item,
        row.edit,
        row.duration_s,
        row.is_recorded,
        row.files,
        row.is_shared,
        row.stored_at_ms,
    )


def _list_following_slots(index: CallResultIndex, first: int, count: int) -> range:
    """Return a slot, and those after it that are cheap to read with the same request."""
    stop = first + 1
    size_bytes = index.sizes[first]
    for slot in range(stop, min(stop + count, len(index.ids))):
        size_bytes += index.sizes[slot]
        is_adjacent = index.sizes[slot] and index.file_numbers[slot] == index.file_numbers[first]
        if not is_adjacent or size_bytes > READ_AHEAD_BYTES:
            break
        stop += 1
    return range(first, stop)


def _join_ranges(index: CallResultIndex, slots: Iterable[int]) -> list[tuple[int, int]]:
    """Coalesce adjacent rows of one file into ``(offset, length)`` ranges."""
    ranges: list[tuple[int, int]] = []
    offsets = index.offsets
    sizes = index.sizes
    start = end = -1
    for slot in slots:
        if offsets[slot] != end:
            ranges.append((start, end - start))
            start = end = offsets[slot]
        end += sizes[slot]
    return [*ranges, (start, end - start)][1:]
