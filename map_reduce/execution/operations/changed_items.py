"""Protects held items from a generator that changes them after ``yield``, or else warns.

A file, a batch or a shuffle receives an item some time after its generator has continued. The
item's content is lost by then in three cases:

- The generator yields the same object again, with other content.
- The generator empties the object, as in ``element.clear()``.
- The object is a group of ``itertools.groupby``, which ends when the next group starts.

A step that does not hold its items, such as ``map``, has the opposite problem. It is not affected
by these changes, but it misses anything that the generator adds later (``step_runner.py``).
"""

from __future__ import annotations

import io
import mmap
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, groupby, islice
from types import GeneratorType
from typing import Any

from map_reduce.execution.operations.item_window import ItemWindow, Verdict
from map_reduce.execution.operations.outlines import (
    DEEP_OBJECTS_MAX,
    GROUP,
    Parts,
    iter_changes,
    outline_parts,
)
from map_reduce.util.generator_code import GeneratorFacts
from map_reduce.util.user_warnings import warn

ITEMS_PER_SAMPLE = 8


def warn_of_lost_object(step: str, lost: Any) -> None:
    """Warn that the holder has an object which the generator has reused or emptied."""
    remedy = "list(group)" if type(lost) is GROUP else "copy.deepcopy(item)"
    warn(
        f"{step} changes an object of type {type(lost).__name__} after yielding it. "
        "A later step or the result has to hold the items, so it gets that object in its last "
        f"state. Yield a copy, such as {remedy}",
        subject=f"changed items of {step}",
    )


def warn_of_missed_change(step: str, verdict: Verdict) -> None:
    """Warn that the steps have read an item before the generator changed it."""
    action = "adds to" if verdict is Verdict.COMPLETED else "changes"
    warn(
        f"{step} {action} an item after yielding it. The following steps have already read the "
        "item by then, as in a nested loop. If they need the change, yield each item when it is "
        "complete, or return a list of the items",
        subject=f"changed items of {step}",
    )


def read_and_watch(items: Iterator[Any], count: int, step: str) -> list[Any]:
    """Return the next ``count`` items, and warn if their generator destroys the first ones."""
    window = ItemWindow()
    some = []
    for item in islice(items, min(count, ITEMS_PER_SAMPLE)):
        some.append(item)
        window.open_item(item)
        window.close_item()
    some += islice(items, count - len(some))
    # A shared object that changes only after the sample is not known to be reused.
    window.shared.clear()
    window.judge(accumulates=False)
    if window.lost:
        warn_of_lost_object(step, next(iter(window.lost.values())))
    return some


def watch_generator(result: Any, step: str) -> Any:
    """Check the first items of a generator that the caller will turn into a list.

    Returns an iterator over all of its items. Any other result is returned unchanged.
    """
    if type(result) not in (GeneratorType, groupby):
        return result
    return chain(read_and_watch(result, ITEMS_PER_SAMPLE, step), result)


