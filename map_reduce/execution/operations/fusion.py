"""Fuses a stage's item operations into a single stream of generators.

An :class:`ItemChain` takes items, and returns the pairs for the task's collector. Chains are built
from back to front: prepending an operation to a chain creates a new chain.

Each step is a generator that pulls one item at a time from the previous step. As a result, items
do not accumulate between steps, a dropped item causes no further work, and the most recently read
record is always the one being processed. The innermost labelled stack frame identifies the running
step (``execution/current_step.py``).

A chain has two parts. Its *steps* finish each item before they take the next. Its *holder* is
everything from the first operation that keeps items, such as a batch, a join or the stage's output.
So the steps run at each ``yield`` of a user's generator, as in a nested loop.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, islice, repeat
from types import GeneratorType
from typing import Any, NamedTuple, Protocol

from map_reduce.counters import no_final_pairs, providing_origins
from map_reduce.errors import FunctionError
from map_reduce.execution.current_step import with_step_label
from map_reduce.execution.operations.chunk_size import ITEMS_AT_FIRST, choose_length
from map_reduce.execution.operations.item_watch import ItemWatch
from map_reduce.execution.operations.item_window import Consumer
from map_reduce.execution.operations.lazy_rows import LAZY_ROW_TYPES, RowNarrower, skip_by_key
from map_reduce.execution.operations.record_steps import Batcher, ItemStream, StepCount
from map_reduce.execution.operations.result_reader import (
    is_lazy,
    iterate_results,
    read_chunks,
    to_arrow_rows,
)
from map_reduce.execution.step_failures import StepFailure
from map_reduce.plan.labels import StepLabel
from map_reduce.util.running_task import running_task

ItemFunction = Callable[[Any], Any]
ItemPairs = Iterable[Any]

CHECKED_KEYS_MAX = 1 << 12
"""Number of join keys that are buffered, and then checked together."""


class ItemChain(NamedTuple):
    """A fused sequence of operations that extends to the end of a stage.

    Attributes:
        many: returns the pairs for an iterable of items, which it consumes lazily.
        end: returns the pairs for any items that are still buffered after the last input item.
        frame: takes a frame's rows as ``ArrowRows``; None if the rows must be converted to dicts.
        counts: the item counters of the chain's steps, in step order.
        lookup: the lookup of a join that receives all items before any user function sees them.
        join_at: the index of that join among the steps.
        batcher: the batcher of the first step, if :func:`prepend_batch_step` created that step.
        steps, holder: the two parts of ``many``. Both are None if the whole chain is a holder.
        inner_watches: a list if ``steps`` includes the holder, because frames bypass it. The
            holder's items pass through the functions in this list.
        drops_items: whether the holder only counts its items.
        limit: the number of pairs that the task needs. It must be set on each chain that
            :func:`expand` extends.
    """

    many: ItemStream
    end: Callable[[], ItemPairs] = no_final_pairs
    frame: Callable[[Any], ItemPairs] | None = None
    counts: tuple[StepCount, ...] = ()
    lookup: Lookup | None = None
    join_at: int = 0
    batcher: Batcher | None = None
    steps: ItemStream | None = None
    holder: ItemStream | None = None
    drops_items: bool = False
    limit: int | None = None
    inner_watches: list[ItemStream] | None = None

    def get_holder(self) -> ItemStream:
        """Return the part of the chain that follows its steps."""
        return self.holder or self.many

    def as_holder(self) -> ItemChain:
        """Return the same chain, marked as one whose first operation keeps its items."""
        return self._replace(steps=None, holder=None, drops_items=False, inner_watches=None)

    def with_watch(self, watch: ItemStream) -> ItemStream:
        """Return a variant of ``many`` that passes the holder's items through ``watch``."""
        if self.drops_items:
            return self.many
        if self.inner_watches is not None:
            return lambda items: self.many(watch(items))
        steps = self.steps or iter
        holder = self.get_holder()
        return lambda items: holder(watch(steps(items)))

    def one(self, item: Any) -> Iterator[Any]:
        """Return the pairs for a single item."""
        return self.many((item,))


AS_PAIRS = ItemChain(iter)
"""Terminal chain for a stage whose items already are (key, value) pairs."""

