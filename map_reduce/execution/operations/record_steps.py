"""Divides a map function into sections, and lets its steps skip a single bad item.

::

    records ─▶ head ─▶ items ─▶ batched ─▶ items ─▶ rest ─▶ pairs

Each item that the *head* produces comes from a single record. The *batched* steps start at the
first ``map_batches``, so their items come from several records. The *rest* only packs items into
lists for a later stage, and cannot fail. Most map functions have only a head.

A step's *level* is the number of ``flat_map``, ``map_batches`` and join steps before it. At level
0, an item is its record or key, so an error ends the stream of items. At a higher level, the step
passes the error to an :class:`ItemSkipper`, and continues with its next item.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

from map_reduce.counters import PerTask
from map_reduce.execution.step_failures import StepFailure
from map_reduce.plan.labels import StepLabel

if TYPE_CHECKING:
    from map_reduce.execution.failures import UserCodeFailure

ItemStream = Callable[[Iterable[Any]], Iterator[Any]]

BAD_ITEMS_MAX = 100
"""Maximum number of bad items that wait for their report. Each has a traceback in memory."""


class StepCount:
    """Counts the items that a step has emitted. The count is updated when a stream ends.

    Attributes:
        get_pending: returns the items of the running stream, which ``items_out`` still lacks.
        has_moved: set when a call of the step's function starts. The watcher thread clears it and
            restarts the timeout.
        generator_s: the sampled time spent in the current call's generator, excluding later steps.
            It is None if no generator is being read.
        is_leading: whether each call of the step precedes all output of its record.
        skipper: receives the step's bad items, if the task skips any.
        level: see the module's docstring. It is set together with ``skipper``.
        counters_before: the user's counters before the current call, if the step watches them.
    """

    def __init__(self, label: StepLabel) -> None:
        self.label = label
        self.items_out = 0
        self.get_pending: Callable[[], int] = int
        self.has_moved = False
        self.generator_s: float | None = None
        self.is_leading = False
        self.skipper: ItemSkipper | None = None
        self.level = 0
        self.counters_before: dict[str, int] = {}

    @property
    def total(self) -> int:
        """The number of emitted items, including those of the running stream."""
        return self.items_out + self.get_pending()

    def watch_counters(self) -> dict[str, int] | None:
        """Start a stream. Return the user's counters, if the step must copy them for each call."""
        if not (self.level and self.skipper):
            return None
        self.counters_before = {}
        return self.skipper.counters

    def skip(self, item: Any, error: BaseException, has_results: bool = False) -> None:
        """Skip an item for which the step has failed, and roll back the counters of its call.

        Args:
            has_results: whether a generator has yielded results before its error. They have been
                passed on, so they and their counts stay.

        Raises:
            StepFailure: the item cannot be skipped on its own.
        """
        skipper = self.skipper
        if not (skipper and (self.level or has_results)):
            raise StepFailure(self.label, item, error, is_whole=skipper is not None) from error
        # A variable for the failure would form a reference cycle, which keeps the item in use.
        if not skipper.skip(StepFailure(self.label, item, error), self.level):
            raise StepFailure(self.label, item, error) from error
        if not has_results:
            skipper.counters.clear()
            skipper.counters.update(self.counters_before)


