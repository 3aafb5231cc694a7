"""Reads the input of a ``server.map``, and defines how its items get to the workers.

``batch_feeder.py`` sends them in batches. ``call_feeder.py`` serves loops with limits on calls.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, NamedTuple, Protocol

from map_reduce.client.inputs.items.snapshots import PROBED_ITEMS
from map_reduce.loops.ledger import ItemOutcomes
from map_reduce.messages.tally import BadRecord


class LoopInput:
    """The items of a loop. An error ends them, and is kept until the earlier results are out.

    Args:
        start_singly: whether each of the first items must be pickled before the next is read.

    Attributes:
        length: the number of items, if it is known.
        can_change: whether reading an item could change an earlier one.
        count: the number of items that were read.
    """

    def __init__(
        self, items: Iterator[Any], length: int | None, *, start_singly: bool, can_change: bool
    ) -> None:
        self.length = length
        self.can_change = can_change
        self.count = 0
        self.has_more = True
        self.error: Exception | None = None
        self._items = items
        self._start_singly = start_singly
        self._peeked: list[Any] = []

    @property
    def must_go_singly(self) -> bool:
        """Whether the next item must be sent before another one is read."""
        return self._start_singly and self.count < PROBED_ITEMS

    def is_empty(self) -> bool:
        """Whether there is no item at all. Call this before the first :meth:`read`."""
        self._peeked = self.read(1)
        self.count = 0
        return not self._peeked

    def read(self, size: int) -> list[Any]:
        """Return the next items; fewer than ``size`` at the end."""
        items, self._peeked = self._peeked, []
        try:
            items += islice(self._items, size - len(items))
        except Exception as error:  # noqa: BLE001  the user's iterable can raise anything
            self.error = error
        self.count += len(items)
        self.has_more = len(items) == size
        return items

    def end_before(self, number: int, error: Exception) -> None:
        """Drop the items from this one on, because it cannot be sent."""
        self.count, self.has_more, self.error = number, False, error


class ReusedResults(NamedTuple):
    """The results of the items ``first`` to ``end - 1``, which the cache has had.

    Attributes:
        size_bytes: the size of their pickles.
    """

    first: int
    end: int
    values: list[Any]
    size_bytes: int
    left_out: Sequence[int] = ()
    bad: Sequence[BadRecord] = ()


Outcomes = ItemOutcomes | ReusedResults


class Feeder(Protocol):
    """Gives the items of a :class:`LoopInput` to a run."""

    def can_feed(self) -> bool:
        """Whether items are left, and the run has room for them."""

    def feed(self) -> Iterable[Outcomes]:
        """Send the next items. Returns the outcomes of those that need no worker."""

    def note(self, outcomes: ItemOutcomes) -> Iterable[Outcomes]:
        """Note outcomes from a worker. Returns those of other items that follow from them."""

    def finish(self) -> None:
        """Raise the feeder's last warnings, after the run has ended."""

    def close(self) -> None:
        """Free what the feeder holds."""
