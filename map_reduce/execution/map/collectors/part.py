"""The collector for a map-only task, whose pairs go directly into its stage's output."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from map_reduce.execution.map.collectors.contract import (
    AddList,
    Collector,
    EncodedSegments,
    reject_iterator,
    reject_list,
)
from map_reduce.execution.outputs.result_writer import ResultWriter
from map_reduce.util.native import compiled


class PartCollector:
    """Passes pairs to a writer in order, and flushes the writer after each batch of records.

    Args:
        limit: the maximum number of pairs that are needed, or None for all.
        on_full: called when the limit is reached.
    """

    def __init__(
        self, writer: ResultWriter, limit: int | None, on_full: Callable[[], None]
    ) -> None:
        self.add: AddList = reject_list
        self._add_from: Callable[[Iterator[Any]], int | tuple[Any, ...]] = reject_iterator
        self._writer = writer
        self._missing = limit
        self._on_full = on_full
        if limit is not None:
            self._add_from = self._add_missing
        elif compiled is not None:
            self.add = partial(compiled.part_pairs, writer.keys, writer.values)
            self._add_from = partial(compiled.part_from, writer.keys, writer.values)

    def add_from(self, pairs: Iterator[Any]) -> int | tuple[Any, ...]:
        return self._add_from(pairs)

    def _add_missing(self, pairs: Iterator[Any]) -> int:
        """Add pairs one by one up to the limit, so that no record is mapped unnecessarily."""
        added = 0
        while self._missing and (pair := next(pairs, None)) is not None:
            self.add_pair(*pair)
            added += 1
            self._missing -= 1
        if not self._missing:
            self._on_full()
        return added

    def add_pair(self, key: Any, value: Any) -> Collector:
        self._writer.keys.append(key)
        self._writer.values.append(value)
        return self

    def optimize(self, new_pairs: int) -> Collector:
        self._writer.flush()
        return self

    def peek(self) -> tuple[list[Any], list[Any]]:
        return [], []

    def spill(self) -> Collector:
        return self

    def finish(self) -> EncodedSegments:
        return iter(())