AS_VALUES = ItemChain(lambda items: zip(repeat(None), items))

AS_PLACEHOLDERS = ItemChain(
    lambda items: ((None, None) for _ in items),
    frame=lambda rows: repeat((None, None), len(rows)),
    drops_items=True,
)
"""Terminal chain for a stage that only counts. It drops the items, so they need not pickle."""

AS_KEYS = ItemChain(lambda keys: zip(keys, repeat(1)))


def make_key_by_chain(get_key: Callable[[], Any]) -> ItemChain:
    """Return a terminal chain that pairs each item with a key derived from the current record."""
    return ItemChain(lambda items: ((get_key(), item) for item in items))


def _prepend_step(
    step: Callable[..., Iterator[Any]], label: StepLabel, rest: ItemChain
) -> ItemChain:
    """Return a new chain that runs the generator ``step(count, items)`` before ``rest``."""
    count = StepCount(label)
    many = rest.many
    later = rest.steps
    own = partial(step, count)
    return ItemChain(
        lambda items: many(own(items)),
        rest.end,
        None,
        (count, *rest.counts),
        steps=own if later is None else lambda items: later(own(items)),
        holder=rest.get_holder(),
        drops_items=rest.drops_items,
        inner_watches=rest.inner_watches,
    )


def transform(function: ItemFunction, label: StepLabel, rest: ItemChain) -> ItemChain:
    """Prepend a step that replaces each item with the function's result."""
    return _prepend_step(partial(with_step_label(label, _transform), function), label, rest)


def _transform(function: ItemFunction, count: StepCount, items: Iterable[Any]) -> Iterator[Any]:
    """Yield the function's result for each item.

    As in the other steps, the inner ``try`` covers only the call. This way, neither an error in an
    earlier step nor the closing of this generator is attributed to this step.
    """
    passed = 0
    count.get_pending = lambda: passed
    counters = count.watch_counters()
    try:
        for item in items:
            count.has_moved = True
            if counters:
                count.counters_before = counters.copy()
            try:
                result = function(item)
            except BaseException as error:  # noqa: BLE001  skip re-raises or records it
                if count.is_leading and running_task().hand_over_record(error):
                    return
                count.skip(item, error)
                continue
            passed += 1
            yield result
    finally:
        count.items_out += passed
        passed = 0


def drop_columns(function: ItemFunction, label: StepLabel, rest: ItemChain) -> ItemChain:
    """Prepend a step that drops columns, but leaves the key columns of later joins unchanged."""
    return transform(function, label, rest)._replace(lookup=rest.lookup, join_at=rest.join_at + 1)


def select(function: ItemFunction, label: StepLabel, rest: ItemChain) -> ItemChain:
    """Prepend a step that keeps the items for which the function returns a true value.

    The function sees every item. However, a lazy row is not fully decoded if the following join
    would drop it.
    """
    step = partial(with_step_label(label, _select), function, RowNarrower(function), rest)
    return _prepend_step(step, label, rest)


def _select(
    function: ItemFunction,
    narrower: RowNarrower,
    rest: ItemChain,
    count: StepCount,
    items: Any,
) -> Iterator[Any]:
    # Keep the setup short, because it can run once for each call of an earlier ``flat_map``.
    get_row = _narrow_rows(items, narrower, count, rest) if type(items) in LAZY_ROW_TYPES else None
    passed = 0
    count.get_pending = lambda: passed
    skipped = 0
    counters = count.watch_counters()
    try:
        for item in items:
            count.has_moved = True
            if counters:
                count.counters_before = counters.copy()
            try:
                if not function(item):
                    continue
            except BaseException as error:  # noqa: BLE001  skip re-raises or records it
                if count.is_leading and running_task().hand_over_record(error):
                    return
                count.skip(items.whole_row() if get_row else item, error)
                continue
            passed += 1
            if get_row is None:
                yield item
            elif (row := get_row()) is None:
                skipped += 1
            else:
                yield row
    finally:
        count.items_out += passed
        passed = 0
        # Count the skipped rows for the steps before the join too. Those steps never received the
        # rows, but would have passed them on.
        if skipped:
            for bypassed in rest.counts[: rest.join_at]:
                bypassed.items_out += skipped


