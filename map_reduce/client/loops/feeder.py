"""Reads the input of a ``server.map``, and defines the interface for sending it to workers.

``batch_feeder.py`` implements that interface for batches, and ``call_feeder.py`` for loops with
call limits.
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
"""Memory size at which a read stops early.

The number of items to read is based on earlier items, which may have been smaller.
"""

READ_S_MAX = 0.3
"""Time after which a read stops early because the input has become slow."""

SINGLE_ITEMS = 16
"""Number of initial items that each get their own batch if ``start_singly`` is set."""

COLLECTION_STRIDE_MAX = 1021
"""Maximum stride for sampling item sizes in a collection, which is in memory anyway."""

UNPICKLED_FACTOR = 4
"""Approximate ratio of an object's size in memory to the size of its pickle."""


class LoopInput:
    """Reads the input items of a loop.

    An exception from the input stops the reading. It is stored in ``error``, to be raised after the
    results of the earlier items have been yielded.

    Args:
        items: the items. They can be snapshots, which must be passed to ``restore``
            (``inputs/items/snapshots.py``).
        start_singly: whether each of the first items must be pickled before the next is read.

    Attributes:
        length: the number of items, or None if it is unknown.
        can_change: whether reading an item could modify an earlier one.
        count: the number of items read so far.
        is_awaited: whether :meth:`can_read` has returned False and ``on_readable`` is pending.
        on_readable: called, from any thread, when :meth:`can_read` should be tried again.
        on_end: called with ``count`` after the last result, unless there was an error.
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
        self.on_readable: Callable[[], None] = lambda: None
        self.on_end: Callable[[int], None] = lambda _: None
        # chain() never advances the user's iterator again once it is exhausted.
        self._items = chain(items)
        self._start_singly = start_singly
        # The items that the current or next read will return.
        self._batch: list[Any] = []
        # Holds one reference to the iterator for each item that is still to be read.
        # See _append_items().
        self._pending_reads: list[Iterator[Any]] = []
        self._since_s = math.inf  # start time of the current read

    @property
    def must_send_individually(self) -> bool:
        """Whether the next item must be sent before another one is read."""
        return self._start_singly and self.count < SINGLE_ITEMS

    def is_empty(self) -> bool:
        """Return whether the input has no items. Call this before the first :meth:`read`."""
        # The item stays in the batch, so the next read returns it and counts it.
        self._batch = self.read(1)
        self.count = 0
        return not self._batch

    def peek(self) -> Any:
        """Return the first item, which :meth:`is_empty` has already read."""
        return self._batch[0]

    def can_read(self) -> bool:
        """Return whether :meth:`read` would return an item or detect the end of the input.

        Call this only after all previously read items have been sent.
        """
        return self.has_more

    def read(self, size: int) -> list[Any]:
        """Return up to ``size`` items, or fewer if the input ends or they are large or slow."""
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
        """Extend ``items`` to ``size`` items. For speed, only one item per stride is measured."""
        meter = SizeMeter(STRIDE_MAX if self.can_change else COLLECTION_STRIDE_MAX)
        while size - len(items) > meter.stride:
            if not self._append_items(items, meter.stride):
                return
            meter.add(items[-1])
            if meter.size_bytes > READ_BYTES_MAX:
                return
        self._append_items(items, size - len(items))

    def _append_items(self, items: list[Any], count: int) -> bool:
        """Append ``count`` items. Return False if the input ends or the read is interrupted."""
        end = len(items) + count
        if self.can_change:
            # map() reads the items without a Python-level loop. It iterates over a list, so
            # interrupt_slow_read() can stop it after any item by clearing that list from another
            # thread.
            turns: list[Iterator[Any]] = [self._items] * count
            self._pending_reads = turns
            items += map(next, turns)
            if not turns:
                return False
        else:
            items += islice(self._items, count)
        self.has_more = len(items) == end
        return self.has_more

    @property
    def reading_s(self) -> float:
        """Elapsed time of the current :meth:`read`, or 0 if none is running. Thread-safe."""
        return max(0.0, time.monotonic() - self._since_s)

    @property
    def current_item_count(self) -> int:
        """The number of items read, including those of a :meth:`read` in progress. Thread-safe."""
        return self.count + len(self._batch)

    def interrupt_slow_read(self) -> None:
        """Stop an overlong :meth:`read` after its current item. Can be called from any thread."""
        # Get the list before checking the time, so that it cannot belong to a later read.
        turns = self._pending_reads
        if self.reading_s > READ_S_MAX:
            turns.clear()

    def close(self) -> None:
        """Stop reading. The user's iterator is left open."""

    def truncate_at(self, number: int, error: Exception) -> None:
        """Truncate the input before item ``number``, which could not be sent due to ``error``."""
        self.count = number
        self.has_more = False
        self.error = error


class ReusedResults(NamedTuple):
    """Cached results for the items ``first`` to ``end - 1``.

    Attributes:
        size_bytes: the total size of the pickled results.
    """

    first: int
    end: int
    values: list[Any]
    size_bytes: int
    left_out: Sequence[int] = ()
    bad: Sequence[BadRecord] = ()

    @property
    def memory_bytes(self) -> int:
        """Approximate memory used by these results until they are consumed."""
        data_bytes = UNPICKLED_FACTOR * self.size_bytes
        return data_bytes + OUTCOMES_BYTES + RESULT_BYTES * (self.end - self.first)


Outcomes = ItemOutcomes | ReusedResults


class Feeder(Protocol):
    """Interface for sending the items of a :class:`LoopInput` to a loop's run."""

    def can_feed(self) -> bool:
        """Return whether more items are available and the run has capacity for them."""

    def feed(self) -> Iterable[Outcomes]:
        """Send the next items, and return the outcomes of any that need no worker."""

    def record_outcomes(self, outcomes: ItemOutcomes) -> Iterable[Outcomes]:
        """Record outcomes from a worker, and return the outcomes of any duplicate items."""

    def finish(self) -> None:
        """Issue the feeder's final warnings, after the run has finished."""

    def close(self) -> None:
        """Release the feeder's resources."""
