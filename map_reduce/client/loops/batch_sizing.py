"""Chooses the number of items in each batch of a loop."""

from __future__ import annotations

import math

from map_reduce.client.inputs.items.chunking import CHUNK_BYTES_TARGET
from map_reduce.scheduling.loops.ledger import ItemOutcomes

BATCH_S_MIN = 0.08
"""Minimum target duration of a batch. Each batch has about 5 ms of CPU overhead."""

BATCH_S_MAX = 0.25
"""Maximum target duration of a batch, because a long batch delays its first results."""

BATCH_TIME_FRACTION = 0.25
"""Target duration of a batch, as a fraction of the loop's elapsed time."""

HANDOVER_S = 0.002
"""Approximate time to send a small batch to a worker and receive its results."""

FINAL_BATCH_S = 0.02
"""Remaining time per worker below which each worker gets at most one more batch.

More batches would cost more than the load imbalance that they prevent.
"""

GROWTH = 8
"""Maximum ratio between the size of a new batch and the largest finished batch."""

ITEMS_MAX = 1 << 17
"""Maximum number of items per batch. The indexes of all skipped items must fit in one message."""

AVERAGE_DECAY = 0.5
"""Decay factor of the moving averages: the weight of earlier batches relative to the latest."""


def choose_batch_s(elapsed_s: float) -> float:
    """Return the target duration of a batch: a fraction of the elapsed time, within bounds."""
    return min(max(BATCH_S_MIN, BATCH_TIME_FRACTION * elapsed_s), BATCH_S_MAX)


class _MovingAverage:
    """An exponential moving average per item, which gives recent batches the most weight."""

    def __init__(self) -> None:
        self.value = 0.0
        self._amount = 0.0
        self._items = 0.0

    def add(self, amount: float, items: int) -> None:
        self._amount = AVERAGE_DECAY * self._amount + amount
        self._items = AVERAGE_DECAY * self._items + items
        self.value = self._amount / self._items


class LoopBatchSizer:
    """Chooses batch sizes from the measured time and size of earlier items.

    Slow or large items are sent one at a time, and fast ones in batches. Items are assumed to be
    slow until the first result is received.
    """

    def __init__(self) -> None:
        self._items_max = 1
        self._work_s = _MovingAverage()
        self._read_s = _MovingAverage()
        self._item_bytes = _MovingAverage()
        self._result_bytes = _MovingAverage()

    @property
    def item_s(self) -> float:
        """The expected processing time per item in a worker, or 0 if it is unknown."""
        return self._work_s.value

    def is_growing(self) -> bool:
        """Return whether ``GROWTH`` still limits batches to much less than the items allow."""
        # The first items seem slower than they are, because they include the batch's fixed cost.
        return self.size(BATCH_S_MAX * GROWTH / 2) == self._items_max

    def size(self, batch_s: float) -> int:
        """Return the number of items in a batch that takes about ``batch_s`` seconds."""
        # Include the reading time. With a slow input, the first item would otherwise wait a long
        # time for its batch to fill.
        slower_s = max(self._work_s.value, self._read_s.value, 1e-9)
        items_by_time = batch_s / slower_s
        larger_bytes = max(self._item_bytes.value, self._result_bytes.value, 1.0)
        items_by_size = CHUNK_BYTES_TARGET / larger_bytes
        return max(1, int(min(self._items_max, items_by_time, items_by_size, ITEMS_MAX)))

    def share(self, items: int, slots: int) -> int:
        """Return how many of a map's remaining items to send to each slot next.

        Unless little work remains, half of the items are held back for the slots that finish first.
        """
        even = -(-items // slots)  # rounded up
        if even > self.size(FINAL_BATCH_S):
            return even // 2
        # The script dispatches batches sequentially. At this size, dispatching all of them takes as
        # long as running one, so using more slots would only delay completion. The size solves:
        # items / size * HANDOVER_S == size * item_s.
        balanced = int(math.sqrt(items * HANDOVER_S / (self.item_s or math.inf)))
        size = max(even, balanced)
        # A small remainder is not worth a separate batch.
        return items if 2 * (items - size) < size else size

    def record_sent(self, items: int, size_bytes: int, read_s: float = 0.0) -> None:
        """Record the size of a batch that was sent, and the time taken to read its items."""
        self._read_s.add(read_s, items)
        self._item_bytes.add(size_bytes, items)

    def record_outcomes(self, outcomes: ItemOutcomes) -> None:
        items = outcomes.end - outcomes.first
        # Grow gradually, because a few fast items say little about the later ones.
        self._items_max = max(self._items_max, GROWTH * items)
        self._work_s.add(outcomes.wall_s, items)
        self._result_bytes.add(len(outcomes.results), items)
