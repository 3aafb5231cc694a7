"""Rebuilds the output of a failed run's finished parts from its journal, without user code."""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import chain, repeat
from typing import Any

from msgspec.structs import replace

from map_reduce.counters import TaskFunction, no_final_pairs
from map_reduce.execution.batches import Batch
from map_reduce.execution.shuffle.serialization import load_lists
from map_reduce.execution.skipping.policy import BadRecordFilter
from map_reduce.execution.sources.live_records import RecordStream
from map_reduce.execution.sources.run_journal import read_run_journal
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages.splits import SplitGroup, get_split_bytes
from map_reduce.messages.work import MapOutput
from map_reduce.util.user_warnings import warn


class RunReplayer:
    """Takes the place of ``PartRunReader``. Each of its records is a list of pairs.

    Args:
        counters: the attempt's counters.
    """

    def __init__(
        self,
        split: SplitGroup,
        journal: bytes,
        tracker: ProgressTracker,
        functions: LoadedFunctions,
        counters: dict[str, int],
    ) -> None:
        self.split = split
        self._parts, _ = read_run_journal(journal)
        self._tracker = tracker
        self._part_size = functions.part_size
        self._counters = counters

    def start_pass(self, bad_records: BadRecordFilter | None) -> Iterator[Batch]:
        assert bad_records is None
        self._tracker.window.reserve_records_before(math.inf)
        return RecordStream(lambda first: self._replay()).as_batches("the journal of a run")

    def wrap_map(self, function: TaskFunction) -> TaskFunction:
        """Return a map function that emits the recorded pairs instead."""
        return TaskFunction(
            lambda _, pairs: pairs, no_final_pairs, lambda _, lists: chain.from_iterable(lists)
        )

    def reread(self) -> Iterator[Batch]:
        raise AssertionError("a job that skips bad records has no runs")

    def complete(self, output: MapOutput) -> MapOutput:
        """Add the number of parts that an output covers."""
        assert self._tracker.steps is not None
        self._tracker.steps.add_counts(self._parts[-1].step_items)
        size_bytes = sum(map(get_split_bytes, self.split.splits[: len(self._parts)]))
        counts = replace(output.counts, bytes_in=size_bytes)
        return replace(output, counts=counts, parts=len(self._parts))

    def close(self) -> None:
        self._parts.clear()

    def _replay(self) -> Iterator[Any]:
        for part in self._parts:
            self._tracker.is_alive = True
            for subject, text in part.warnings:
                warn(text, subject=subject)
            # The other records are empty, and only keep the count right.
            if part.records:
                yield from load_lists(part.pairs, "the items of the Source")
                yield from repeat((), part.records - 1)
        self._counters.update(self._parts[-1].counters)
        if self._part_size is not None:
            self._part_size.size_bytes = self._parts[-1].saved_bytes
