"""Determines what a generator has done to its latest items after yielding them.

``flat_map`` and ``Source`` use the same :class:`ItemWindow`. The table in ``result_reader.py`` says
when they use it, and what they do with each verdict.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import timedelta
from numbers import Number
from typing import Any

from map_reduce.execution.operations.outlines import (
    COLLECTIONS,
    GROUP,
    Content,
    Parts,
    are_same,
    differ,
    get_base,
    has_plain_attributes,
    iter_changes,
    outline_parts,
    read_content,
)
from map_reduce.execution.shuffle.serialization import SCALARS

WATCHED_ITEMS_MAX = 128
"""Number of unchanged items after which a generator that cannot complete them is only sampled."""


class _Change(enum.Enum):
    REDUCED = enum.auto()
    OVERWRITTEN = enum.auto()
    EXTENDED = enum.auto()
    """There is a new key or a longer string. Overwriting an item can look the same."""
    ACCUMULATED = enum.auto()
    """A collection has grown, or an operator such as ``+=`` was applied."""


class Verdict(enum.Enum):
    """What a generator has done to the items of a window."""

    UNCHANGED = enum.auto()
    RECYCLED = enum.auto()
    """It has reused or emptied objects, so the items were right at their ``yield``."""
    COMPLETED = enum.auto()
    """It has only added to the items, so they are right now."""
    UNCLEAR = enum.auto()


class ItemWindow:
    """The outlines of consecutive items of one generator.

    Attributes:
        parts: the items' mutable objects, as the later steps have left them.
        shared: the objects that occur in several items, by id.
        lost: the objects whose content at their ``yield`` is gone, by id.
        grown: the objects that the generator has added to, by id.
        is_edited: whether a later step has changed one of the objects.
    """

    def __init__(self) -> None:
        self.parts: Parts = {}
        self.shared: dict[int, Any] = {}
        self.lost: dict[int, Any] = {}
        self.grown: dict[int, Any] = {}
        self.is_edited = False
        self._latest: Parts = {}

    def open_item(self, item: Any) -> None:
        """Inspect an item that the generator has just yielded."""
        self._latest = outline_parts(item)
        for key in self._latest.keys() & self.parts.keys():
            part, content = self._latest[key]
            self.shared[key] = part
            if differ(self.parts[key][1], content):
                self.lost[key] = part

    def close_item(self) -> None:
        """Record the item's state, after the later steps and before the generator continues."""
        self.parts.update(self._latest)
        for part, _, content in iter_changes(self._latest):
            self.parts[id(part)] = (part, content)
            self.is_edited = True

    def start_next(self) -> ItemWindow:
        """Return a new window that starts with the open item."""
        window = ItemWindow()
        window._latest = self._latest
        window.shared = {key: part for key, part in self.shared.items() if key in self._latest}
        return window

    def judge(self, accumulates: bool) -> Verdict:
        """Compare the closed items with their current state, and fill ``lost`` and ``grown``.

        Args:
            accumulates: as in ``GeneratorFacts``. Nothing else shows that a number was added to.
        """
        changes: set[_Change] = set()
        changed = [*iter_changes(self.parts)]
        parts = (self.parts | self._latest).values() if changed else ()
        views = Counter(id(base) for part, _ in parts if (base := get_base(part)) is not None)
        for part, before, after in changed:
            is_shared = id(part) in self.shared or views[id(get_base(part))] > 1
            if is_shared or after == [0]:
                self.lost[id(part)] = part
                continue
            own = {*_classify(part, before, after, accumulates)}
            changes |= own
            if own & {_Change.EXTENDED, _Change.ACCUMULATED}:
                self.grown[id(part)] = part
        self.lost |= {key: part for key, (part, _) in self.parts.items() if type(part) is GROUP}
        if self.lost:
            changes.add(_Change.REDUCED)
        if changes <= {_Change.REDUCED}:
            return Verdict.RECYCLED if changes else Verdict.UNCHANGED
        is_overwritten = _Change.OVERWRITTEN in changes and _Change.ACCUMULATED not in changes
        is_unclear = is_overwritten or _Change.REDUCED in changes
        return Verdict.UNCLEAR if is_unclear else Verdict.COMPLETED

    def find_lost(self, items: Iterable[Any]) -> Any:
        """Return a lost object that one of the items contains, or None."""
        keys = (key for item in items for key in outline_parts(item)) if self.lost else ()
        return next((self.lost[key] for key in keys if key in self.lost), None)


def _classify(part: Any, before: Content, after: Content, accumulates: bool) -> Iterator[_Change]:
    if not (before and after):
        return
    kind: Any = type(part)
    if after[0] < before[0]:
        yield _Change.REDUCED
    elif issubclass(kind, set):
        yield _Change.ACCUMULATED if after[0] > before[0] else _Change.OVERWRITTEN
    elif issubclass(kind, COLLECTIONS):
        if after[0] == before[0]:
            yield from _classify_values(zip(before, after, strict=True), accumulates)
        else:
            is_appended = all(map(are_same, before[1:], after[1:]))
            yield _Change.ACCUMULATED if is_appended else _Change.OVERWRITTEN
    elif issubclass(kind, dict) or has_plain_attributes(kind):
        if not all(map(are_same, before[1::2], after[1::2])):
            yield _Change.OVERWRITTEN
            return
        if after[0] > before[0]:
            yield _Change.EXTENDED
        yield from _classify_values(zip(before[2::2], after[2::2], strict=False), accumulates)
    # A library's object can have cached a new attribute.
    elif len(after) <= len(before) or differ(before[1:], after[1 : len(before)]):
        yield _Change.OVERWRITTEN


def _classify_values(pairs: Iterable[tuple[Any, Any]], accumulates: bool) -> Iterator[_Change]:
    for old, new in pairs:
        if are_same(old, new):
            continue
        is_extended = _is_extension(old, new)
        are_amounts = all(issubclass(type(value), Number | timedelta) for value in (old, new))
        if accumulates and (is_extended or (are_amounts and type(new) is not bool)):
            yield _Change.ACCUMULATED
        elif is_extended and old:
            yield _Change.EXTENDED
        elif (type(new) in SCALARS and not new) or read_content(new) == [0]:
            yield _Change.REDUCED
        else:
            yield _Change.OVERWRITTEN


def _is_extension(old: Any, new: Any) -> bool:
    kind = type(old)
    if kind is not type(new) or kind not in (str, bytes, list, tuple) or len(new) <= len(old):
        return False
    return bool(new.startswith(old)) if kind in (str, bytes) else all(map(are_same, old, new))
