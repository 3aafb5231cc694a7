"""A collector that postpones a built-in reducer's combiner until combining is worthwhile.

Combining a key's values takes as long as sending a few dozen numbers, and many tasks have fewer
values per key than that. So pairs start in a table, as in a job without a combiner. They move to
the general collector, which combines them, if keys have many or large values, or if memory runs
low.
"""

from __future__ import annotations

from map_reduce.execution.map.collectors.contract import (
    Collector,
    CollectorContext,
    EncodedSegments,
)
from map_reduce.execution.map.collectors.general import (
    PAIRS_PER_SWEEP,
    GroupCollector,
    can_combine_early,
)
from map_reduce.execution.map.collectors.ungrouped import TableCollector
from map_reduce.execution.shuffle.serialization import estimate_fitting_count
from map_reduce.execution.shuffle.tables import GroupTable

UNCOMBINED_BYTES_MAX = 512
"""Average size of a key's values above which the values are combined."""


def new_combining_collector(context: CollectorContext) -> Collector:
    """Return an empty collector that accepts any values, for a job with a combiner."""
    if context.may_skip_combiner and not context.sorts:
        return DeferringCollector(context)
    return GroupCollector(context)


class DeferringCollector(TableCollector):
    """Collects pairs in a table, as long as sending them is faster than combining them."""

    table: GroupTable

    def __init__(self, context: CollectorContext) -> None:
        super().__init__(context)
        self._check_at = PAIRS_PER_SWEEP

    def optimize(self, new_pairs: int) -> Collector:
        if not self._add_pending_pairs():
            return self.to_groups()
        pairs = self.table.count_pairs()
        if can_combine_early(self._context, pairs, len(self.table)):
            return self.to_groups().optimize(pairs)
        if pairs < self._check_at:
            return self
        self._check_at = 2 * pairs
        return self.to_groups().optimize(pairs) if self._is_worth_combining() else self

    def spill(self) -> Collector:
        return self.to_groups().spill()

    def finish(self) -> EncodedSegments:
        if not self._add_pending_pairs() or self._is_worth_combining():
            return self.to_groups().finish()
        return super().finish()

    def _is_worth_combining(self) -> bool:
        keys = len(self.table)
        pairs = self.table.count_pairs()
        if keys == pairs:
            return False
        values = self.table.values()
        return estimate_fitting_count(values, 0, pairs, UNCOMBINED_BYTES_MAX * keys) < pairs

    def to_groups(self) -> Collector:
        """Convert to the general collector. Raises RestartNeeded if a key is invalid."""
        successor = GroupCollector(self._context)
        successor.groups.take(*self.table.segment().lists)
        self.table.clear()
        return self._to_lists().move_to(successor)
