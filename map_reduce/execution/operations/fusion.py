"""Fuses a stage's item operations into a single stream of generators.

An :class:`ItemChain` takes items, and returns the pairs for the task's collector. Chains are built
from back to front: prepending an operation to a chain creates a new chain.

Each step is a generator that pulls one item at a time from the previous step. As a result, items
do not accumulate between steps, a dropped item causes no further work, and the most recently read
record is always the one being processed. The innermost labelled stack frame identifies the running
step (``current_step.py``).

A chain has two parts. Its *steps* finish each item before they take the next. Its *holder* is
everything from the first operation that keeps items, such as a batch, a join or the stage's output.
The steps see each mutable item of a user's generator before that generator continues, as in a
nested ``for`` loop. Immutable items are read ahead, which is faster. The holder receives the
steps' results in chunks (:class:`_ResultReader`)::

    generator ── one item ──▶ steps ── chunks ──▶ holder
"""

from __future__ import annotations

import gc
import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, islice, repeat
from types import FunctionType, GeneratorType
from typing import Any, NamedTuple

from map_reduce.counters import no_final_pairs, providing_origins
from map_reduce.errors import shown, with_article
from map_reduce.execution.operations.changed_items import (
    CHUNKS_BETWEEN_SAMPLES_MAX,
    ITEMS_PER_SAMPLE,
    read_and_watch,
    watch_completion,
)
from map_reduce.execution.operations.current_step import with_step_label
from map_reduce.execution.operations.lazy_rows import RowNarrower, skip_by_key
from map_reduce.execution.operations.record_steps import Batcher, ItemGate, ItemStream, StepCount
from map_reduce.execution.shuffle.serialization import SCALARS
from map_reduce.execution.shuffle.values_in_use import (
    find_indices_containing,
    has_mutable_values,
    objects_in_use,
)
from map_reduce.execution.step_failures import StepFailure, StepLabel
from map_reduce.util.native import compiled
from map_reduce.util.running_task import running_task

ITEMS_AT_FIRST = 1 << 4
"""Number of items in the first chunk that is read from a generator."""

ITEMS_AT_A_TIME = 1 << 12
"""Maximum number of items per chunk that is read from a generator."""

LIST_BYTES_MAX = 4 << 20
"""Approximate maximum size in bytes of a chunk that is read from a generator."""

LIST_S_MAX = 0.01
"""Approximate maximum time to read one chunk from a generator.

This also limits memory for objects that do not report their true size, but are slow to create.
"""

ItemFunction = Callable[[Any], Any]
ItemPairs = Iterable[Any]


class PairLimit(NamedTuple):
    """The maximum number of pairs that a task needs.

    Attributes:
        is_direct: whether each result of the chain's steps becomes one of these pairs.
        skips: whether a bad record can discard results, so that they do not count.
    """

    pairs: int
    is_direct: bool
    skips: bool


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
        drops_items: whether the holder only counts its items.
        limit: the limit of the task. It must be set on each chain that :func:`expand` extends.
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
    limit: PairLimit | None = None

    def get_holder(self) -> ItemStream:
        """Return the part of the chain that follows its steps."""
        return self.holder or self.many

    def as_holder(self) -> ItemChain:
        """Return the same chain, marked as one whose first operation keeps its items."""
        return self._replace(steps=None, holder=None, drops_items=False)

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
    """Return a new chain that runs the generator ``step(label, count, items)`` before ``rest``."""
    count = StepCount(label)
    many = rest.many
    later = rest.steps
    own = partial(step, label, count)
    return ItemChain(
        lambda items: many(own(items)),
        rest.end,
        None,
        (count, *rest.counts),
        steps=own if later is None else lambda items: later(own(items)),
        holder=rest.get_holder(),
        drops_items=rest.drops_items,
    )


def transform(function: ItemFunction, label: StepLabel, rest: ItemChain) -> ItemChain:
    """Prepend a step that replaces each item with the function's result."""
    return _prepend_step(partial(with_step_label(label, _transform), function), label, rest)


