"""Chooses the number of items in each batch of a loop."""

from __future__ import annotations

import math

from map_reduce.client.inputs.items.chunking import CHUNK_BYTES_TARGET
from map_reduce.scheduling.loops.ledger import ItemOutcomes

BATCH_S_MIN = 0.08
"""Minimum target duration of a batch, which itself costs about 5 ms of processor time."""

BATCH_S_MAX = 0.25
"""Maximum target duration of a batch, because a long batch delays its first results."""

BATCH_SHARE = 0.25
"""Target duration of a batch, as a share of the loop's time so far."""

HANDOVER_S = 0.002
"""About how long it takes to get a small batch to a worker and back."""

LAST_SHARE_S = 0.02
"""Remaining work per worker below which further batches cost more than an uneven end."""

GROWTH = 8
"""A batch can be larger than the largest finished batch by at most this factor."""

ITEMS_MAX = 1 << 17
"""Maximum number of items in a batch. The numbers of all skipped ones must fit into a message."""

MEMORY = 0.5
"""The weight of all earlier batches beside the latest one."""


def choose_batch_s(elapsed_s: float) -> float:
    """Return how long a batch should take: a share of the loop's time so far, within bounds."""
    return min(max(BATCH_S_MIN, BATCH_SHARE * elapsed_s), BATCH_S_MAX)


class _RecentMean:
    """A moving average per item, in which recent batches weigh most."""

    def __init__(self) -> None:
        self.value = 0.0
        self._amount = 0.0
        self._items = 0.0

    def add(self, amount: float, items: int) -> None:
        self._amount = MEMORY * self._amount + amount
        self._items = MEMORY * self._items + items
        self.value = self._amount / self._items


class BatchPacer:
    """Chooses batch sizes from the measured time and size of earlier items.

    Slow or large items go singly, and quick ones in batches. Until a result has shown their speed,
    items count as slow.
    """

    def __init__(self) -> None:
        self._items_max = 1
        self._work_s = _RecentMean()
        self._read_s = _RecentMean()
        self._item_bytes = _RecentMean()
        self._result_bytes = _RecentMean()

    @property
    def item_s(self) -> float:
        """The expected time of an item in its worker; 0 if it is unknown."""
        return self._work_s.value

    def size(self, batch_s: float) -> int:
        """Return the number of items in a batch that takes about ``batch_s`` seconds."""
        # Reading counts too: with a slow input, the first item would wait for its batch to fill.
        slower_s = max(self._work_s.value, self._read_s.value, 1e-9)
        in_time = batch_s / slower_s
        larger_bytes = max(self._item_bytes.value, self._result_bytes.value, 1.0)
        fitting = CHUNK_BYTES_TARGET / larger_bytes
        return max(1, int(min(self._items_max, in_time, fitting, ITEMS_MAX)))

    def share(self, items: int, slots: int) -> int:
        """Return how many of a map's remaining items each slot gets next. Half of them are kept
        for the slots that end first, unless they are quick."""
        even = -(-items // slots)  # rounded up
        if even > self.size(LAST_SHARE_S):
            return even // 2
        # The script hands batches over one by one. With this size, that takes as long as one of
        # them runs, so further slots would only delay the end.
        # It solves: items / size * HANDOVER_S == size * item_s.
        balanced = int(math.sqrt(items * HANDOVER_S / (self.item_s or math.inf)))
        size = max(even, balanced)
        return items if 2 * (items - size) < size else size  # a small rest is not worth a batch

    def note_sent(self, items: int, size_bytes: int, read_s: float = 0.0) -> None:
        """Note a batch, and how long it took to get its items."""
        self._read_s.add(read_s, items)
        self._item_bytes.add(size_bytes, items)

    def note_outcomes(self, outcomes: ItemOutcomes) -> None:
        items = outcomes.end - outcomes.first
        # Grow step by step, because a few quick items say little about the later ones.
        self._items_max = max(self._items_max, GROWTH * items)
        self._work_s.add(outcomes.wall_s, items)
        self._result_bytes.add(len(outcomes.results), items)
