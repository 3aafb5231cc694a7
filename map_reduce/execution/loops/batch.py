"""Gives the map loop the functions for a batch of a loop's items."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from map_reduce import reducers
from map_reduce.counters import PerTask, TaskFunction, no_final_pairs
from map_reduce.execution.functions import LoadedFunctions
from map_reduce.execution.loops.function import LoopFunction, place_of_item
from map_reduce.execution.pipeline.outputs import ItemWriter
from map_reduce.execution.progress import ProgressTracker, TraceRecord
from map_reduce.execution.step_failures import StepFailure, StepLabel


def select_for_batch(loop: LoopFunction, tracker: ProgressTracker) -> LoadedFunctions:
    """Return the functions of an attempt at a batch."""
    if tracker.note is not None:
        tracker.note = partial(_note_with_label, tracker.note, loop.label)
    function = loop.function if loop.seeder is None else partial(_call_seeded, loop, tracker)
    mapper = _ItemMap(function, loop.label)
    return LoadedFunctions(mapper, reducers.first, None, step=loop.label, open_writer=_open_writer)


class _ItemMap(PerTask):
    """A map function whose only pair has the result of an item as its value."""

    def __init__(self, function: Callable[[Any], Any], label: StepLabel) -> None:
        self._function = function
        self._label = label

    def begin(self) -> TaskFunction:
        return TaskFunction(lambda _, item: self._map((), [item]), no_final_pairs, self._map)

    def _map(self, keys: Iterable[Any], items: Iterable[Any]) -> Iterator[tuple[None, Any]]:
        function = self._function
        for item in items:
            try:
                result = function(item)
            except BaseException as error:
                raise StepFailure(self._label, item, error) from error
            yield None, result


def _call_seeded(loop: LoopFunction, tracker: ProgressTracker, item: Any) -> Any:
    assert loop.seeder is not None
    loop.seeder.prepare(loop.function, place_of_item(tracker.locate()[2]))
    return loop.function(item)


def _note_with_label(
    note: TraceRecord, label: StepLabel, phase: str, position: int, where: str, record: str
) -> None:
    note(phase, position, f"{where}, in {label.text}", record)


def _open_writer(path: Path, digests: bool) -> ItemWriter:
    return ItemWriter(path, digests=digests)
