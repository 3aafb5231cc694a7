"""Reads the input of a ``server.map``, and defines how its items get to the workers.

``batch_feeder.py`` sends them in batches. ``call_feeder.py`` handles loops with rate or concurrency
limits.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, NamedTuple, Protocol

from map_reduce.messages.tally import BadRecord
from map_reduce.scheduling.loops.ledger import OUTCOMES_BYTES, RESULT_BYTES, ItemOutcomes
from map_reduce.util.size_meter import STRIDE_MAX, SizeMeter

READ_BYTES_MAX = 16 << 20
"""Memory at which a read ends early. Its size was chosen by earlier items, which can be smaller."""

READ_S_MAX = 0.3
"""Time after which a read ends early, because the input has become slow."""

SINGLE_ITEMS = 16
"""Number of items that each get their own batch, if a loop starts singly."""

COLLECTION_STRIDE_MAX = 1021
"""Maximum distance between measured items of a collection, which is in memory anyway."""

UNPICKLED_FACTOR = 4
"""Objects take about this many times the memory of their pickles."""


class LoopInput:
    """The items of a loop. An error ends them, and is kept until the earlier results are out.

    Args:
        items: can be snapshots, which need ``restore`` (``inputs/items/snapshots.py``).
        start_singly: whether each of the first items must be pickled before the next is read.

    Attributes:
        length: the number of items, if it is known.
        can_change: whether reading an item could change an earlier one.
        count: the number of items that were read.
        is_awaited: whether :meth:`can_read` has said no, and ``on_arrival`` is still to be called.
        on_arrival: is called, in any thread, when it is worth asking again.
        on_end: is called with ``count`` after the last result, unless there is an error.
    """

    def __init__(
        self, items: Iterator[Any], length: int | None, *, start_singly: bool, can_change: bool
    ) -> None:
        self.length = length
        self.can_change = can_change
        self.count = 0
        self.has_more = True
        self.error: BaseException | None = None
        self.is_awaited = False
        self.on_arrival: Callable[[], None] = lambda: None
        self.on_end: Callable[[int], None] = lambda _: None
        self._items = chain(items)  # it asks for no item after the end
        self._start_singly = start_singly
        self._batch: list[Any] = []  # the items that the next or current read returns
        self._turns: list[Iterator[Any]] = []  # the iterator, once for each item of a stride
        self._since_s = math.inf  # when the current read began

    @property
    def must_go_singly(self) -> bool:
        """Whether the next item must be sent before another one is read."""
        return self._start_singly and self.count < SINGLE_ITEMS

    def is_empty(self) -> bool:
        """Whether there is no item at all. Call this before the first :meth:`read`."""
        # The item stays in the batch, so the next read returns it and counts it.
        self._batch = self.read(1)
        self.count = 0
        return not self._batch

    def peek(self) -> Any:
        """Return the item that :meth:`is_empty` has found."""
        return self._batch[0]

    def can_read(self) -> bool:
        """Whether :meth:`read` would return an item or find the end. Ask only after all items that
        were read have been sent."""
        return self.has_more

    def read(self, size: int) -> list[Any]:
        """Return the next items; fewer than ``size`` at the end, or if they are large or slow."""
        items = self._batch
        self._since_s = time.monotonic()
        try:
            self._fill(items, size)
        except Exception as error:  # noqa: BLE001  the user's iterable can raise anything
            self.has_more = False
            self.error = error
        self._batch = []
        self._since_s = math.inf
        self.count += len(items)
        return items

    def _fill(self, items: list[Any], size: int) -> None:
        """Extend ``items`` up to ``size``. For speed, only one item of each stride is measured."""
        meter = SizeMeter(STRIDE_MAX if self.can_change else COLLECTION_STRIDE_MAX)
        while size - len(items) > meter.stride:
            if not self._take(items, meter.stride):
                return
            meter.add(items[-1])
            if meter.size_bytes > READ_BYTES_MAX:
                return
        self._take(items, size - len(items))

    def _take(self, items: list[Any], count: int) -> bool:
        """Append ``count`` items. Returns False if the input has ended, or the read was hurried."""
        end = len(items) + count
        if self.can_change:
            # map() takes the items without a loop in Python. It goes through a list, so hurry() can
            # stop it after any item by clearing that list from another thread.
            turns: list[Iterator[Any]] = [self._items] * count
            self._turns = turns
            items += map(next, turns)
            if not turns:
                return False
        else:
            items += islice(self._items, count)
        self.has_more = len(items) == end
        return self.has_more

    @property
    def reading_s(self) -> float:
        """How long the current :meth:`read` has taken; 0 if there is none. For any thread."""
        return max(0.0, time.monotonic() - self._since_s)

    @property
    def count_so_far(self) -> int:
        """``count``, with the items that the current :meth:`read` received. For any thread."""
        return self.count + len(self._batch)

    def hurry(self) -> None:
        """If a :meth:`read` has taken too long, end it after its current item. For any thread."""
        turns = self._turns  # first, so that these are not those of a later read
        if self.reading_s > READ_S_MAX:
            turns.clear()

    def close(self) -> None:
        """Read nothing more. The user's iterator stays open."""

    def end_before(self, number: int, error: Exception) -> None:
        """Drop the items from this one on, because it cannot be sent."""
        self.count = number
        self.has_more = False
        self.error = error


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

    @property
    def memory_bytes(self) -> int:
        """About how much memory they take while they wait."""
        data_bytes = UNPICKLED_FACTOR * self.size_bytes
        return data_bytes + OUTCOMES_BYTES + RESULT_BYTES * (self.end - self.first)


Outcomes = ItemOutcomes | ReusedResults


class Feeder(Protocol):
    """Gives the items of a :class:`LoopInput` to a run."""

    def can_feed(self) -> bool:
        """Whether items are left, and the run has capacity for them."""

    def feed(self) -> Iterable[Outcomes]:
        """Send the next items. Returns the outcomes of those that need no worker."""

    def note(self, outcomes: ItemOutcomes) -> Iterable[Outcomes]:
        """Note outcomes from a worker. Returns those of other items that follow from them."""

    def finish(self) -> None:
        """Raise the feeder's last warnings, after the run has ended."""

    def close(self) -> None:
        """Free what the feeder holds."""