def _narrow_rows(
    rows: Any, narrower: RowNarrower, count: StepCount, rest: ItemChain
) -> Callable[[], Any] | None:
    """Restrict lazy rows to a filter's columns, if that is faster.

    Returns a function that decodes the current row in full, or None if the rows are unchanged.
    """
    lookup = rest.lookup
    # Decoding only the filter's columns is faster only if few rows are needed in full. A row is
    # needed if it passes both this filter and any following join.
    needed = count.items_out
    if lookup is not None:
        needed = min(needed, rest.counts[rest.join_at].items_out)
    if not narrower.narrow(rows, needed):
        return None
    if lookup is not None:
        lookup.skip_rows(rows)
    get_row: Callable[[], Any] = rows.kept_row
    return get_row


def expand(
    function: ItemFunction,
    label: StepLabel,
    rest: ItemChain,
    find_columns: Callable[[bool], set[Any] | None] = lambda _: None,
) -> ItemChain:
    """Prepend a step that replaces each item with all the items that the function returns.

    Args:
        find_columns: as in ``Consumer``, for the steps of ``rest``.
    """
    count = StepCount(label)
    counts = (count, *rest.counts)
    later = rest.steps
    is_held = not rest.drops_items
    watch = ItemWatch("the function", Consumer(later is not None, is_held, find_columns))
    chunks = partial(with_step_label(label, _expand), function, watch if is_held else None, count)
    flatten = chain.from_iterable
    if rest.frame is not None:
        run_frame = rest.frame
        watches: list[ItemStream] = []

        def run_with_frames(items: Iterable[Any]) -> Iterator[ItemPairs]:
            remaining = iter(items)
            frames = list[Any]()
            while True:
                results: Iterator[Any] = flatten(chunks(remaining, frames, None))
                for pass_through in watches:
                    results = pass_through(results)
                yield rest.many(results)
                if not frames:
                    return
                count.items_out += len(frames[0])
                yield run_frame(frames.pop())

        def many(items: Iterable[Any]) -> Iterator[Any]:
            return flatten(run_with_frames(items))

        # Frames bypass the holder, so an earlier generator has to run this whole chain.
        inner = watches if is_held else None
        return ItemChain(
            many,
            rest.end,
            None,
            counts,
            steps=many,
            holder=iter,
            drops_items=not is_held,
            inner_watches=inner,
        )

    holder = rest.get_holder()
    expand_lazily = partial(with_step_label(label, _expand_lazily), function, watch, count)
    if rest.inner_watches is not None:
        rest.inner_watches.append(watch.hold_all)
    limit = None if rest.limit is None else _LimitWatch(rest.limit, watch, label)

    def run_with_steps(items: Iterable[Any]) -> Iterator[Iterable[Any]]:
        assert later is not None
        remaining = iter(items)
        interrupted: list[tuple[Any, Any]] = []
        # Lists need no watch, so they take a faster path until the first generator.
        results = later(flatten(chunks(remaining, None, interrupted)))
        yield results if limit is None else limit.count(results)
        if interrupted:
            results = later(expand_lazily(interrupted, remaining))
            if is_held and rest.inner_watches is None:
                results = watch.hold_all(results)
            yield results if limit is None else limit.count(results)

    def steps(items: Iterable[Any]) -> Iterator[Any]:
        return flatten(chunks(items, None, None) if later is None else run_with_steps(items))

    return ItemChain(
        lambda items: holder(steps(items)),
        rest.end,
        None,
        counts,
        steps=steps,
        holder=holder,
        drops_items=rest.drops_items,
        inner_watches=rest.inner_watches,
    )


class _LimitWatch:
    """Checks the item at which a task with a limit can stop a generator."""

    def __init__(self, limit: int, watch: ItemWatch, label: StepLabel) -> None:
        self._needed = limit
        self._check = with_step_label(label, ItemWatch.check_last_item)
        self._watch = watch
        self._label = label

    def count(self, results: Iterable[Any]) -> Iterator[Any]:
        """Yield the steps' results, and count them toward the limit."""
        for result in results:
            self._needed -= 1
            if self._needed <= 0:
                try:
                    self._check(self._watch)
                except FunctionError as error:
                    raise StepFailure(self._label, result, error) from error
            yield result


