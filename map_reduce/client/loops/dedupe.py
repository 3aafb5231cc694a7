"""Lets duplicate items share one call in a loop with ``dedupe``.

The function is called only for the first occurrence. Its result is stored in a temporary file,
because a duplicate can appear at any later time. Each duplicate gets its own copy of the result.
"""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from map_reduce.execution.pipeline.equal_items import EQUAL_ITEM_FAILED, EqualItemError
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.messages.tally import BadRecord
from map_reduce.pickling import dumps
from map_reduce.scheduling.loops.ledger import ItemOutcomes

MEMORY_BYTES_MAX = 32 << 20
"""Total size of results above which they are spilled from memory to a temporary file."""

WAITING_ITEMS_MAX = 100_000
"""Maximum number of duplicates waiting for a call in progress. At this limit, reading pauses."""

_SKIPPED = BadRecord(
    "", "", f"{EqualItemError.__name__}: {EQUAL_ITEM_FAILED}", kind=EqualItemError.__name__
)


class DuplicateItemTracker:
    """Tracks the groups of equal items in a loop. A group's id is the index of its first item."""

    def __init__(self) -> None:
        self._digester = ItemDigester(with_code=True)
        self._firsts: dict[bytes, int] = {}  # item digest -> group
        self._calls: dict[int, int] = {}  # index of an item whose call is in progress -> group
        self._waiting: dict[int, list[int]] = {}  # group -> duplicates waiting for its call
        self._waiting_count = 0
        self._outcomes: dict[int, range | BadRecord] = {}  # group -> file offsets, or a failure
        self._file = tempfile.SpooledTemporaryFile(MEMORY_BYTES_MAX)  # noqa: SIM115  see close()

    @property
    def is_full(self) -> bool:
        return self._waiting_count >= WAITING_ITEMS_MAX

    def find(self, item: Any, number: int) -> int:
        """Return the id of an item's group, starting a new group if the item is the first."""
        return self._firsts.setdefault(self._digester.digest([item]), number)

    def is_group_dispatched(self, group: int) -> bool:
        """Return whether this loop has already sent one of the group's items to a worker."""
        return group in self._waiting or group in self._outcomes

    def record_call(self, group: int, number: int) -> None:
        self._calls[number] = group
        self._waiting[group] = []

    def copy(self, group: int, number: int) -> list[ItemOutcomes]:
        """Return the outcome for a duplicate whose group has already been sent to a worker.

        If the call is still in progress, return an empty list. :meth:`record_outcomes` then
        returns the outcome later.
        """
        if group in self._outcomes:
            return self._make_copies(group, [number])
        self._waiting[group].append(number)
        self._waiting_count += 1
        return []

    def record_outcomes(self, outcomes: ItemOutcomes, results: Sequence[Any]) -> list[ItemOutcomes]:
        """Store the results of calls, and return outcomes for the duplicates waiting on them."""
        remaining = iter(results)
        bad = iter(outcomes.bad)
        copies = []
        for number in range(outcomes.first, outcomes.end):
            group = self._calls.pop(number)
            if number in outcomes.left_out:
                self._outcomes[group] = replace(_SKIPPED, record=next(bad, _SKIPPED).record)
            else:
                start = self._file.seek(0, 2)
                size = self._file.write(dumps(([], [next(remaining)])))
                self._outcomes[group] = range(start, start + size)
            if waiting := self._waiting.pop(group):
                self._waiting_count -= len(waiting)
                copies += self._make_copies(group, waiting)
        return copies

    def close(self) -> None:
        self._file.close()

    def _make_copies(self, group: int, numbers: Sequence[int]) -> list[ItemOutcomes]:
        outcome = self._outcomes[group]
        if isinstance(outcome, BadRecord):
            return [
                ItemOutcomes(n, n + 1, b"", 0.0, [n], [replace(outcome, where=f"item {n}")])
                for n in numbers
            ]
        self._file.seek(outcome.start)
        pickled = self._file.read(len(outcome))
        return [ItemOutcomes(number, number + 1, pickled, 0.0) for number in numbers]
