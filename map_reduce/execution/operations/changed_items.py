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
from contextlib import suppress
from itertools import chain, groupby, islice
from types import GeneratorType
from typing import Any

from map_reduce.analysis.generator_code import GeneratorFacts, find_facts
from map_reduce.execution.operations.item_window import WATCHED_ITEMS_MAX, ItemWindow, Verdict
from map_reduce.execution.operations.outlines import (
    DEEP_OBJECTS_MAX,
    GROUP,
    Parts,
    has_identity,
    is_buffer,
    iter_changes,
    outline_parts,
)
from map_reduce.util.user_warnings import warn

ITEMS_PER_SAMPLE = 8

_READER = "the read() of a Source"

_SEQUENCE_ITERATORS: tuple[type, ...] = (type(iter([])), type(iter(())), type(iter(range(0))))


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


def warn_of_open_item(step: str) -> None:
    """Warn that a task with a limit stops before its generator can complete the last item."""
    warn(
        f"{step} can add to an item after yielding it, but take or limit stops the generator at "
        "that yield. The following steps can therefore have read an incomplete last item. Yield "
        "each item when it is complete, or return a list of the items",
        subject=f"changed items of {step}",
    )


def forget_if_reused(items: Iterator[Any], suspects: dict[int, Any]) -> Iterator[Any]:
    """Yield the items up to the first one whose id is in ``suspects``, and then clear that dict."""
    for item in items:
        yield item
        if id(item) in suspects:
            suspects.clear()
            return