def _expand(
    function: ItemFunction,
    watch: ItemWatch | None,
    count: StepCount,
    items: Iterable[Any],
    frames: list[Any] | None,
    interrupted: list[tuple[Any, Any]] | None,
) -> Iterator[list[Any]]:
    """Yield all items that the function returns for each item, in chunks.

    Args:
        frames: if it is a list, stop at the first result that can stay in Arrow format, and append
            that result.
        interrupted: if it is a list, stop at the first generator, whose items later steps have to
            see one at a time. Append its item and the generator.
    """
    passed = 0
    count.get_pending = lambda: passed
    counters = count.watch_counters()
    try:
        for item in items:
            count.has_moved = True
            if counters:
                count.counters_before = counters.copy()
            try:
                results = function(item)
            except BaseException as error:  # noqa: BLE001  skip re-raises or records it
                if count.is_leading and running_task().hand_over_record(error):
                    return
                count.skip(item, error)
                continue
            if type(results) is list:
                passed += len(results)
                yield results
            elif interrupted is not None and is_lazy(results):
                interrupted.append((item, results))
                return
            elif frames is None or (rows := to_arrow_rows(results, count, item)) is None:
                for some in read_chunks(results, item, count, watch):
                    passed += len(some)
                    yield some
                    # Drop this reference, or the reader would assume that the user's generator
                    # still holds the items.
                    del some
            elif rows:
                frames.append(rows)
                return
    finally:
        count.items_out += passed
        passed = 0


def _expand_lazily(
    function: ItemFunction,
    watch: ItemWatch,
    count: StepCount,
    interrupted: list[tuple[Any, Any]],
    items: Iterator[Any],
) -> Iterator[Any]:
    """Yield the results of the interrupted call and of the other items, one at a time."""
    passed = 0
    count.get_pending = lambda: passed
    # The interrupted call can still need its counters for a rollback.
    counters_before = count.counters_before
    counters = count.watch_counters()
    count.counters_before = counters_before
    try:
        for item in chain([interrupted[0][0]], items):
            if interrupted:
                _, results = interrupted.pop()
            else:
                count.has_moved = True
                if counters:
                    count.counters_before = counters.copy()
                try:
                    results = function(item)
                except BaseException as error:  # noqa: BLE001  skip re-raises or records it
                    if count.is_leading and running_task().hand_over_record(error):
                        return
                    count.skip(item, error)
                    continue
            before = passed
            count.generator_s = 0.0
            try:
                if type(results) is GeneratorType:
                    results = watch.watch(results)
                elif is_lazy(results):
                    results = watch.watch(iterate_results(results))
                else:
                    results = iterate_results(results)
                for result in results:
                    passed += 1
                    yield result
            except GeneratorExit:
                raise
            except BaseException as error:  # noqa: BLE001  skip re-raises or records it
                count.skip(item, error, has_results=passed > before)
            count.generator_s = None
    finally:
        count.generator_s = None
        count.items_out += passed
        passed = 0


class KeyChecker(Protocol):
    """The interface of ``ProbedKeys`` (``joins/key_checks.py``)."""

    unchecked: list[Any]

    def check(self) -> None: ...

    def can_skip(self, columns: list[Sequence[Any]]) -> bool: ...


class Lookup(NamedTuple):
    """Describes a broadcast join on columns, so that a reader can skip the rows that it drops.

    Attributes:
        names: the key's column names in a dict, or its indexes in a tuple or list. If it is empty,
            no rows are skipped.
        first: as in ``JoinTable``.
        keeps: True keeps the items that have a match, and False keeps those that have none. It is
            None if the results are pairs.
        keys: checks the keys that the join has seen.
    """

    names: tuple[Any, ...]
    first: dict[Any, Any]
    keeps: bool | None
    keeps_unmatched: bool
    keys: KeyChecker

    def skip_rows(self, items: Iterable[Any]) -> None:
        """If the items are lazy rows, make their reader skip the rows that the join would drop."""
        if self.names and (self.keeps is not None or not self.keeps_unmatched):
            skip_by_key(items, self.names, self.first, self.keeps is not False, self.keys.can_skip)


