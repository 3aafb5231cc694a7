"""Divides a map function into the parts between which a bad record's items can be discarded.

::

    records ─▶ head ─▶ items ─▶ batched ─▶ items ─▶ rest ─▶ pairs

Each item of the *head* comes from one record. The *batched* steps begin with the first
``map_batches``, so their items come from several. The *rest* only packs items into lists for a
later stage, and cannot fail. Most map functions have only a head.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any, NamedTuple

from map_reduce.counters import PerTask
from map_reduce.execution.step_failures import BorderLabel, StepFailure, StepLabel
from map_reduce.util.user_warnings import warn

ItemStream = Callable[[Iterable[Any]], Iterator[Any]]

SEPARATION_ADVICE = (
    "To keep the good items, pass Options(separate_items=True). Each of them that fails in a later "
    "stage then counts against the limit of on_bad_record"
)


class StepCount:
    """How many items a step has passed on, in the streams that have ended.

    Attributes:
        latest: how many items a ``flat_map`` has made of the item that it got last, so far.
        has_moved: set when a call of its function begins. The watcher thread clears it, and starts
            the time limit again.
        generator_s: how long the generator of its current call has run, without later steps.
    """

    def __init__(self, label: StepLabel) -> None:
        self.label = label
        self.items_out = 0
        self.latest = 0
        self.has_moved = False
        self.generator_s = 0.0


def count_other_items(failed: StepFailure, counts: tuple[StepCount, ...]) -> int:
    """Return how many items, at least, the steps before the failed one have made besides."""
    numbers = [count.label.number for count in counts]
    before = numbers.index(failed.label.number) if failed.label.number in numbers else 0
    return sum(max(0, count.latest - 1) for count in counts[:before])


class ItemSkipper:
    """Connects the borders among some steps (``execution/pipeline/separate_items.py``) with the
    loop that runs these steps, which sets the attributes.

    Args:
        border: the label of the first of them. All have the same rule.
        accepts: tells whether the good pairs of a record with a bad item can stay.

    Attributes:
        skip: gets the error of an item, and how many other items are lost with it. It returns
            whether the item is skipped; if not, its whole record or key fails.
        check: raises UserCodeFailure if the pairs of an item are unusable. It is slow, so only
            an attempt that has met such a pair has it.
        counters: those of user code.
        limit: how many pairs the task needs at most; None: all.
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

    def keeps(self, pairs: list[Any]) -> bool:
        """Whether these pairs, the good ones of a record or key with a bad item, go on."""
        if pairs and not self._accepts(pairs):
            self.warn_of_whole_record()
            return False
        return bool(pairs)

    def warn_of_whole_record(self) -> None:
        assert self._border is not None
        warn(
            f"An item failed after {self._border.text}, so any other items from the same row, "
            f"group or batch were skipped with it, as one bad record. {SEPARATION_ADVICE}",
            subject="whole rows skipped",
        )


class Batcher(NamedTuple):
    """A step that holds items until it has a batch.

    Attributes:
        get_held: returns the list of these items. Clearing it discards them.
        run: returns what the step and those after it make of a batch.
    """

    size: int
    get_held: Callable[[], list[Any]]
    run: Callable[[list[Any]], Iterable[Any]]

    def flush(self) -> Iterable[Any]:
        """Run the incomplete batch, if there is one."""
        held = self.get_held()
        batch = held[:]
        held.clear()
        return self.run(batch) if batch else ()


class DividedMap(NamedTuple):
    """The parts of a map function for one task.

    Attributes:
        is_keyed: whether the head takes (key, record) pairs, and not only records.
        end: returns the last pairs, after the batchers have been flushed.
        batchers: those among the batched steps, in their order.
        packs: whether the rest makes the pairs, and does not get them.
        counts: those of the head and the batched steps, in their order.
        skipper: that of the head's borders.
        defaults: takes the place of the head for a bad record, if its step has ``default=``.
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

    def flush(self) -> Iterator[Any]:
        """Return what the batched steps make of all items that they hold."""
        return chain.from_iterable(map(Batcher.flush, self.batchers))


class DivisibleMap(PerTask):
    """A map function that consists of steps."""

    def begin_steps(self, has_batches: bool) -> DividedMap:
        """Return the parts for the next task. Without batches, each ``map_batches`` gets one item
        at a time, and belongs to the head."""
        raise NotImplementedError
