"""Passes the witnesses of a sort's keys to its shuffle, which checks them (``text_ranking.py``)."""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.execution.inputs.side_inputs import read_notes
from map_reduce.execution.pipeline.sorting import PositionedKey
from map_reduce.plan import plan
from map_reduce.util.text_ranking import SortWitnesses


class _NotedWitnesses(NamedTuple):
    cells: list[list[Any]]


class SortKeySummary:
    """A ``PairSummary`` of the witnesses among the stored keys."""

    def __init__(self, output: plan.StoreSortKeys) -> None:
        self._witnesses = SortWitnesses(output.ranked)

    def add(self, keys: list[Any], values: list[Any]) -> None:
        if not self._witnesses.is_settled:
            self._witnesses.add([key.key if type(key) is PositionedKey else key for key in keys])

    def finish(self) -> tuple[Any, list[str]]:
        return _NotedWitnesses(self._witnesses.export()), self._witnesses.list_shapes()


def check_sort_keys(stored: plan.StoreSortKeys, sample: Path, reverse: bool) -> None:
    """Raise AmbiguousKeysError if the stored keys are numerals that text order ranks wrongly."""
    witnesses = SortWitnesses(stored.ranked)
    for note in read_notes(sample, _NotedWitnesses):
        witnesses.merge(note.cells)
    witnesses.check(stored.count, reverse)
