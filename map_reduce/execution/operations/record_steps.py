"""Divides a map function into sections, between which a bad record's items can be discarded.

::

    records ─▶ head ─▶ items ─▶ batched ─▶ items ─▶ rest ─▶ pairs

Each item that the *head* produces comes from a single record. The *batched* steps start at the
first ``map_batches``, so their items come from several records. The *rest* only packs items into
lists for a later stage, and cannot fail. Most map functions have only a head.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

from map_reduce.counters import PerTask
from map_reduce.execution.step_failures import BorderLabel, StepFailure, StepLabel
from map_reduce.util.user_warnings import warn

if TYPE_CHECKING:
    from map_reduce.execution.operations.batch_history import BatchHistory
    from map_reduce.execution.operations.written_items import WrittenItems

ItemStream = Callable[[Iterable[Any]], Iterator[Any]]

SEPARATION_HINT = (
    "To keep the good items, pass Options(separate_items=True). Each of them that fails in a later "
    "stage then counts against the limit of on_bad_record"
)


class StepCount:
    """Counts the items that a step has emitted. The count is updated when a stream ends.

    Attributes:
        get_pending: returns the items of the running stream, which ``items_out`` still lacks.
        latest: the number of items that a ``flat_map`` has produced from its current input so far.
        has_moved: set when a call of the step's function starts. The watcher thread clears it and
            restarts the timeout.
        generator_s: the sampled time spent in the current call's generator, excluding later steps.
            It is None if no generator is being read.
        is_leading: whether each call of the step precedes all output of its record.
    """

    def __init__(self, label: StepLabel) -> None:
        self.label = label
        self.items_out = 0
        self.get_pending: Callable[[], int] = int
        self.latest = 0
        self.has_moved = False
        self.generator_s: float | None = None
        self.is_leading = False


def estimate_sibling_items(failed: StepFailure, counts: tuple[StepCount, ...]) -> int:
    """Estimate how many items the earlier steps had produced in addition to the failed item.

    The estimate is a lower bound.
    """
    numbers = [count.label.number for count in counts]
    before = numbers.index(failed.label.number) if failed.label.number in numbers else 0
    return sum(max(0, count.latest - 1) for count in counts[:before])


class ItemSkipper:
    """Connects the skip boundaries in a chain of steps to the loop that runs these steps.

    The loop sets the attributes. See ``execution/pipeline/separate_items.py``.

    Args:
        border: the label of the first boundary. All boundaries have the same rule.
        accepts: decides whether the good pairs of a record with a bad item can be kept.

    Attributes:
        skip: receives an item's error and the number of other items that are lost with it. Returns
            True if the item is skipped, or False if its whole record or key has to fail.
        check: raises UserCodeFailure if an item's pairs are unusable. It is slow, so it is set only
            after the attempt has encountered such a pair.
        counters: the counters of user code.
        limit: the maximum number of pairs that the task needs, or None if it needs all of them.
    """

    def __init__(
        self,
        border: BorderLabel | None = None,
        accepts: Callable[[list[Any]], bool] = lambda _: True,
    ) -> None:
        self._accepts = accepts
        self.rule = "" if border is None else border.rule
        self._border = border
        self.skip: Callable[[BaseException, int], bool] = lambda *_: False
        self.check: Callable[[list[Any]], None] | None = None
        self.counters: dict[str, int] = {}
        self.limit: int | None = None

    def should_keep_good_pairs(self, pairs: list[Any]) -> bool:
        """Return whether to keep the good pairs of a record or key that has a bad item."""
        if pairs and not self._accepts(pairs):
            self.warn_whole_record_skipped()
            return False
        return bool(pairs)

    def warn_whole_record_skipped(self) -> None:
        assert self._border is not None
        warn(
            f"An item failed after {self._border.text}, so any other items from the same row, "
            f"group or batch were skipped with it, as one bad record. {SEPARATION_HINT}",
            subject="whole rows skipped",
        )


class Batcher(NamedTuple):
    """A step that buffers items until it has a full batch.

    Attributes:
        get_held: returns the list of buffered items. Clearing the list discards them.
        run: passes a batch through this step and all later steps, and returns their results.
        bytes_max: if not 0, a batch also ends once its items have about this many bytes. Only a
            ``write`` has this limit, so ``skipping/single_pass.py`` does not support it.
    """

    size: int
    get_held: Callable[[], list[Any]]
    run: Callable[[list[Any]], Iterable[Any]]
    bytes_max: int = 0

    def flush(self) -> Iterable[Any]:
        """Run the incomplete batch, if there is one."""
        held = self.get_held()
        batch = held[:]
        held.clear()
        return self.run(batch) if batch else ()


class ItemGate:
    """Omits a record's first items before the first ``map_batches``, during a search.

    Attributes:
        later_counts: the item counts of the steps after the gate.
        wants_single_items: whether the steps between a generator and the gate must not run ahead.
    """

    def __init__(self) -> None:
        self.later_counts: tuple[StepCount, ...] = ()
        self.wants_single_items = False
        self._left_to_omit = 0

    @contextmanager
    def omitting(self, length: int) -> Iterator[None]:
        """Omit the first ``length`` items of the ``with`` block."""
        self._left_to_omit = length
        try:
            yield
        finally:
            self._left_to_omit = 0

    def admits(self, _: Any) -> bool:
        """Return whether the next item passes."""
        self._left_to_omit -= 1
        return self._left_to_omit < 0


class MapSections(NamedTuple):
    """The sections of a map function for one task: the head, the batched steps and the rest.

    Attributes:
        is_keyed: whether the head takes (key, record) pairs instead of bare records.
        end: returns the final pairs, after the batchers have been flushed.
        batchers: the batched steps that buffer items, in order.
        packs: whether the rest builds the pairs from items, instead of receiving pairs.
        counts: the item counts of the head's steps and the batched steps, in order.
        skipper: skips single items at the head's skip boundaries.
        defaults: replaces the head for a bad record, if the step has ``default=``.
        gate: precedes the first ``map_batches``, if that step is part of the head.
        written: the items that the last of several batched steps has written.
        history: counts the successful batches, if there is a ``map_batches`` step.
    """

    head: ItemStream
    is_keyed: bool
    end: Callable[[], Iterable[Any]]
    batched: ItemStream | None = None
    batchers: tuple[Batcher, ...] = ()
    rest: ItemStream | None = None
    counts: tuple[StepCount, ...] = ()
    packs: bool = False
    skipper: ItemSkipper | None = None
    defaults: ItemStream | None = None
    gate: ItemGate | None = None
    written: WrittenItems | None = None
    history: BatchHistory | None = None

    def flush(self) -> Iterator[Any]:
        """Run all incomplete batches, and return an iterator over their results."""
        return chain.from_iterable(map(Batcher.flush, self.batchers))


class DivisibleMap(PerTask):
    """A map function that consists of steps, and can be divided into a :class:`MapSections`."""

    def start_steps(self, has_batches: bool) -> MapSections:
        """Return the sections of the function for the next task.

        If ``has_batches`` is False, each ``map_batches`` receives one item at a time and is part of
        the head.
        """
        raise NotImplementedError