class HeldItemWatch:
    """Gives the holder copies of its items, for as long as a ``Source`` might change its records.

    The reader is never read ahead, because the holder needs the origin of each item. So the first
    items are copied before the watch can know whether that is necessary::

        reader ─▶ watch_records ─▶ steps ─▶ __call__ ─▶ holder

    Attributes:
        get_record: returns the record that the steps are processing.
        copy: takes an item and its record, and returns a copy, or the item if that is impossible.
        constants: the objects that several of the first records contain, and that have not changed.
    """

    def __init__(self) -> None:
        self.get_record: Callable[[], Any] = lambda: None
        self.copy: Callable[[Any, Any], Any] = lambda item, _: item
        self.constants: list[Any] = []
        self._sample = ItemWindow()
        self._is_sampling = False
        self._is_copying = False
        self._items_to_inspect = ITEMS_PER_SAMPLE
        self._record_parts: Parts | None = None
        # Whether the holder has received a copy of a record's object, or such an object itself.
        self._has_copies = False
        self._has_originals = False

    def __call__(self, items: Iterable[Any]) -> Iterator[Any]:
        """Yield the items for the holder."""
        for item in items:
            if self._is_copying or self._items_to_inspect:
                yield self.protect(item, self.get_record())
            else:
                yield item

    def protect(self, item: Any, record: Any) -> Any:
        """Return an item that the reader cannot change, if that is necessary and possible."""
        if not (self._is_sampling or self._items_to_inspect):
            return self.copy(item, record) if self._is_copying else item
        self._items_to_inspect = max(0, self._items_to_inspect - 1)
        if not (held := self._list_common_objects(item, record)):
            return item
        if self._is_copying and (copy := self.copy(item, record)) is not item:
            self._has_copies = True
            return copy
        self._has_originals = True
        if (stream := next(filter(_is_stream, held), None)) is not None:
            _warn_of_held_stream(stream)
        self._warn_of_lost(self._sample)
        return item

    def _list_common_objects(self, item: Any, record: Any) -> list[Any]:
        """Return the mutable objects of an item that can belong to a record."""
        own = outline_parts(item, is_deep=True)
        if item is record or not own:
            return [part for part, _ in own.values()]
        # A step can turn one record into very many items.
        if self._record_parts is None or not self._is_sampling:
            self._record_parts = outline_parts(record, is_deep=True)
        parts = self._record_parts
        is_partial = max(len(own), len(parts)) > DEEP_OBJECTS_MAX // 2
        return [part for key, (part, _) in own.items() if is_partial or key in parts]

    def watch_records(self, records: Iterator[Any]) -> Iterator[Any]:
        """Return the same records. The steps must finish each one before they take the next."""
        return chain.from_iterable(self._iter_runs(records))

    def _iter_runs(self, records: Iterator[Any]) -> Iterator[Iterable[Any]]:
        self._is_sampling = True
        self._is_copying = True
        self._sample = ItemWindow()
        # A copy is also needed if only private state changes, although that is no cause to warn.
        hidden: Parts = {}
        latest: Parts = {}
        facts = GeneratorFacts()
        has_changed = False
        for record in islice(records, ITEMS_PER_SAMPLE):
            self._sample.open_item(record)
            if not latest:
                facts = facts.extend(records)
                # A record that cannot be copied can be large or a resource, so it is not kept.
                has_changed |= self._check(self._sample, facts)
                self._sample = self._sample if has_changed else self._sample.start_next()
            has_changed = has_changed or any(iter_changes(latest, is_deep=True))
            self._record_parts = None
            yield (record,)
            self._sample.close_item()
            is_copyable = self.copy(record, record) is not record
            latest = outline_parts(record, is_deep=True) if is_copyable else {}
            hidden = latest | hidden
            shared = self._sample.shared.items()
            self.constants = [part for key, part in shared if key not in self._sample.lost]
        sample = self._sample
        following = [*islice(records, 1)]
        for record in following:
            sample.open_item(record)
        has_changed |= self._check(sample, facts) or any(iter_changes(hidden, is_deep=True))
        if not (hidden or has_changed):
            sample = self._sample = sample.start_next()
        self._is_sampling = False
        self._is_copying = has_changed and (self._has_copies or not self._has_originals)
        # From here on, the holder gets the originals unless a change is known.
        self._has_originals |= self._has_copies and not has_changed
        records = chain(following, records)
        if facts.can_change and not (sample.lost or sample.grown):
            records = self._check_each(records, sample.start_next(), facts)
        # The checks become rarer, because a reader that reuses a buffer usually does so early.
        length = ITEMS_PER_SAMPLE
        while not has_changed and (following := [*islice(records, 1)]):
            yield chain(following, islice(records, length))
            length *= 2
            has_changed = self._check_late(sample, hidden, facts)
        if not has_changed:
            self._check_late(sample, hidden, facts)
        yield records

    def _check_late(self, sample: ItemWindow, hidden: Parts, facts: GeneratorFacts) -> bool:
        """Return whether the first records have changed by now. If so, start to copy."""
        if not any(iter_changes(hidden, is_deep=True)):
            return False
        self._check(sample, facts)
        self._is_copying |= self._has_copies or not self._has_originals
        return True

    def _check_each(
        self, records: Iterator[Any], window: ItemWindow, facts: GeneratorFacts
    ) -> Iterator[Any]:
        """Yield the records, and check each one as soon as the reader has continued."""
        for record in records:
            window.open_item(record)
            if self._check(window, facts):
                self._is_copying |= bool(window.lost)
                yield record
                yield from records
                return
            window = window.start_next()
            yield record
            window.close_item()
        self._check(window, facts)

    def _check(self, window: ItemWindow, facts: GeneratorFacts) -> bool:
        """Return whether the reader has changed the window's records, and warn if that matters."""
        verdict = window.judge(facts.accumulates)
        self._warn_of_lost(window)
        if verdict in (Verdict.COMPLETED, Verdict.UNCLEAR):
            warn_of_missed_change("the read() of a Source", verdict)
        return verdict is not Verdict.UNCHANGED

    def _warn_of_lost(self, window: ItemWindow) -> None:
        if window.lost and self._has_originals:
            _warn_of_held_object(next(iter(window.lost.values())))


def _is_stream(part: Any) -> bool:
    """Return whether an object gives access to data that its reader owns."""
    kind = type(part)
    if issubclass(kind, io.BytesIO | io.StringIO):
        return False
    return issubclass(kind, memoryview | mmap.mmap) or hasattr(kind, "__next__")


def _warn_of_held_stream(stream: Any) -> None:
    warn(
        f"a later step or the result holds a record with a stream or a view, of type "
        f"{type(stream).__name__}. The Source's read() continues meanwhile, so that content can be "
        "gone. Read the content in read(), or in the first map",
        subject="changed items of a Source",
    )


def _warn_of_held_object(changed: Any) -> None:
    warn(
        f"an object of type {type(changed).__name__} changes while a later step or the "
        "result holds it, which then gets its last state. If the Source's read() reuses or "
        "clears its records, yield copies, or convert them in the first map",
        subject="changed items of a Source",
    )
