"""Warns if skipping a bad record passes the items of successful batches to their step again."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from map_reduce.execution.step_failures import StepFailure, StepLabel
from map_reduce.util.user_warnings import warn

BatchCounts = Counter[StepLabel]
"""The number of successful batches of each ``map_batches`` step."""


class BatchHistory:
    """Counts a task's successful batches, over all of its passes and searches."""

    def __init__(self) -> None:
        self._counts: BatchCounts = Counter()
        self._before_pass: BatchCounts = Counter()
        self._before_record: BatchCounts = Counter()
        self._check_level = 0

    def call(self, label: StepLabel, function: Callable[[Any], Any], batch: list[Any]) -> Any:
        """Call a step's function, and count the batch as successful until its failure is recorded.

        The outcome is not known here, because the function can be a generator.
        """
        self._counts[label] += 1
        return function(batch)

    def record_failure(self, error: BaseException) -> None:
        """Stop counting the current batch of the step that has raised the error."""
        if isinstance(error, StepFailure) and error.label in self._counts:
            self._counts[error.label] -= 1

    def snapshot(self) -> BatchCounts:
        return self._counts.copy()

    def list_steps_since(self, earlier: BatchCounts) -> list[StepLabel]:
        """Return the steps that have had a successful batch since a snapshot."""
        return [*(self._counts - earlier)]

    def start_pass(self, check_level: int) -> None:
        """Record the start of a pass. A higher check level means that the last pass is repeated."""
        if check_level > self._check_level:
            warn_of_repeats(self.list_steps_since(self._before_pass))
        self._check_level = check_level
        self._before_pass = self.snapshot()

    def track_records(self, inputs: Iterable[Any]) -> Iterator[Any]:
        """Yield the inputs of unbatched steps, and take a snapshot before each."""
        for given in inputs:
            self._before_record = self.snapshot()
            yield given

    def repeat_record(self) -> None:
        """Warn if the current record, which is about to be mapped again, had successful batches."""
        warn_of_repeats(self.list_steps_since(self._before_record))


def warn_of_repeats(labels: Iterable[StepLabel]) -> None:
    """Warn that these steps receive items again. A run shows one such warning per step."""
    for label in labels:
        warn(
            f"To skip a bad record, items of successful batches were passed to {label.text} again. "
            "If that step writes, for example to a database, these rows were written twice. To "
            "repeat only failed batches, use write() or to_sql(), or put rebalance() before and "
            "after the step",
            subject=f"repeated batches of {label.text}",
        )
