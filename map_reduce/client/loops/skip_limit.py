"""Counts the items that a loop skips, and finds the first one that exceeds the limit."""

from __future__ import annotations

from map_reduce.client.loops.feeder import Outcomes
from map_reduce.job import Skip
from map_reduce.messages.tally import BAD_RECORDS_SHOWN_MAX, EQUAL_ITEM_ERROR, BadRecord
from map_reduce.messages.work import Failure
from map_reduce.scheduling.jobs.job_failures import make_skip_limit_failure
from map_reduce.util.plurals import format_count

ASSUMED_ITEMS_MIN = 4096
"""Minimum item count assumed for a fractional skip limit while the input's length is unknown.

A fraction of only a few items would be meaningless.
"""

ASSUMED_LENGTH_FACTOR = 4
"""Factor by which the number of items seen so far is multiplied to estimate an unknown length."""


class SkipLimit:
    """Applies ``on_bad_record`` to a loop's outcomes, in the order in which they are yielded.

    With ``dedupe``, a fractional limit applies separately to the failed items and to their
    duplicates.

    Attributes:
        length: the total number of items, or None while it is unknown.
    """

    def __init__(self, skip: Skip, length: int | None) -> None:
        self.length = length
        self._skip = skip
        self._items = self._skipped = self._equal_skipped = 0
        self._examples: list[BadRecord] = []

    def count(self, outcomes: Outcomes, has_default: bool) -> int | None:
        """Count the skipped items in ``outcomes``, and check them against the limit.

        Return None if the limit is not exceeded. Otherwise, return the number of results in
        ``outcomes`` that precede the item that exceeds it.
        """
        before = self._skipped
        self._items += outcomes.end - outcomes.first
        if self._skip.share is not None and any(
            bad.kind == EQUAL_ITEM_ERROR for bad in outcomes.bad
        ):
            before = self._equal_skipped
            self._equal_skipped += 1
        else:
            self._skipped += len(outcomes.left_out)
        self._examples += outcomes.bad[: BAD_RECORDS_SHOWN_MAX - len(self._examples)]
        if not self.is_exceeded:
            return None
        allowed = self._max_allowed_skips() - before
        absent = 0 if has_default else allowed
        return outcomes.left_out[allowed] - outcomes.first - absent if allowed >= 0 else 0

    @property
    def is_exceeded(self) -> bool:
        return max(self._skipped, self._equal_skipped) > self._max_allowed_skips()

    def describe(self) -> Failure:
        """Return the failure to report when the skip limit is exceeded."""
        if self._skip.share is None:
            many = f"{format_count(self._skipped, 'record')} cannot be processed"
            return make_skip_limit_failure(
                f"{many}, and at most {self._skip.up_to} may be", self._examples
            )
        skipped = self._skipped + self._equal_skipped
        total = self.length or self._items
        part = f"{skipped} of {total} records ({100 * skipped / total:.3g} %)"
        allowed = f"at most {100 * self._skip.share:g} % may be"
        return make_skip_limit_failure(f"{part} cannot be processed, and {allowed}", self._examples)

    def _max_allowed_skips(self) -> int:
        if self._skip.share is None:
            return self._items if self._skip.up_to is None else self._skip.up_to
        total = self.length or max(ASSUMED_ITEMS_MIN, ASSUMED_LENGTH_FACTOR * self._items)
        return int(self._skip.share * total)
