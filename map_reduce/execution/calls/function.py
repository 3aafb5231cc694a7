"""Defines the proxy for a user's function whose calls are scheduled by the library."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from map_reduce.calls import Retry
from map_reduce.counters import counter
from map_reduce.errors import FunctionError
from map_reduce.execution.seeding.placed import without_place

if TYPE_CHECKING:
    from map_reduce.execution.calls.item_changes import ChangeRule
    from map_reduce.plan.plan import CallSeeder

ITEMS, MISSING_ITEMS = "items of the estimate", "missing items of the estimate"
"""Names of a dry run's two counters: one for all items, and one for items that need a call."""


class DryRunPlaceholder(NamedTuple):
    """Placeholder result in a dry run, for a record whose ``item`` would need a call."""

    item: Any


class FailedItem(NamedTuple):
    """Placeholder for a failed item among a batch's results (see ``calls/batch_search.py``)."""

    error: BaseException


class ManagedFunction:
    """A proxy that replaces the user's function at the start of a task's map function.

    The real calls, one for each record of the split, run ahead of the map loop. When the loop
    reaches a record, the proxy returns the result of that record's call or raises its error. So all
    later steps see a sequential run.

    Args:
        spreads: whether each record is a tuple of the function's arguments.
        per_item: whether each record is a batch, with one result for each of its items.
        has_version: whether the function's step has a version.
        dedupes: whether equal items are meant to share a call result.
        changes: set if the step passes its items on, and not only the function's results.
        seeder: seeds the calls, if the job has a seed.
        stand_in: if given, the function is never called, and this supplies the uncached results.
        is_dry: whether this is a dry run, which only counts the calls that would be needed.
        pick: extracts the function's argument from a record.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        retry: Retry | None,
        *,
        spreads: bool = False,
        per_item: bool = False,
        has_version: bool = False,
        dedupes: bool = False,
        changes: ChangeRule | None = None,
        seeder: CallSeeder | None = None,
        stand_in: Callable[[], Any] | None = None,
        is_dry: bool = False,
        pick: Callable[[Any], Any] = lambda record: record,
    ) -> None:
        self.function = function
        self.retry = retry
        self.spreads = spreads
        self.per_item = per_item
        self.has_version = has_version
        self.dedupes = dedupes
        self.changes = changes
        self.seeder = seeder
        self.stand_in = stand_in
        self.is_dry = is_dry
        self.pick = pick
        # This callback is set while an attempt runs.
        self.take_result: Callable[[], Any] | None = None
        self.skip_item: Callable[[list[Any], BaseException], bool] = lambda *_: False

    def __call__(self, record: Any) -> Any:
        assert self.take_result is not None, "its stage has no limits for calls"
        if type(result := self.take_result()) is DryRunPlaceholder:
            raise FunctionError("a result was removed from the cache during estimate(); try again")
        if self.per_item:
            for item, own in zip(record, result, strict=True):
                # Wrap the item in its own batch, so that the call can be replayed.
                if type(own) is FailedItem and not self.skip_item([item], own.error):
                    raise own.error
        return result

    def needs_call(self, is_batch: bool, record: Any) -> bool:
        """Count a record's items in a dry run, and return whether the record needs a call."""
        assert self.take_result is not None
        counter(ITEMS).add(len(without_place(record)) if is_batch else 1)
        if type(result := self.take_result()) is not DryRunPlaceholder:
            return False
        counter(MISSING_ITEMS).add(len(result.item) if is_batch else 1)
        return True