def read_and_watch(
    items: Iterator[Any], count: int, step: str, some: list[Any] | None = None
) -> list[Any]:
    """Return the next ``count`` items, and warn if their generator destroys the first ones.

    Args:
        some: the list to append them to. After an error, it has the items before the error.
    """
    window = ItemWindow()
    some = [] if some is None else some
    end = len(some) + count
    for item in islice(items, min(count, ITEMS_PER_SAMPLE)):
        some.append(item)
        window.open_item(item)
        window.close_item()
    some += islice(items, end - len(some))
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
    """Copies the records of a ``Source`` if its reader changes them, and warns if that is too late.

    The steps get copies of the first records if the reader looks as if it could reuse them, and of
    all records once it is seen to change one. Otherwise they get the originals. The reader is never
    read ahead, because the holder needs the origin of each item. So the holder always gets copies
    of the first records::

        reader ─▶ watch_records ─▶ steps ─▶ __call__ ─▶ holder

    Attributes:
        get_record: returns the record that the steps are processing.
        copy: takes an item and its record, and returns a copy, or the item if that is impossible.
        is_known_to_steps: returns whether the steps also have an object in their own variables.
        constants: the objects that several of the first records contain, and that have not changed.
    """

    def __init__(self) -> None:
        self.get_record: Callable[[], Any] = lambda: None
        self.copy: Callable[[Any, Any], Any] = lambda item, _: item
        self.is_known_to_steps: Callable[[Any], bool] = lambda part: False
        self.start_part()

    def start_part(self) -> None:
        """Forget all earlier records, because the reader is called for another part."""
        self.constants: list[Any] = []
        self._sample = ItemWindow()
        self._is_sampling = False
        self._is_copy = False
        self._items_to_inspect = ITEMS_PER_SAMPLE
        self._record_parts: Parts | None = None
        # Whether the holder has received a copy of a record's object, or such an object itself.
        self._has_copies = False
        self._has_originals = False
        # The objects that the reader has added to. That is no mistake if it yields one again.
        self._grown: dict[int, Any] = {}

    def __call__(self, items: Iterable[Any]) -> Iterator[Any]:
        """Yield the items for the holder."""
        for item in items:
            if self._is_sampling or self._items_to_inspect:
                yield self.protect(item, self.get_record())
            else:
                yield item

    def protect(self, item: Any, record: Any) -> Any:
        """Return an item that the reader cannot change, if that is necessary and possible."""
        if not (self._is_sampling or self._items_to_inspect):
            return item
        self._items_to_inspect = max(0, self._items_to_inspect - 1)
        if not (held := self._list_common_objects(item, record)):
            return item
        if self._is_copy:
            self._has_copies = True
            return item
        if self._is_sampling and (copy := self.copy(item, record)) is not item:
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
        """Return the records or copies. The steps must finish each before they take the next."""
        return chain.from_iterable(self._iter_runs(records))

    def _iter_runs(self, records: Iterator[Any]) -> Iterator[Iterable[Any]]:
        self._is_sampling = True
        self._sample = ItemWindow()
        # A copy is also needed if only private state changes, although that is no cause to warn.
        hidden: Parts = {}
        latest: Parts = {}
        facts = GeneratorFacts()
        has_changed = False
        for number, record in enumerate(islice(records, ITEMS_PER_SAMPLE)):
            self._sample.open_item(record)
            if not latest:
                facts = find_facts(records)
                # A record that cannot be copied can be large or a resource, so it is not kept.
                has_changed |= self._check(self._sample, facts)
                self._sample = self._sample if has_changed else self._sample.start_next()
            has_changed = has_changed or any(iter_changes(latest, is_deep=True))
            self._record_parts = None
            copy = self.copy(record, record)
            is_suspect = has_changed or self._can_be_reused(record, facts, is_first=not number)
            self._is_copy = is_suspect and copy is not record
            yield (copy if self._is_copy else record,)
            self._sample.close_item()
            latest = {} if copy is record else outline_parts(record, is_deep=True)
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
        self._is_copy = False
        # From here on, the holder gets the originals unless a change is known.
        self._has_originals |= self._has_copies and not has_changed
        records = chain(following, records)
        if facts.can_change and not has_changed:
            records = chain(self._check_each(records, sample.start_next(), facts), records)
        # The checks become rarer, because a reader that reuses a buffer usually does so early.
        length = ITEMS_PER_SAMPLE
        following = [*islice(records, 1)]
        while following and not has_changed:
            yield chain(following, islice(records, length))
            length *= 2
            following = [*islice(records, 1)]
            if has_changed := any(iter_changes(hidden, is_deep=True)):
                self._check(sample, facts)
        yield map(self._copy_record, self._watch_grown(chain(following, records)))
        if self._grown:
            warn_of_missed_change(_READER, Verdict.COMPLETED)

    def _can_be_reused(self, record: Any, facts: GeneratorFacts, *, is_first: bool) -> bool:
        """Return whether the reader looks as if it could change a record, before that is seen."""
        parts = [part for part, _ in outline_parts(record).values()]
        kinds = {*map(type, parts)}
        # Compiled code can overwrite an array, whatever the reader's own code does.
        if facts.can_change or facts.is_opaque or any(map(is_buffer, kinds)):
            return True
        # From the second record on, the comparison shows whether a function returns one object.
        if not (facts.calls_kept or (is_first and facts.yields_results)):
            return False
        # Reuse is unlikely here, so do not copy a record if a step could notice that with ``is``.
        return not (any(map(has_identity, kinds)) or any(map(self.is_known_to_steps, parts)))

    def _watch_grown(self, records: Iterator[Any]) -> Iterator[Any]:
        return chain(forget_if_reused(records, self._grown), records) if self._grown else records

    def _copy_record(self, record: Any) -> Any:
        copy = self.copy(record, record)
        self._is_copy = copy is not record
        return copy

    def _check_each(
        self, records: Iterator[Any], window: ItemWindow, facts: GeneratorFacts
    ) -> Iterator[Any]:
        """Yield the next records, and check each one as soon as the reader has continued."""
        for record in islice(records, None if facts.can_complete else WATCHED_ITEMS_MAX):
            window.open_item(record)
            if self._check(window, facts):
                rest = self._watch_grown(chain([record], records))
                yield from map(self._copy_record, rest) if window.lost else rest
                return
            window = window.start_next()
            yield record
            window.close_item()
        self._check(window, facts)

    def _check(self, window: ItemWindow, facts: GeneratorFacts) -> bool:
        """Return whether the reader has changed the window's records, and warn if that matters."""
        verdict = window.judge(facts.accumulates)
        self._warn_of_lost(window)
        if verdict in (Verdict.COMPLETED, Verdict.UNCLEAR) and not facts.recycles:
            if window.grown and not facts.can_complete:
                self._grown |= window.grown
            else:
                warn_of_missed_change(_READER, verdict)
        return verdict is not Verdict.UNCHANGED

    def _warn_of_lost(self, window: ItemWindow) -> None:
        if window.lost and self._has_originals:
            _warn_of_held_object(next(iter(window.lost.values())))


def _is_stream(part: Any) -> bool:
    """Return whether an object gives access to data that its reader owns."""
    kind = type(part)
    if issubclass(kind, io.BytesIO | io.StringIO) or kind in _SEQUENCE_ITERATORS:
        return False
    # A view that has been released raises ValueError.
    with suppress(ValueError):
        if kind is memoryview and type(part.obj) is bytes:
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