class ItemSkipper:
    """Connects the steps of a chain to the loop that runs them, and collects their bad items.

    Args:
        counts: the counts of the steps, in order.
        expanding: the label numbers of the steps that start a new level.

    Attributes:
        levels: the level of the last step's results.
        skip: receives an item's error and level. Returns True if the item is skipped, or False if
            the error has to end the stream. The loop sets it, like the next two attributes.
        report: reports a bad item.
        counters: the counters of user code.
        bad_items: the skipped items that have not been reported. The loop can still discard them.
        restore_batch: returns the items of the running batch, as they were before its call.
        is_reporting: whether a report is running or has raised. Its error is not a step's error.
    """

    def __init__(self, counts: tuple[StepCount, ...] = (), expanding: Iterable[int] = ()) -> None:
        self.levels = 0
        self.skip: Callable[[BaseException, int], bool] = lambda *_: False
        self.report: Callable[[UserCodeFailure], None] = lambda _: None
        self.counters: dict[str, int] = {}
        self.bad_items: list[UserCodeFailure] = []
        self.restore_batch: Callable[[], list[Any]] = list
        self.is_reporting = False
        self._counts = counts
        self._before_repeat: list[int] = []
        expanding = {*expanding}
        for count in counts:
            count.skipper = self
            count.level = self.levels
            self.levels += count.label.number in expanding

    def add(self, failure: UserCodeFailure, level: int) -> None:
        """Keep a bad item for its report, which follows immediately if too many are waiting."""
        # A repeat fails where the first try was aborted, which has counted the items up to here.
        for count, total in zip(self._counts, self._before_repeat, strict=False):
            count.items_out -= count.total - total
        self._before_repeat = []
        failure.is_separated = True
        failure.level = level
        self.bad_items.append(failure)
        if len(self.bad_items) >= BAD_ITEMS_MAX:
            self.flush()

    def flush(self) -> None:
        """Report the bad items that are waiting."""
        self.is_reporting = True
        for failure in self.bad_items:
            self.report(failure)
        self.is_reporting = False
        self.bad_items.clear()
        self._before_repeat = []

    def start_repeat(self) -> None:
        """Prepare for the second try of a record or key."""
        self._before_repeat = [count.total for count in self._counts]


class Batcher(NamedTuple):
    """A step that buffers items until it has a full batch.

    Attributes:
        get_held: returns the list of buffered items. Clearing the list discards them.
        fill: takes items, and yields the batches that they complete.
        run: passes a batch through this step and the chain's later steps, and returns the results.
        counts: the item counts of these steps.
        bytes_max: if not 0, a batch also ends once its items have about this many bytes. Only a
            ``write`` has this limit, so ``skipping/batch_runner.py`` does not support it.
        count_rows: returns the number of rows in an item, if the step accepts frames.
    """

    size: int
    get_held: Callable[[], list[Any]]
    fill: Callable[[Iterable[Any]], Iterable[list[Any]]]
    run: Callable[[list[Any]], Iterable[Any]]
    counts: tuple[StepCount, ...]
    bytes_max: int = 0
    count_rows: Callable[[Any], int] | None = None

    def take_held(self) -> list[Any]:
        """Remove the incomplete batch, and return it."""
        held = self.get_held()
        batch = held[:]
        held.clear()
        return batch


class MapSections(NamedTuple):
    """The sections of a map function for one task: the head, the batched steps and the rest.

    Attributes:
        is_keyed: whether the head takes (key, record) pairs instead of bare records.
        end: returns the final pairs, after the batchers have been flushed.
        batchers: the batched steps, in order. The chain of each ends before the next one.
        packs: whether the rest builds the pairs from items, instead of receiving pairs.
        counts: the item counts of the head's steps and the batched steps, in order.
        skipper: skips the bad items of these steps.
        defaults: replaces the head for a bad record, if the step has ``default=``.
        can_omit_rows: whether a join lets the reader omit rows, which the head then never sees.
    """

    head: ItemStream
    is_keyed: bool
    end: Callable[[], Iterable[Any]]
    batchers: tuple[Batcher, ...] = ()
    rest: ItemStream | None = None
    counts: tuple[StepCount, ...] = ()
    packs: bool = False
    skipper: ItemSkipper | None = None
    defaults: ItemStream | None = None
    can_omit_rows: bool = False


class DivisibleMap(PerTask):
    """A map function that consists of steps, and can be divided into a :class:`MapSections`."""

    def start_steps(self, has_batches: bool) -> MapSections:
        """Return the sections of the function for the next task.

        If ``has_batches`` is False, each ``map_batches`` receives one item at a time and is part of
        the head.
        """
        raise NotImplementedError