def probe(join: ItemFunction, lookup: Lookup, label: StepLabel, rest: ItemChain) -> ItemChain:
    """Like :func:`expand` with ``join``, but use ``lookup`` to skip lazy rows."""
    step = partial(with_step_label(label, _join), join, lookup)
    return _prepend_step(step, label, rest)._replace(lookup=lookup)


def expand_for_join(function: ItemFunction, label: StepLabel, rest: ItemChain) -> ItemChain:
    """Like :func:`expand`, for the functions that key and route the items of a join."""
    return _prepend_step(partial(with_step_label(label, _join), function, None), label, rest)


def _join(
    join: ItemFunction,
    lookup: Lookup | None,
    count: StepCount,
    items: Iterable[Any],
) -> Iterator[Any]:
    """Like ``_expand``, but faster, because ``join`` always returns a new list."""
    unchecked: list[Any] = []
    if lookup is not None:
        lookup.skip_rows(items)
        unchecked = lookup.keys.unchecked
    passed = 0
    count.get_pending = lambda: passed
    counters = count.watch_counters()
    try:
        for item in items:
            count.has_moved = True
            if counters:
                count.counters_before = counters.copy()
            try:
                results = join(item)
            except BaseException as error:  # noqa: BLE001  skip re-raises or records it
                count.skip(item, error)
                continue
            if len(unchecked) > CHECKED_KEYS_MAX and lookup is not None:
                lookup.keys.check()
            if not results:
                continue
            if len(results) == 1:
                passed += 1
                yield results[0]
            else:
                passed += len(results)
                yield from results
    finally:
        count.items_out += passed
        passed = 0


def prepend_fixed_batch_step(
    function: ItemFunction, size: int, label: StepLabel, rest: ItemChain
) -> ItemChain:
    """Prepend a step that passes lists of ``size`` items to the function, and emits results."""
    held: list[Any] = []

    def fill(items: Iterable[Any]) -> Iterator[list[Any]]:
        nonlocal held
        remaining = iter(items)
        while True:
            held += islice(remaining, size - len(held))
            if len(held) < size:
                return
            batch = held
            held = []
            yield batch

    return prepend_batch_step(function, size, fill, lambda: held, label, rest)


def prepend_batch_step(
    function: ItemFunction,
    size: int,
    fill: Callable[[Iterable[Any]], Iterable[list[Any]]],
    get_held: Callable[[], list[Any]],
    label: StepLabel,
    rest: ItemChain,
    bytes_max: int = 0,
) -> ItemChain:
    """Prepend a step that calls the function for each batch from ``fill``, and a final one."""
    expanded = expand(function, label, rest)
    fill = with_step_label(label, fill)
    run = _BatchRun(expanded.one)
    batcher = Batcher(size, get_held, fill, run, expanded.counts, bytes_max)

    def end() -> ItemPairs:
        if batch := batcher.take_held():
            yield from run(batch)
        yield from rest.end()

    return expanded.as_holder()._replace(
        many=lambda items: chain.from_iterable(map(run, fill(items))), end=end, batcher=batcher
    )


def make_terminal_chain(rest: ItemChain) -> ItemChain:
    """Return a terminal chain that passes items through unchanged.

    The chain also passes frames through if ``rest`` accepts frames.
    """
    return ItemChain(iter, frame=None if rest.frame is None else lambda rows: (rows,))


class _BatchRun:
    """Returns the pairs for a batch, with ``origin()`` disabled because it has many records."""

    def __init__(self, run: Callable[[list[Any]], ItemPairs]) -> None:
        self._run = run
        # The results of later steps can be large, so the first chunk is short.
        self._length = 2

    def __call__(self, batch: list[Any]) -> ItemPairs:
        return chain.from_iterable(self._iter_chunks(batch))

    def _iter_chunks(self, batch: list[Any]) -> Iterator[list[Any]]:
        # Call ``run`` lazily, because it can itself call user functions.
        pairs = chain.from_iterable(map(self._run, [batch]))
        length = self._length
        while True:
            start_s = time.perf_counter()
            with providing_origins(lambda: None):
                some = list(islice(pairs, length))
            if len(some) < length:
                break
            length = choose_length(some, start_s)
            self._length = min(length, ITEMS_AT_FIRST)
            yield some
        yield some
