"""Copies the records of a ``Source`` whose reader reuses or clears them."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import islice
from typing import Any

from map_reduce.analysis.generator_code import GeneratorFacts
from map_reduce.errors import FunctionError
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.operations.item_watch import ItemWatch
from map_reduce.execution.operations.item_window import Consumer
from map_reduce.execution.operations.outlines import (
    DEEP_OBJECTS_MAX,
    Parts,
    has_identity,
    is_buffer,
    iter_changes,
    outline_parts,
)

FIRST_RECORDS = 8
"""Number of a part's first records, for which it is not yet known whether they are reused."""


class HeldItemWatch:
    """Copies the records of a ``Source`` if its reader changes them, and fails if that is too late.

    The steps get copies of the first records if the reader looks as if it could reuse them, and of
    all records once it is seen to change one. Otherwise they get the originals. The reader is never
    read ahead, because the holder needs the origin of each item. So the holder always gets copies
    of the first records::

        reader ─▶ watch_records ─▶ steps ─▶ __call__ ─▶ holder

    Attributes:
        get_record: returns the record that the steps are processing.
        copy: takes an item and its record, and returns a copy, or the item if that is impossible.
        is_known_to_steps: returns whether the steps also have an object in their own variables.
        find_columns: as in ``Consumer``.
        is_only_counted: whether nothing reads the records, so that no change matters.
        constants: the objects that several of the first records contain, and that have not changed.
    """

    def __init__(self) -> None:
        self.get_record: Callable[[], Any] = lambda: None
        self.copy: Callable[[Any, Any], Any] = lambda item, _: item
        self.is_known_to_steps: Callable[[Any], bool] = lambda part: False
        self.find_columns: Callable[[bool], set[Any] | None] = lambda _: None
        self.is_only_counted = False
        self.start_part()

    def start_part(self) -> None:
        """Forget all earlier records, because the reader is called for another part."""
        self.constants: list[Any] = []
        consumer = Consumer(has_steps=True, find_columns=lambda is_dict: self.find_columns(is_dict))
        self._watch = ItemWatch("the read() of a Source", consumer)
        self._is_sampling = False
        self._is_copy = False
        self._record_parts: Parts | None = None

    def __call__(self, items: Iterable[Any]) -> Iterator[Any]:
        """Yield the items for the holder."""
        for item in items:
            is_checked = self._is_sampling or self._watch.window is not None
            yield self.protect(item, self.get_record()) if is_checked else item

    def protect(self, item: Any, record: Any) -> Any:
        """Return an item for the holder, which is a copy if that is necessary and possible."""
        if self._is_sampling and not self._is_copy and self._has_common_objects(item, record):
            item = self.copy(item, record)
        self._watch.hold(item)
        return item

    def _has_common_objects(self, item: Any, record: Any) -> bool:
        """Return whether an item has a mutable object that can belong to a record."""
        own = outline_parts(item, is_deep=True)
        if item is record or not own:
            return bool(own)
        # A step can turn one record into very many items.
        if self._record_parts is None:
            self._record_parts = outline_parts(record, is_deep=True)
        parts = self._record_parts
        is_partial = max(len(own), len(parts)) > DEEP_OBJECTS_MAX // 2
        return is_partial or not own.keys().isdisjoint(parts)

    def watch_records(self, records: Iterator[Any]) -> Iterator[Any]:
        """Yield the records or copies. The steps must finish each before they take the next."""
        watch = self._watch
        try:
            if not self.is_only_counted:
                records = watch.watch(records)
            has_changed, hidden = yield from self._copy_first_records(records)
            for record in records:
                if hidden:
                    has_changed = has_changed or any(iter_changes(hidden, is_deep=True))
                    hidden = {}
                yield self.copy(record, record) if has_changed or watch.has_changed else record
        except FunctionError as error:
            raise UserCodeFailure(FunctionError, "in read", original=error) from error

    def _copy_first_records(
        self, records: Iterator[Any]
    ) -> Generator[Any, None, tuple[bool, Parts]]:
        """Yield the first records or their copies. Return whether one changed, and their state."""
        # A copy is also needed if only private state changes, although that is not an error.
        hidden: Parts = {}
        latest: Parts = {}
        has_changed = False
        self._is_sampling = True
        for number, record in enumerate(islice(records, FIRST_RECORDS)):
            window = self._watch.window
            facts = GeneratorFacts() if window is None else window.facts
            has_changed = has_changed or any(iter_changes(latest, is_deep=True))
            self._record_parts = None
            copy = self.copy(record, record)
            is_suspect = has_changed or self._can_be_reused(record, facts, is_first=not number)
            self._is_copy = is_suspect and copy is not record
            yield copy if self._is_copy else record
            # A record that cannot be copied can be large or a resource, so it is not kept.
            latest = {} if copy is record else outline_parts(record, is_deep=True)
            hidden = latest | hidden
            if window is not None:
                self.constants = [*window.shared.values()]
        self._is_sampling = False
        return has_changed, hidden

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
