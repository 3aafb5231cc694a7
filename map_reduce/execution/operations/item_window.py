"""Compares the latest items of one generator with their state at its ``yield``.

The latest item is compared when only the generator has run, so a later step's change is not blamed
on it. Earlier items are compared only if the generator's code can change them::

    open(item) ── later steps, hold(result) ── close() ── generator ── open(next item)
                                                  └──── compared ────┘

=========================================  ======================  ===============================
after ``yield``, the generator             an object that is held  an object that a step has read
=========================================  ======================  ===============================
changes it and yields it again             error                   allowed
empties it                                 error                   allowed
removes or resets some of its content      error after a step      allowed
adds to it, and reads it itself            error after a step      allowed
adds to it, and has no other use for it    error after a step      error
=========================================  ======================  ===============================

Without a step in between, the holder waits for such additions (``result_reader.py``).
"""

from __future__ import annotations

import sys
from collections import ChainMap
from collections.abc import Callable, Iterable
from itertools import repeat
from typing import Any, NamedTuple

from map_reduce.analysis.generator_code import GeneratorFacts
from map_reduce.errors import FunctionError
from map_reduce.execution.diagnostics.error_causes import reject_result
from map_reduce.execution.operations.outlines import (
    GROUP,
    Content,
    Parts,
    find_inner_iterators,
    has_grown,
    has_new_values,
    has_plain_attributes,
    is_plain,
    is_view,
    iter_changes,
    list_changed_keys,
    outline_parts,
)
from map_reduce.execution.seeding.placed import without_place
from map_reduce.pickling.objects import attributes_and_slots

WINDOW_BYTES_MAX = 1 << 20
"""Size of the items that are kept, because a generator can return to an earlier one."""

SUSPECTS_MAX = 32
"""Maximum number of changed objects that are kept to find out whether one is yielded again."""


class Consumer(NamedTuple):
    """Describes what receives a generator's items.

    Attributes:
        has_steps: whether the items are read at their ``yield``. Otherwise, they are all held.
        is_held: whether a holder keeps the steps' results, instead of only counting them.
        find_columns: returns the only keys of a dict that the steps can read, or None. If its
            argument is false, it returns the attributes of an object instead.
    """

    has_steps: bool = False
    is_held: bool = True
    find_columns: Callable[[bool], set[Any] | None] = lambda _: None


