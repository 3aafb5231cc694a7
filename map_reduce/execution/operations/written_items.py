"""Keeps a search for a bad record from writing items twice in the last of several batched steps.

The batches of two steps rarely end at the same item, so a search cannot resume at a position
(``skipping/checkpoints.py``). The earlier steps run again. But if the last step only writes, as to
a database, it recognizes the items of its successful batches by their digests, and omits them.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Callable
from typing import Any

from map_reduce.counters import counter, counting
from map_reduce.execution.operations.batch_history import warn_of_repeats
from map_reduce.execution.shuffle.serialization import dumps_without_consuming
from map_reduce.execution.step_failures import StepLabel

_NO_DIGEST = -1
"""Stands for an item that cannot be pickled. ``hash`` never returns this value."""


class WrittenItems:
    """The digests of the items that a step has processed in batches without results or counts."""

    def __init__(self, label: StepLabel) -> None:
        self._label = label
        self._only_writes = True
        self._recent = array("q")
        self._expected: Counter[int] = Counter()
        self._has_omitted = False

    def call(self, function: Callable[[Any], Any], batch: list[Any]) -> Any:
        """Call the step's function with those items of the batch that it has not written yet."""
        if not self._only_writes:
            return function(batch)
        # Take the digests first, because the function can change the items.
        digests = [*map(_digest, batch)]
        if self._expected:
            pairs = zip(batch, digests, strict=True)
            new = [(item, digest) for item, digest in pairs if not self._take(digest)]
            batch = [item for item, _ in new]
            digests = [digest for _, digest in new]
        with counting() as amounts:
            results = function(batch) if batch else []
        for name, amount in amounts.items():
            counter(name).add(amount)
        # A bad record's counts must be discarded like its results, which requires a repeat.
        self._only_writes = type(results) is list and not results and not amounts
        if self._only_writes:
            self._recent.extend(digests)
        return results

    def _take(self, digest: int) -> bool:
        if digest == _NO_DIGEST or not self._expected[digest]:
            return False
        self._expected[digest] -= 1
        self._has_omitted = True
        self._recent.append(digest)
        return True

    @property
    def has_written(self) -> bool:
        """Whether the step returns nothing, and has written items since the last commit."""
        return self._only_writes and bool(self._recent)

    def can_omit(self, label: StepLabel) -> bool:
        """Return whether this is the tracked step, and its recent items can be recognized."""
        return label == self._label and self._only_writes and _NO_DIGEST not in self._recent

    def commit(self) -> None:
        """Forget the recently written items, because their records will not be mapped again."""
        del self._recent[:]

    def roll_back(self) -> None:
        """Omit the recently written items when they are received again."""
        self._expected.update(self._recent)
        self.commit()

    def end_search(self) -> None:
        """Stop omitting items, because equal items of later records are new."""
        # A bad record's items need not be received again. But if no item was recognized, the
        # earlier steps produce different items each time.
        if self._expected.total() and not (self._has_omitted and self._only_writes):
            warn_of_repeats([self._label])
        self._expected.clear()
        self._has_omitted = False


def _digest(item: Any) -> int:
    try:
        return hash(dumps_without_consuming(item))
    except Exception:  # noqa: BLE001  a user's __reduce__ can raise anything
        return _NO_DIGEST
