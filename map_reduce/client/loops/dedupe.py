"""Lets duplicate items share one call in a loop with ``dedupe``.

The function is called only for the first occurrence. Its result is kept in a temporary file,
because a duplicate can arrive at any later time. Each duplicate gets its own copy of the result.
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
"""Beyond this size, the results move from memory to the file."""

WAITING_ITEMS_MAX = 100_000
"""No further item is read while this many wait for the calls of equal ones."""

_SKIPPED = BadRecord(
    "", "", f"{EqualItemError.__name__}: {EQUAL_ITEM_FAILED}", kind=EqualItemError.__name__
)


class EqualItems:
    """The groups of equal items in one loop. A group is known by the number of its first item."""

    def __init__(self) -> None:
        self._digester = ItemDigester(with_code=True)
        self._firsts: dict[bytes, int] = {}
        self._calls: dict[int, int] = {}  # the groups of the items whose calls have not ended
        self._waiting: dict[int, list[int]] = {}  # the other items of these groups
        self._waiting_count = 0
        self._outcomes: dict[int, range | BadRecord] = {}  # a place in the file, or a failure
        self._file = tempfile.SpooledTemporaryFile(MEMORY_BYTES_MAX)  # noqa: SIM115  see close()

    @property
    def is_full(self) -> bool:
        return self._waiting_count >= WAITING_ITEMS_MAX

    def find(self, item: Any, number: int) -> int:
        """Return the group of an item."""
        return self._firsts.setdefault(self._digester.digest([item]), number)

    def is_called(self, group: int) -> bool:
        """Whether this loop has sent an item of the group to a worker."""
        return group in self._waiting or group in self._outcomes

    def note_call(self, group: int, number: int) -> None:
        self._calls[number], self._waiting[group] = group, []

    def copy(self, group: int, number: int) -> list[ItemOutcomes]:
        """Return the outcome of a further item of a group that is called. If the call has not
        ended, return nothing: :meth:`note` then returns the outcome later."""
        if group in self._outcomes:
            return self._make_copies(group, [number])
        self._waiting[group].append(number)
        self._waiting_count += 1
        return []

    def note(self, outcomes: ItemOutcomes, results: Sequence[Any]) -> list[ItemOutcomes]:
        """Keep the results of calls. Returns the outcomes of the items that waited for them."""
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
