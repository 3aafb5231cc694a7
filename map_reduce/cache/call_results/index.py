"""An in-memory index of all cached call results of a function, which uses 52 bytes per result.

A *slot* is the position of a result in the index's arrays. A result that is stored in two files has
two slots.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection, Iterable, Sequence

from map_reduce.cache.call_results.file_format import (
    NEEDS_ORIGIN,
    FileIndex,
    hash_item,
    hash_origin,
)
from map_reduce.cache.call_results.files import ResultFile
from map_reduce.messages.base import ObjectTokens
from map_reduce.messages.cache import CacheEntry
from map_reduce.messages.call_cache import CallResultKey
from map_reduce.messages.entry_names import holds_automatic_results

NO_SLOT = -1

LARGE_GROUP = 16
"""Minimum size of a group of equal items whose sort order is cached between lookups."""


class _HashTable:
    """A hash table that maps hash values to slots. The slots in a bucket form a linked list."""

    def __init__(self, hashes: array[int], excluded: int = -1) -> None:
        self.hashes = hashes
        self.size = size = len(hashes) | 1
        self.heads = heads = array("i", [NO_SLOT]) * size
        self.links = links = array("i", [NO_SLOT]) * size
        for slot, value in enumerate(hashes):
            if value != excluded:
                bucket = value % size
                links[slot] = heads[bucket]
                heads[bucket] = slot

    def find(self, value: int) -> list[int]:
        slots = []
        slot = self.heads[value % self.size]
        while slot >= 0:
            if self.hashes[slot] == value:
                slots.append(slot)
            slot = self.links[slot]
        return slots


class CallResultIndex:
    """Maps lookup keys to call results, and results to their locations in files. Not thread-safe.

    Attributes:
        files: the files that the index refers to.
        file_numbers, offsets, sizes: the location of each slot's row. A lost result has size 0.
    """

    def __init__(self, indexes: Iterable[tuple[ResultFile, FileIndex]]) -> None:
        self.files: list[ResultFile] = []
        self._numbers_by_entry: dict[CacheEntry, int] = {}
        self.token_sets: dict[int, ObjectTokens] = {}
        self._automatic_files: set[int] = set()
        self._paid_groups: dict[bytes, list[int]] = {}
        self.ids = array("Q")
        self._numbers = array("I")
        self.file_numbers = array("I")
        self.offsets = array("I")
        self.sizes = array("I")
        origin_hashes = array("Q")
        self._item_hashes = array("I")
        for file, index in indexes:
            self.file_numbers += array("I", [self._add_file(file, index)]) * len(index.ids)
            self.ids += index.ids
            self._numbers += index.numbers
            self.offsets += index.offsets
            self.sizes += index.sizes
            origin_hashes += index.origin_hashes
            self._item_hashes += index.item_hashes
        self._by_origin = _HashTable(origin_hashes)
        # This table is built lazily, because an unchanged input never needs it.
        self._by_item: _HashTable | None = None
        self._origin_groups: dict[int, array[int]] = {}
        self._item_groups: dict[int, array[int]] = {}

    def _add_file(self, file: ResultFile, index: FileIndex) -> int:
        """Add a file to the index if it is new, and return the file's number.

        The file can already be known, because a merge deletes its input files one at a time.
        """
        if file.entry not in self._numbers_by_entry:
            self._numbers_by_entry[file.entry] = len(self.files)
            if holds_automatic_results(file.entry.name):
                self._automatic_files.add(len(self.files))
            self.files.append(file)
            self.token_sets.update(index.token_sets)
        return self._numbers_by_entry[file.entry]

    def select(self, key: CallResultKey) -> int:
        """Return the slot of the result that a key selects, or ``NO_SLOT``.

        Hashes can collide, so the caller must compare the row with the key.
        """
        value = hash_origin(key.digest, key.origin)
        slots: Sequence[int] | None = self._origin_groups.get(value)
        if slots is None:
            slots = self._by_origin.find(value)
            if len(slots) == 1 and self.sizes[slots[0]] and not (key.occurrence or key.rejected):
                return slots[0]
            slots = self._sort_slots(slots, value, self._origin_groups)
        slot = self._pick_slot(slots, key.occurrence, key.rejected)
        if slot >= 0:
            return slot
        slots = self.list_item_slots(key.digest)
        # Equal items would all get the first of their automatic results, which have no origins.
        if self._automatic_files and len(slots) > 1:
            slots = self._list_paid_slots(key.digest, slots)
        return self._pick_slot(slots, 0, key.rejected)

    def _list_paid_slots(self, digest: bytes, slots: Sequence[int]) -> Sequence[int]:
        if (paid := self._paid_groups.get(digest)) is None:
            paid = [slot for slot in slots if self.file_numbers[slot] not in self._automatic_files]
            if len(slots) >= LARGE_GROUP:
                self._paid_groups[digest] = paid
        return paid

    def list_item_slots(self, digest: bytes) -> Sequence[int]:
        """Return the slots that can hold a result for an item, wherever the item comes from."""
        if self._by_item is None:
            self._by_item = _HashTable(self._item_hashes, excluded=NEEDS_ORIGIN)
        value = hash_item(digest)
        groups = self._item_groups
        slots: Sequence[int] | None = groups.get(value)
        if slots is None:
            slots = self._sort_slots(self._by_item.find(value), value, groups)
        return slots

    def _sort_slots(
        self, slots: Sequence[int], value: int, groups: dict[int, array[int]]
    ) -> Sequence[int]:
        """Return the slots sorted by rank, without duplicates and lost results."""
        if not slots:
            return slots
        by_id = {self.ids[at]: at for at in sorted(slots, key=self._rank) if self.sizes[at]}
        in_order = [*by_id.values()]
        if len(slots) >= LARGE_GROUP:
            groups[value] = array("i", in_order)
        return in_order

    def _rank(self, slot: int) -> tuple[bool, int, bool, int]:
        """Return a slot's sort key, which preserves the order of equal items across file merges."""
        # The function is not called for an item whose result is in a journal. So if a result file
        # also has a result for the item, that result is the older one, and a release that reads
        # only journals has repeated the call. However, results that depend on their origin each
        # serve a single item, so the two kinds of file can complement each other.
        is_in_journal = self.files[self.file_numbers[slot]].journal is not None
        is_last_choice = is_in_journal and self._item_hashes[slot] != NEEDS_ORIGIN
        return is_last_choice, self._numbers[slot], is_in_journal, self.ids[slot]

    def _pick_slot(self, slots: Sequence[int], start: int, rejected: Collection[int]) -> int:
        for slot in slots[start : start + len(rejected) + 1]:
            if self.ids[slot] not in rejected:
                return slot
        return NO_SLOT

    def list_slots(self, file_numbers: Collection[int]) -> list[int]:
        """Return the slots of the results in the given files, excluding lost results."""
        numbered = enumerate(self.file_numbers)
        return [at for at, number in numbered if number in file_numbers and self.sizes[at]]

    def drop(self, slots: Iterable[int]) -> None:
        """Mark the rows in the given slots as lost."""
        for slot in slots:
            self.sizes[slot] = 0
        self._origin_groups.clear()
        self._item_groups.clear()
        self._paid_groups.clear()

    def relocate(
        self, slots: Iterable[int], indexes: Iterable[tuple[ResultFile, FileIndex]]
    ) -> None:
        """Update the slots to their rows' new locations in ``indexes``, matching rows by id.

        Slots whose rows are not found are dropped, and so are duplicates.
        """
        missing: dict[int, int] = {}
        duplicates = []
        for slot in slots:
            if missing.setdefault(self.ids[slot], slot) != slot:
                duplicates.append(slot)
        for file, index in indexes:
            if missing.keys().isdisjoint(index.ids):
                continue
            number = self._add_file(file, index)
            for id, offset, size_bytes in zip(index.ids, index.offsets, index.sizes, strict=True):
                if (slot := missing.pop(id, NO_SLOT)) >= 0:
                    self.file_numbers[slot] = number
                    self.offsets[slot], self.sizes[slot] = offset, size_bytes
            if not missing:
                break
        self.drop([*duplicates, *missing.values()])
