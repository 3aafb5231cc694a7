"""Defines the stand-in for a user's function whose calls the library manages."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from map_reduce.calls import Retry
from map_reduce.counters import counter
from map_reduce.errors import FunctionError
from map_reduce.execution.placed import without_place

if TYPE_CHECKING:
    from map_reduce.execution.seeding import Seeder

ITEMS, MISSING_ITEMS = "items of the estimate", "missing items of the estimate"
"""The counters of a dry stage."""


class NotCalled(NamedTuple):
    """The result of a record in a dry stage, if the function would be called with ``item``."""

    item: Any


class FailedItem(NamedTuple):
    """Stands among the results of a batch for an item that has none
    (``execution/skipping/batch_search.py``)."""

    error: BaseException


class ManagedFunction:
    """Takes the place of the user's function at the beginning of a task's map function.

    The real calls run ahead of the map loop, one for each record of the split. When the loop
    reaches a record, this returns the result of its call or raises its error. So everything that
    follows sees a sequential run.

    Args:
        spreads: whether each record is a tuple of the function's arguments.
        per_item: whether each record is a batch, with one result for each of its items.
        fails_whole: whether such a batch is skipped as a whole if one of its items is bad.
        has_version: whether its step has a version.
        dedupes: whether equal items are meant to share an answer.
        seeder: seeds the calls, if the job has a seed.
        stand_in: if given, no call is made, and this returns the results that are not stored.
        is_dry: whether no call is made.
        pick: returns the part of a record that the function gets.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        retry: Retry | None,
        *,
        spreads: bool = False,
        per_item: bool = False,
        fails_whole: bool = False,
        has_version: bool = False,
        dedupes: bool = False,
        seeder: Seeder | None = None,
        stand_in: Callable[[], Any] | None = None,
        is_dry: bool = False,
        pick: Callable[[Any], Any] = lambda record: record,
    ) -> None:
        self.function = function
        self.retry = retry
        self.spreads = spreads
        self.per_item = per_item
        self.fails_whole = fails_whole
        self.has_version = has_version
        self.dedupes = dedupes
        self.seeder = seeder
        self.stand_in = stand_in
        self.is_dry = is_dry
        self.pick = pick
        self.take_result: Callable[[], Any] | None = None  # set while an attempt runs
        self.skip_item: Callable[[list[Any], BaseException], bool] = lambda *_: False

    def __call__(self, record: Any) -> Any:
        assert self.take_result is not None, "its stage has no limits for calls"
        if type(result := self.take_result()) is NotCalled:
            raise FunctionError("a result was removed from the cache during estimate(); try again")
        if self.per_item:
            for item, own in zip(record, result, strict=True):
                # As a batch of its own, the item can be replayed.
                if type(own) is FailedItem and not self.skip_item([item], own.error):
                    raise own.error
        return result

    def needs_call(self, is_batch: bool, record: Any) -> bool:
        """Count the items of a record of a dry stage, and say whether it needs a call."""
        assert self.take_result is not None
        counter(ITEMS).add(len(without_place(record)) if is_batch else 1)
        if type(result := self.take_result()) is not NotCalled:
            return False
        counter(MISSING_ITEMS).add(len(result.item) if is_batch else 1)
        return True