class ItemWindow:
    """The outlines of one generator's latest items. Its methods raise ``FunctionError``.

    Args:
        name: the generator's name in messages.

    Attributes:
        has_changed: whether the generator has changed an item in a way that is allowed.
        suspects: the objects whose change is an error, unless one of them is yielded again.
        shared: the objects that occur in several of the items, by id.
    """

    def __init__(self, name: str, consumer: Consumer) -> None:
        self.facts = GeneratorFacts()
        self.has_items = False
        self.has_changed = False
        self.suspects: dict[int, Any] = {}
        self.shared: dict[int, Any] = {}
        self._name = name
        self._consumer = consumer
        self._item: Any = None
        self._latest: Parts = {}
        self._parts: Parts = {}
        # The latest item that has contained each object.
        self._owners: dict[int, Any] = {}
        self._held: set[int] = set()
        self._holder_edits = False
        self._iterators: dict[int, Any] = {}
        self._lost_iterator: Any = None
        self._size_bytes = 0
        self._is_forgiven = False

    @property
    def is_mutable(self) -> bool:
        """Whether the open item contains an object that can change."""
        return bool(self._latest)

    def open(self, item: Any) -> None:
        """Check what the generator has done to produce this item, before the steps get it."""
        self.has_items = True
        parts = outline_parts(item, with_private=self.facts.can_complete)
        recurring = {key: self._parts[key] for key in parts if key in self._parts}
        self.shared.update({key: part for key, (part, _) in recurring.items()})
        if not self.suspects.keys().isdisjoint(parts):
            self._forgive(parts)
        self._compare(self._latest)
        if not recurring.keys() <= self._latest.keys():
            self._compare_earlier(recurring.keys() - self._latest.keys())
        self._item = item
        self._latest = parts
        if self._size_bytes > WINDOW_BYTES_MAX:
            self.flush()
        self._size_bytes += _estimate_bytes(parts)
        if not self._consumer.has_steps:
            self._hold_parts(parts)

    def hold(self, result: Any) -> None:
        """Record that the holder keeps a result of the steps for the open item."""
        if self._latest:
            parts = outline_parts(result)
            self._latest.update({key: parts[key] for key in parts if key in self._latest})
            self._hold_parts(parts)

    def close(self) -> None:
        """Record the open item's state, after the later steps and before the generator resumes."""
        latest = self._latest
        if self._consumer.has_steps:
            for part, _, content in [*iter_changes(latest)]:
                latest[id(part)] = (part, content)
                self._holder_edits |= id(part) in self._held
            self._owners.update(dict.fromkeys(latest, self._item))
        self._parts.update(latest)
        self._item = None

    def flush(self) -> None:
        """Check the earlier items, and release those that the open item does not contain."""
        self._compare_earlier(self._parts)
        self.shared = {key: self.shared[key] for key in self._latest if key in self.shared}
        self._parts = {key: self._parts[key] for key in self.shared}
        self._owners = {}
        self._size_bytes = 0
        if not self._consumer.has_steps:
            # These references would keep the items from being passed to the holder.
            self.suspects.clear()
        self._held.intersection_update([*self.shared, *self.suspects])

    def pause(self) -> None:
        """Check and release all items, because the next ones are not watched."""
        self._latest = {}
        self._item = None
        self._iterators = {}
        self.flush()

    def finish(self) -> None:
        """Check all items, because the generator has finished."""
        # An iterator can overwrite its buffer when it detects the end, so that proves nothing.
        self._is_forgiven |= not self.facts.can_change
        self._compare(self._latest)
        self._compare_earlier(self._parts)
        if self.suspects and self._consumer.has_steps:
            raise self._make_missed_error()

    def _hold_parts(self, parts: Parts) -> None:
        held = [key for key in parts if key in self._latest]
        for key in held:
            if hasattr(type(part := parts[key][0]), "__next__"):
                self._hold_iterator(part)
        self._held.update(held)

    def _hold_iterator(self, iterator: Any) -> None:
        """Notice if two held iterators take their values from the same one, as ``islice`` can."""
        inner = find_inner_iterators(iterator)
        if id(iterator) not in self._held and not self._iterators.keys().isdisjoint(inner):
            self._lost_iterator = iterator
        self._iterators = inner or self._iterators

    def _forgive(self, parts: Parts) -> None:
        """Accept all changes, because the generator yields a changed object again."""
        for key in self.suspects.keys() & parts.keys() & self._held:
            raise self._make_held_error(self.suspects[key])
        self._held.difference_update(self.suspects.keys() - self._parts.keys())
        self.suspects.clear()
        self._is_forgiven = True

    def _compare_earlier(self, keys: Iterable[int]) -> None:
        """Check objects of earlier items, unless other code is as likely to have changed them."""
        if not self.facts.can_change:
            return
        if self._holder_edits or not self.facts.changes_directly:
            keys = [key for key in keys if key not in self._held]
        self._compare({key: self._parts[key] for key in keys})

    def _compare(self, parts: Parts) -> None:
        if self._lost_iterator is not None:
            raise self._make_held_error(self._lost_iterator)
        for key, (part, _) in parts.items():
            if type(part) is GROUP and key in self._held:
                raise self._make_held_error(part)
        for part, before, after in [*iter_changes(parts)]:
            self._parts[id(part)] = (part, after)
            self._judge(part, before, after)

    def _judge(self, part: Any, before: Content, after: Content) -> None:
        """Raise the error for a change of one object, if a step or the holder would miss it."""
        facts = self.facts
        has_steps = self._consumer.has_steps
        self.has_changed = True
        is_recycled = id(part) in self.shared or after == [0] or is_view(part)
        if id(part) in self._held and (is_recycled or has_steps):
            is_added = not is_recycled and has_new_values(part, before, after)
            raise self._make_missed_error() if is_added else self._make_held_error(part)
        if is_recycled or self._is_forgiven:
            return
        if not has_steps:
            if not facts.can_complete and len(self.suspects) < SUSPECTS_MAX:
                self.suspects[id(part)] = part
            return
        # A call such as ``close`` can overwrite attributes, but it does not make anything longer.
        is_added = (has_new_values if facts.assigns else has_grown)(part, before, after)
        if not is_added or facts.has_own_use or not self._is_read(part, before, after):
            return
        if facts.can_complete:
            raise self._make_missed_error()
        if len(self.suspects) < SUSPECTS_MAX:
            self.suspects[id(part)] = part

    def _is_read(self, part: Any, before: Content, after: Content) -> bool:
        """Return whether the steps can read the changed content of an object."""
        row = without_place(self._owners.get(id(part)))
        kind: Any = type(row)
        is_dict = kind is dict
        if not (is_dict or has_plain_attributes(kind)):
            return True
        fields = row if is_dict else dict(ChainMap(*attributes_and_slots(row)))
        columns = self._consumer.find_columns(is_dict)
        # A method or a property can read any attribute.
        if columns is None or not (is_dict or columns <= fields.keys()):
            return True
        if part is row:
            return not columns.isdisjoint(list_changed_keys(before, after))
        return id(part) in outline_parts([fields.get(name) for name in columns])

    def _make_missed_error(self) -> FunctionError:
        return _make_error(
            f"{self._name} changes an item after yielding it. The following steps have already "
            "read the item by then, as in a nested loop, so they would miss the change. Yield each "
            "item when it is complete, or return a list of the items. If the change is not meant "
            "for the steps, yield a copy"
        )

    def _make_held_error(self, part: Any) -> FunctionError:
        copy = "copy.deepcopy(item)"
        if type(part) is GROUP:
            copy = "list(group)"
        elif hasattr(type(part), "__next__") or type(part) is memoryview:
            copy = "a list or the bytes of its content"
        return _make_error(
            f"{self._name} changes an object of type {type(part).__name__} after yielding it. A "
            "later step or the result holds the items, so it would get that object in its last "
            f"state. Yield a copy, such as {copy}, or convert the item in the next map"
        )


def _estimate_bytes(parts: Parts) -> int:
    total = 0
    for part, content in parts.values():
        kind: Any = type(part)
        # A resource, a view or a library's object can keep any amount of memory alive.
        if kind is not dict and (not is_plain(kind) or is_view(part) or hasattr(kind, "__del__")):
            return WINDOW_BYTES_MAX // 2
        total += sys.getsizeof(part, 0) + sum(map(sys.getsizeof, content, repeat(0)))
    return total


def _make_error(text: str) -> FunctionError:
    return reject_result(FunctionError(text))