def _transform(
    function: ItemFunction, label: StepLabel, count: StepCount, items: Iterable[Any]
) -> Iterator[Any]:
    """Yield the function's result for each item.

    As in the other steps, the inner ``try`` covers only the call. This way, neither an error in an
    earlier step nor the closing of this generator is attributed to this step.
    """
    passed = 0
    try:
        for item in items:
            count.has_moved = True
            try:
                result = function(item)
            except BaseException as error:
                if count.is_leading and running_task().hand_over_record(error):
                    return
                raise StepFailure(label, item, error) from error
            passed += 1
            yield result
    finally:
        count.items_out += passed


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
    label: StepLabel,
    count: StepCount,
    items: Any,
) -> Iterator[Any]:
    lookup = rest.lookup
    # Decoding only the filter's columns is faster only if few rows are needed in full. A row is
    # needed if it passes both this filter and any following join.
    needed = count.items_out
    if lookup is not None:
        needed = min(needed, rest.counts[rest.join_at].items_out)
    get_row = items.kept_row if narrower.narrow(items, needed) else None
    if get_row is not None and lookup is not None and not lookup.count_unchecked():
        lookup.skip_rows(items)
    passed = 0
    skipped = 0
    try:
        for item in items:
            count.has_moved = True
            try:
                if not function(item):
                    continue
            except BaseException as error:
                if count.is_leading and running_task().hand_over_record(error):
                    return
                raise StepFailure(label, items.whole_row() if get_row else item, error) from error
            passed += 1
            if get_row is None:
                yield item
            elif (row := get_row()) is None:
                skipped += 1
            else:
                yield row
    finally:
        count.items_out += passed
        # Count the skipped rows for the steps before the join too. Those steps never received the
        # rows, but would have passed them on.
        for bypassed in rest.counts[: rest.join_at]:
            bypassed.items_out += skipped


def expand(
    function: ItemFunction, label: StepLabel, rest: ItemChain, skips: bool = False
) -> ItemChain:
    """Prepend a step that replaces each item with all the items that the function returns.

    Args:
        skips: whether the task continues after a bad record.
    """
    count = StepCount(label)
    counts = (count, *rest.counts)
    reader = _ResultReader(count, rest, skips)
    chunks = partial(with_step_label(label, _expand), function, reader, label, count)
    flatten = chain.from_iterable
    if rest.frame is not None:
        run_frame = rest.frame

        def run_with_frames(items: Iterable[Any]) -> Iterator[ItemPairs]:
            remaining = iter(items)
            frames = list[Any]()
            while True:
                yield rest.many(flatten(chunks(remaining, frames, [])))
                if not frames:
                    return
                count.items_out += len(frames[0])
                yield run_frame(frames.pop())

        def many(items: Iterable[Any]) -> Iterator[Any]:
            return chain.from_iterable(run_with_frames(items))

        # Frames bypass the holder, so an earlier generator has to run this whole chain.
        return ItemChain(many, rest.end, None, counts, steps=many, holder=iter)

    later = rest.steps
    holder = rest.get_holder()
    expand_lazily = partial(with_step_label(label, _expand_lazily), function, reader, label, count)

    def run_with_steps(items: Iterable[Any]) -> Iterator[Iterable[Any]]:
        assert later is not None
        remaining = iter(items)
        interrupted: list[_InterruptedCall] = []
        yield reader.count_results(later(flatten(chunks(remaining, None, interrupted))))
        if interrupted:
            yield from expand_lazily(interrupted.pop(), remaining)

    def steps(items: Iterable[Any]) -> Iterator[Any]:
        if later is None:
            return flatten(chunks(items, None, []))
        return chain.from_iterable(run_with_steps(items))

    return ItemChain(
        lambda items: holder(steps(items)),
        rest.end,
        None,
        counts,
        steps=steps,
        holder=holder,
        drops_items=rest.drops_items,
    )


def _expand(
    function: ItemFunction,
    reader: _ResultReader,
    label: StepLabel,
    count: StepCount,
    items: Iterable[Any],
    frames: list[Any] | None,
    interrupted: list[_InterruptedCall],
) -> Iterator[list[Any]]:
    """Yield all items that the function returns for each item, in chunks.

    Args:
        frames: if it is a list, stop at the first result that can stay in Arrow format, and append
            that result.
        interrupted: receives the call at which this function stops, because later steps have to
            see its results one at a time.
    """
    passed = 0
    try:
        for item in items:
            count.has_moved = True
            try:
                results = function(item)
            except BaseException as error:
                if count.is_leading and running_task().hand_over_record(error):
                    return
                raise StepFailure(label, item, error) from error
            if type(results) is list:
                length = len(results)
                count.latest = length
                passed += length
                yield results
            elif frames is None or (rows := _keep_in_arrow(results, label, item)) is None:
                count.latest = 0
                for some in reader.read(results, item, interrupted):
                    count.latest += len(some)
                    passed += len(some)
                    yield some
                    # Drop this reference, or the reader would assume that the user's generator
                    # still holds the items.
                    del some
                if interrupted:
                    return
            elif rows:
                frames.append(rows)
                return
    finally:
        count.items_out += passed


