"""The collector for ``distinct``, which keeps only the first value of each key.

Later values are freed immediately, and no key needs a list or a call of the combiner. The output is
the same as that of the general collector.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from map_reduce.execution.map.collectors.contract import (
    AddIterator,
    AddList,
    Collector,
    CollectorContext,
    EncodedSegments,
    reject_list,
)
from map_reduce.execution.map.collectors.general import GroupCollector
from map_reduce.util.native import compiled


class FirstCollector:
    """Collects first values in a dict, as long as all keys are their own canonical form."""

    def __init__(self, context: CollectorContext) -> None:
        assert compiled is not None
        self._context = context
        self._firsts: dict[Any, Any] = {}
        self.add: AddList = reject_list
        self.add_from: AddIterator = partial(compiled.first_from, self._firsts)

    def add_pair(self, key: Any, value: Any) -> Collector:
        return self._to_groups().add_pair(key, value)

    def optimize(self, new_pairs: int) -> Collector:
        return self

    def spill(self) -> Collector:
        # Only the general collector holds back the values that map can still mutate.
        return self._to_groups().spill()

    def finish(self) -> EncodedSegments:
        return self._context.spiller.segments(self._firsts, listed=False)

    def _to_groups(self) -> Collector:
        successor = GroupCollector(self._context)
        successor.groups.take([*self._firsts], None, [*self._firsts.values()])
        self._firsts.clear()
        return successor