def _expand_lazily(
    function: ItemFunction,
    reader: _ResultReader,
    label: StepLabel,
    count: StepCount,
    interrupted: _InterruptedCall,
    items: Iterator[Any],
) -> Iterator[Iterable[Any]]:
    """Finish the interrupted call, expand the other items, and yield the later steps' results."""
    yield from reader.read_through_steps(*interrupted)
    del interrupted
    for item in items:
        count.has_moved = True
        try:
            results = function(item)
        except BaseException as error:
            if count.is_leading and running_task().hand_over_record(error):
                return
            raise StepFailure(label, item, error) from error
        count.latest = 0
        count.generator_s = 0.0
        yield from reader.read_through_steps(results, item)


class _InterruptedCall(NamedTuple):
    """The remaining results of a function for one item, of which the first is mutable."""

    results: Iterator[Any]
    item: Any


def _is_lazy(results: Any) -> bool:
    """Return whether iterating over a function's results can run code that changes their items."""
    kind = type(results)
    if kind is GeneratorType or hasattr(kind, "__next__"):
        return True
    return isinstance(getattr(kind, "__iter__", None), FunctionType) and not _is_frame(results)


def read_immutable(
    items: Iterator[Any], length: int, checks_tuples: bool = True
) -> tuple[list[Any], bool]:
    """Read up to ``length`` items, but stop after the first one that could be mutable.

    Returns the items, and whether they are all immutable.
    """
    some = []
    for item in islice(items, length):
        some.append(item)
        if type(item) is str or type(item) in SCALARS:
            continue
        if not (checks_tuples and type(item) is tuple):
            return some, False
        for part in item:
            if type(part) not in SCALARS:
                return some, False
    return some, True


class _ResultReader:
    """Reads the results of one step's function, and passes them on in chunks of bounded size.

    A generator can complete an item after yielding it, but the holder can copy the item at any
    time. Items that the generator still references are therefore held back for the next chunk.

    Args:
        skips: as in :func:`expand`.
    """

    def __init__(self, count: StepCount, rest: ItemChain, skips: bool) -> None:
        # Checking a tuple takes longer than passing it on alone. It pays off if a generator can
        # fail without ending the task, because later steps are then not called for its items.
        self._checks_tuples = skips
        self._count = count
        self._steps = rest.steps
        self._is_held = not rest.drops_items
        self._pull = with_step_label(count.label, _pull)
        # The number of results that the task still needs. Later steps must not run for any others.
        self._needed = None if rest.limit is None else rest.limit.pairs
        self._limit = rest.limit
        self._calls_to_watch = ITEMS_PER_SAMPLE
        self._chunks = 0
        self._next_sample = 0 if self._is_held else sys.maxsize

    def read(
        self, results: Any, item: Any, interrupted: list[_InterruptedCall]
    ) -> Iterator[list[Any]]:
        """Yield a function's results for one item.

        If there are later steps, stop at an item that can change, and append to ``interrupted``.
        """
        count = self._count
        count.generator_s = 0.0
        length = ITEMS_AT_FIRST
        try:
            is_generator = type(results) is GeneratorType
            remaining = results if is_generator else iterate_results(results)
            may_change = is_generator or _is_lazy(results)
            if may_change and self._steps is None:
                some = self._take(remaining, length)
                if len(some) == length:
                    yield from self._hold_back(some, remaining, None)
            else:
                while True:
                    start_s = time.perf_counter()
                    count.has_moved = True
                    if may_change:
                        some, is_immutable = read_immutable(remaining, length, self._checks_tuples)
                        if not is_immutable:
                            # Pop the item, or it would look as if the generator still held it.
                            remaining = chain(map(list.pop, [[some.pop()]]), remaining)
                            interrupted.append(_InterruptedCall(remaining, item))
                    else:
                        some = [*islice(remaining, length)]
                    if len(some) < length:
                        break
                    length = choose_length(some, start_s)
                    yield some
        except GeneratorExit:
            raise
        except BaseException as error:
            raise StepFailure(count.label, item, error) from error
        finally:
            count.generator_s = 0.0 if interrupted else None
        yield some

    def count_results(self, results: Iterator[Any]) -> Iterator[Any]:
        """Return results of the later steps that are not held back, counted toward the limit."""
        return results if self._needed is None else map(self._count_result, results)

    def _count_result(self, result: Any) -> Any:
        assert self._needed is not None
        self._needed -= 1
        return result

    def read_through_steps(self, results: Any, item: Any) -> Iterable[Iterable[Any]]:
        """Return the later steps' results for one item.

        These steps finish each of the function's results before the next one is produced.
        """
        assert self._steps is not None
        generator = self._pull(self._count, results, item)
        pulled: Iterator[Any] = generator
        if self._limit is not None and self._limit.is_direct:
            if self._limit.skips:
                self._needed = self._limit.pairs
            ahead = _ReadAhead(pulled, results, self._count)
            return self._read_rest([], self._steps(ahead), results, ahead)
        # Watching keeps references to items, which would delay the end of a task with a limit.
        if self._calls_to_watch and self._limit is None:
            self._calls_to_watch -= 1
            pulled = chain(watch_completion(generator, self._count.label.text), generator)
        stream = self._steps(pulled)
        if not self._is_held:
            return (stream,)
        if self._needed is not None:
            return self._read_rest([], stream, results)
        # This repeats the usual case of ``_take``, because most generators are short.
        if self._chunks < self._next_sample:
            self._chunks += 1
            held = [*islice(stream, ITEMS_AT_FIRST)]
        else:
            held = self._take(stream, ITEMS_AT_FIRST)
        return (held,) if len(held) < ITEMS_AT_FIRST else self._read_rest(held, stream, results)

    def _read_rest(
        self, held: list[Any], stream: Iterator[Any], source: Any, ahead: _ReadAhead | None = None
    ) -> Iterator[list[Any]]:
        yield from self._hold_back(held, stream, source, ahead)
        if self._needed is not None:
            self._needed -= len(held)
        yield held

    def _hold_back(
        self, held: list[Any], stream: Iterator[Any], source: Any, ahead: _ReadAhead | None = None
    ) -> Iterator[list[Any]]:
        """Yield the finished items of ``held`` and the stream, and leave the last ones in ``held``.

        Args:
            source: the function's results, if the stream has passed through later steps.
            ahead: the input of these steps, if their results are the task's pairs.
        """
        length = ITEMS_AT_FIRST
        has_limit = source is not None and self._needed is not None
        while True:
            if held:
                finished = len(held)
                if ahead is not None and finished >= (self._needed or 0):
                    ahead.finish(held)
                # Without ``ahead``, the generator cannot advance alone. Holding items back would
                # then call the later steps for items that a task with a limit does not need.
                elif self._is_held and (ahead is not None or not has_limit):
                    finished = _count_finished(held, source, has_limit)
                items = held[:finished]
                del held[:finished]
                if self._needed is not None:
                    self._needed -= finished
                yield items
                # Drop this reference, or it would look as if the generator still held the items.
                del items
            if has_limit:
                length = max(1, min(length, self._needed or 0))
            # Read more items than are already buffered, so that the loop makes progress even if no
            # buffered item can be yielded yet.
            wanted = max(length, 2 * len(held))
            if ahead is not None:
                wanted = min(wanted, max(1, self._needed or 0))
            start_s = time.perf_counter()
            self._count.has_moved = True
            held += self._take(stream, wanted - len(held))
            if len(held) < wanted:
                return
            length = choose_length(held, start_s)

    def _take(self, stream: Iterator[Any], length: int) -> list[Any]:
        """Return the next items of the stream, and occasionally check whether they change."""
        self._chunks += 1
        if self._chunks <= self._next_sample:
            return [*islice(stream, length)]
        self._next_sample = self._chunks + min(self._chunks // 2, CHUNKS_BETWEEN_SAMPLES_MAX)
        return read_and_watch(stream, length, self._count.label.text)


class _ReadAhead:
    """Iterates over a generator's items, and can advance the generator without the later steps."""

    def __init__(self, items: Iterator[Any], generator: Any, count: StepCount) -> None:
        self._items = items
        self._generator = generator
        self._count = count
        self._unused: deque[Any] = deque()

    def __iter__(self) -> Iterator[Any]:
        for item in self._items:
            yield item
            while self._unused:
                yield self._unused.popleft()

    def finish(self, results: list[Any]) -> None:
        """Advance the generator until it cannot change the last results that the task needs."""
        unused = self._unused
        while find_indices_containing(objects_in_use(results), [self._generator]):
            length = len(unused)
            self._count.has_moved = True
            unused += islice(self._items, max(1, length))
            if len(unused) == length:
                return


def _pull(count: StepCount, results: Any, item: Any) -> Generator[Any, None, None]:
    """Yield a function's results one at a time, and count them."""
    before = count.latest
    try:
        for result in results if type(results) is GeneratorType else iterate_results(results):
            count.latest += 1
            yield result
    except GeneratorExit:
        raise
    except BaseException as error:
        raise StepFailure(count.label, item, error) from error
    finally:
        count.items_out += count.latest - before
        count.generator_s = None


def _are_private_before_last(items: list[Any]) -> bool:
    """Return True if a fast check shows that only the list refers to its items, except the last."""
    last = items.pop()
    are_private = compiled is not None and compiled.are_private(items, Counter)
    items.append(last)
    return are_private


def _count_finished(items: list[Any], source: Any, has_limit: bool) -> int:
    """Return the number of items before the first item that a generator can still mutate.

    Args:
        source: the generator, if the items have passed through later steps.
        has_limit: whether holding an item back can cause calls that the task does not need.
    """
    # The last item is usually in use. Assuming that it is saves a search through all items.
    checked = len(items) if has_limit else len(items) - 1
    if not has_limit and _are_private_before_last(items):
        return checked
    if not has_mutable_values(items):
        return len(items)
    in_use = objects_in_use(islice(items, checked))
    finished = next(iter(find_indices_containing(in_use, items)), checked)
    if source is None:
        return finished
    # A later step can add a shared object to each item, which would hold them all back.
    is_stalled = not finished and len(items) * estimate_bytes(items[-1]) > LIST_BYTES_MAX
    if (has_limit or is_stalled) and not find_indices_containing(in_use, [source]):
        return checked
    return finished


class Lookup(NamedTuple):
    """Describes a broadcast join on columns, so that a reader can skip the rows that it drops.

    Attributes:
        names: the key's column names in a dict, or its indexes in a tuple or list.
        first: as in ``JoinTable``.
        keeps: True keeps the items that have a match, and False keeps those that have none. It is
            None if the results are pairs.
        count_unchecked: returns how many more keys must pass through ``join`` for its key checks.
    """

    names: tuple[Any, ...]
    first: dict[Any, Any]
    keeps: bool | None
    keeps_unmatched: bool
    count_unchecked: Callable[[], int]

    def skip_rows(self, items: Iterable[Any]) -> None:
        """If the items are lazy rows, make their reader skip the rows that the join would drop."""
        if self.keeps is not None or not self.keeps_unmatched:
            skip_by_key(items, self.names, self.first, self.keeps is not False)


def probe(join: ItemFunction, lookup: Lookup, label: StepLabel, rest: ItemChain) -> ItemChain:
    """Like :func:`expand` with ``join``, but use ``lookup`` to skip lazy rows."""
    quick = with_step_label(label, _join)
    general = with_step_label(label, _expand)

    def step(label: StepLabel, count: StepCount, items: Iterable[Any]) -> Iterator[Any]:
        if (unchecked := lookup.count_unchecked()) == 0:
            return quick(join, lookup, label, count, items)
        remaining = iter(items)
        reader = _ResultReader(count, AS_PAIRS, skips=False)
        checked = general(join, reader, label, count, islice(remaining, unchecked), None, [])
        return chain(chain.from_iterable(checked), quick(join, lookup, label, count, remaining))

    return _prepend_step(step, label, rest)._replace(lookup=lookup)


def expand_for_join(function: ItemFunction, label: StepLabel, rest: ItemChain) -> ItemChain:
    """Like :func:`expand`, for the functions that key and route the items of a join."""
    return _prepend_step(partial(with_step_label(label, _join), function, None), label, rest)


def _join(
    join: ItemFunction,
    lookup: Lookup | None,
    label: StepLabel,
    count: StepCount,
    items: Iterable[Any],
) -> Iterator[Any]:
    """Like ``_expand``, but faster, because ``join`` always returns a new list."""
    if lookup is not None:
        lookup.skip_rows(items)
    passed = 0
    try:
        for item in items:
            count.has_moved = True
            try:
                results = join(item)
            except BaseException as error:
                raise StepFailure(label, item, error) from error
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


def _is_frame(results: Any) -> bool:
    if not hasattr(results, "__arrow_c_stream__"):
        return False
    # Imported lazily, because few pipelines use frames.
    from map_reduce.readers.frames import is_frame

    return is_frame(results)


def _keep_in_arrow(results: Any, label: StepLabel, item: Any) -> Any:
    """Return a function's result as ``ArrowRows``, or None if it is not a suitable frame."""
    try:
        if not _is_frame(results):
            return None
        from map_reduce.execution.operations.returned_frames import keep_in_arrow

        return keep_in_arrow(results)
    except BaseException as error:
        raise StepFailure(label, item, error) from error


def choose_length(items: list[Any], start_s: float) -> int:
    """Return the length of the next chunk, given the current one and when filling it started."""
    in_time = len(items) * LIST_S_MAX / max(time.perf_counter() - start_s, 1e-9)
    fitting = min(int(in_time), LIST_BYTES_MAX // estimate_bytes(items[-1]))
    return max(2, min(8 * len(items), fitting, ITEMS_AT_A_TIME))


def estimate_bytes(item: Any) -> int:
    """Estimate an item's size in bytes by sampling the top levels of its object graph."""
    level = [item]
    total = 1
    for _ in range(3):
        total += sum(sys.getsizeof(part, 0) for part in level)
        containers = [part for part in level if isinstance(part, tuple | list | dict)]
        level = gc.get_referents(*containers)[:32]
    return total


def iterate_results(results: Any) -> Iterator[Any]:
    """Return an iterator over a function's results. Raises TypeError for a single item."""
    # The checks below take longer than a short generator does.
    if type(results) is GeneratorType:
        return results
    if _is_frame(results):
        from map_reduce.readers.frames import DataFrameRows

        return iter(DataFrameRows.of(results))
    is_table = hasattr(type(results), "columns") or hasattr(results, "columns")
    # These are iterable, but iterating over them would silently give the wrong items.
    if isinstance(results, str | bytes | bytearray | Mapping) or is_table:
        hint = "a list of items; for a single one, [item]"
        if is_table:
            parts = "columns"
            hint = "a list of items, or a pandas, Polars or Arrow frame that is not lazy"
        elif isinstance(results, Mapping):
            parts = "keys"
            hint = f"pyarrow.table(result) if it is a dict of columns. Otherwise return {hint}"
        else:
            parts = "characters"
        raise TypeError(
            f"the function returned {shown(results)}, {with_article(type(results).__name__)}, and "
            f"its {parts} would become the items. Return {hint}"
        )
    try:
        return iter(results)
    except TypeError:
        # An error from the object's own ``__iter__`` method is more informative than ours.
        if hasattr(results, "__iter__"):
            raise
    raise make_single_result_error(results)


def make_single_result_error(result: Any, hint: str = "") -> TypeError:
    """Return the error for a function that returned a single value instead of a list."""
    return TypeError(
        f"the function returned {shown(result)} instead of a list of items; for a single item "
        f"return [item], for none []{hint}"
    )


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
) -> ItemChain:
    """Prepend a step that calls the function for each batch from ``fill``, and a final one."""
    expanded = expand(function, label, rest)
    fill = with_step_label(label, fill)
    batcher = Batcher(size, get_held, run := partial(_run_batch_without_origin, expanded.one))

    def end() -> ItemPairs:
        yield from batcher.flush()
        yield from rest.end()

    return expanded.as_holder()._replace(
        many=lambda items: chain.from_iterable(map(run, fill(items))), end=end, batcher=batcher
    )


def prepend_gate(gate: ItemGate, rest: ItemChain) -> ItemChain:
    """Return a chain that passes only the items and frames that the gate admits to ``rest``."""
    gate.later_counts = rest.counts
    gated = rest._replace(many=lambda items: rest.many(filter(gate.admits, items)))
    return gated._replace(frame=None if rest.frame is None else gated.one)


def make_terminal_chain(rest: ItemChain) -> ItemChain:
    """Return a terminal chain that passes items through unchanged.

    The chain also passes frames through if ``rest`` accepts frames.
    """
    return ItemChain(iter, frame=None if rest.frame is None else lambda rows: (rows,))


def _run_batch_without_origin(run: Callable[[list[Any]], ItemPairs], batch: list[Any]) -> ItemPairs:
    """Return the pairs for a batch, with ``origin()`` disabled because a batch has many records."""

    def iter_item_lists() -> Iterator[list[Any]]:
        # Call ``run`` lazily, because it can itself call user functions.
        pairs = chain.from_iterable(map(run, [batch]))
        length = ITEMS_AT_FIRST
        while True:
            start_s = time.perf_counter()
            with providing_origins(lambda: None):
                some = list(islice(pairs, length))
            if len(some) < length:
                break
            length = choose_length(some, start_s)
            yield some
        yield some

    return chain.from_iterable(iter_item_lists())
