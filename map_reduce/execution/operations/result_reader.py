"""Reads the results that a ``flat_map`` or ``map_batches`` function returns.

The later steps see each mutable item of a user's generator before that generator continues, as in a
nested ``for`` loop. Immutable items are read ahead, which is faster. The holder receives the
steps' results in chunks. ``fusion.py`` defines these two parts of a chain::

    generator ── one item ──▶ steps ── chunks ──▶ holder

A generator can change an item after its ``yield``. Two detectors notice that. Reference counts show
which items it can still change (``shuffle/values_in_use.py``), and outlines show what it has done
to them (``item_window.py``). This table says which path runs when:

=======================================  ===================  ====================================
if                                       path                 what happens
=======================================  ===================  ====================================
the function returns a list              fusion._expand       The list is passed on.
there are no steps                       read                 Items in use wait for the holder.
the items so far are immutable           read                 Items are read ahead.
otherwise, for the rest of the stream    read_through_steps   The steps run at each ``yield``.
... and the task has a limit             _read_with_limit     They run only for needed results.
the generator is the reader of a Source  HeldItemWatch        It is never read ahead.
=======================================  ===================  ====================================

Outlines are taken until the first verdict. The generator's code (``analysis/generator_code.py``)
decides of which items:

=====================================================  ===========================================
after a ``yield``, the code                            outlined items
=====================================================  ===========================================
changes no item                                        samples of eight
can add to an item, and has no other use for it        all, because it *can complete* its items
can change an item, but can also reuse or pass it on   the first 128, and then frequent samples
=====================================================  ===========================================

=========  ====================================================  =================================
verdict    ``flat_map`` (``step_runner.py``)                     ``Source`` (``changed_items.py``)
=========  ====================================================  =================================
recycled   a warning, if the holder gets such an object          the steps get copies
completed  items wait if it can complete them, else a warning    a warning
unclear    a warning                                             a warning
=========  ====================================================  =================================

The warning for the last two verdicts is omitted if the generator yields the changed object again.

If a task with a limit reads a generator that can complete its items:

=====================================================  ===========================================
so far, completing an item has                         the last item that the task needs
=====================================================  ===========================================
changed the results of the steps                       waits for one more step of the generator
not happened, or not changed these results             causes a warning, if the generator holds it
=====================================================  ===========================================
"""

from __future__ import annotations

import sys
import time
from collections import Counter, deque
from collections.abc import Generator, Iterable, Iterator, Mapping
from itertools import chain, islice
from types import FunctionType, GeneratorType
from typing import Any, NamedTuple

from map_reduce.errors import shown, with_article
from map_reduce.execution.current_step import with_step_label
from map_reduce.execution.diagnostics.error_causes import reject_result
from map_reduce.execution.operations.changed_items import read_and_watch
from map_reduce.execution.operations.chunk_size import (
    ITEMS_AT_FIRST,
    LIST_BYTES_MAX,
    LIST_S_MAX,
    choose_length,
    estimate_bytes,
)
from map_reduce.execution.operations.record_steps import StepCount
from map_reduce.execution.operations.step_runner import Demand, LaterSteps, StepRunner
from map_reduce.execution.shuffle.serialization import SCALARS
from map_reduce.execution.shuffle.values_in_use import (
    find_indices_containing,
    has_mutable_values,
    objects_in_use,
)
from map_reduce.util.native import compiled

CHUNKS_BETWEEN_SAMPLES_MAX = 1 << 12
"""Maximum number of chunks between two samples. The interval grows with the number of chunks."""

_END = object()

_RESULT_S_MAX = LIST_S_MAX / ITEMS_AT_FIRST
"""Maximum time for a call's first result, if a whole first chunk is to be read."""


class PairLimit(NamedTuple):
    """The maximum number of pairs that a task needs.

    Attributes:
        is_direct: whether each result of the chain's steps becomes one of these pairs.
        skips: whether a bad record can discard results, so that they do not count.
    """

    pairs: int
    is_direct: bool
    skips: bool


class InterruptedCall(NamedTuple):
    """The remaining results of a function for one item, of which the first is mutable."""

    results: Iterator[Any]
    item: Any


def is_lazy(results: Any) -> bool:
    """Return whether iterating over a function's results can run code that changes their items."""
    kind = type(results)
    if kind is GeneratorType or hasattr(kind, "__next__"):
        return True
    return isinstance(getattr(kind, "__iter__", None), FunctionType) and not _is_frame(results)


def read_immutable(
    items: Iterator[Any], some: list[Any], length: int, checks_tuples: bool = True
) -> bool:
    """Append up to ``length`` items to ``some``, but stop after the first that could be mutable.

    Returns whether they are all immutable. After an error, ``some`` has the items before it.
    """
    for item in islice(items, length):
        some.append(item)
        if type(item) is str or type(item) in SCALARS:
            continue
        if not (checks_tuples and type(item) is tuple):
            return False
        for part in item:
            if type(part) not in SCALARS:
                return False
    return True


class ResultReader:
    """Reads the results of one step's function, and passes them on in chunks of bounded size.

    A generator can complete an item after yielding it, but the holder can copy the item at any
    time. Items that the generator still references are therefore held back for the next chunk.

    Args:
        steps: the later steps that finish each item before they take the next, if there are any.
        is_held: whether the holder keeps the items, instead of only counting them.
    """

    def __init__(
        self,
        count: StepCount,
        *,
        steps: LaterSteps | None = None,
        is_held: bool = True,
        limit: PairLimit | None = None,
    ) -> None:
        self._count = count
        self._steps = None if steps is None else steps.run
        self._runner = StepRunner(count, steps or LaterSteps(iter), is_held=is_held)
        self._is_held = is_held
        self._pull = with_step_label(count.label, _pull)
        # The number of results that the task still needs. Later steps must not run for any others.
        self._needed = None if limit is None else limit.pairs
        self._limit = limit
        # The steps' results can be far larger than their items, so these chunks start small.
        self._has_small_results = False
        self._chunks = 0
        self._next_sample = 0 if is_held and steps is None else sys.maxsize

    def read(
        self, results: Any, item: Any, interrupted: list[InterruptedCall]
    ) -> Iterator[list[Any]]:
        """Yield a function's results for one item.

        If there are later steps, stop at an item that can change, and append to ``interrupted``.
        """
        count = self._count
        count.generator_s = 0.0
        length = ITEMS_AT_FIRST
        some: list[Any] = []
        has_results = False
        failure: BaseException | None = None
        try:
            is_generator = type(results) is GeneratorType
            remaining = results if is_generator else iterate_results(results)
            may_change = is_generator or is_lazy(results)
            if may_change and self._steps is None:
                self._take(remaining, some, length)
                if has_results := len(some) == length:
                    yield from self._hold_back(some, remaining, None)
            else:
                while True:
                    start_s = time.perf_counter()
                    count.has_moved = True
                    if not may_change:
                        some += islice(remaining, length)
                    # Checking a tuple takes longer than passing it on alone.
                    elif not read_immutable(remaining, some, length, checks_tuples=False):
                        # Pop the item, or it would look as if the generator still held it.
                        remaining = chain(map(list.pop, [[some.pop()]]), remaining)
                        interrupted.append(InterruptedCall(remaining, item))
                    if len(some) < length:
                        break
                    length = choose_length(some, start_s)
                    has_results = True
                    yield some
                    some = []
        except GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001  skip re-raises or records it
            failure = error
        finally:
            count.generator_s = 0.0 if interrupted else None
        # If the task can continue after the error, the results before it count.
        if failure is None or count.skipper is not None:
            yield some
        if failure is not None:
            count.skip(item, failure, has_results=has_results or bool(some))

    def count_results(self, results: Iterator[Any]) -> Iterator[Any]:
        """Return results of the later steps that are not held back, counted toward the limit."""
        return results if self._needed is None else map(self._count_result, results)

    def _count_result(self, result: Any) -> Any:
        assert self._needed is not None
        self._needed -= 1
        return result

    def read_through_steps(self, results: Any, item: Any) -> Iterable[Any]:
        """Return the later steps' results for one item.

        These steps finish each of the function's results before the next one is produced.
        """
        # Call through local variables, because Python 3.11 does not optimize calls of attributes.
        steps = self._steps
        runner = self._runner
        pull = self._pull
        assert steps is not None
        generator = pull(self._count, results, item)
        if self._limit is not None:
            return self._read_with_limit(generator, results, self._limit)
        if runner.calls_to_skip:
            runner.calls_to_skip -= 1
            stream = steps(generator)
        else:
            stream = runner.run(generator)
        if not self._is_held:
            return stream
        # This avoids ``_hold_back`` in the usual case, because most generators are short.
        start_s = time.perf_counter()
        held = [next(stream, _END)]
        if held[0] is _END:
            return ()
        if self._has_small_results and time.perf_counter() - start_s < _RESULT_S_MAX:
            held += islice(stream, ITEMS_AT_FIRST - 1)
            if len(held) < ITEMS_AT_FIRST:
                return held
        self._has_small_results = ITEMS_AT_FIRST * estimate_bytes(held[-1]) <= LIST_BYTES_MAX
        return chain.from_iterable(self._read_rest(held, stream, results))

    def _read_with_limit(
        self, generator: Iterator[Any], results: Any, limit: PairLimit
    ) -> Iterable[Any]:
        """Return the later steps' results for one item, but run no step for unneeded results."""
        steps = self._runner.run
        if limit.is_direct and limit.skips:
            self._needed = limit.pairs
        demand = Demand(self._needed or 0, results, can_pass_failure=not limit.skips)
        if limit.is_direct:
            ahead = _ReadAhead(generator, results, self._count)
            stream = steps(iter(ahead), demand)
            return chain.from_iterable(self._read_rest([], stream, results, ahead))
        if not self._is_held:
            return self.count_results(steps(generator, demand))
        # A batch can turn a few items into all the pairs, so only the first chunk counts as needed.
        stream = steps(generator, demand._replace(results=min(demand.results, ITEMS_AT_FIRST)))
        return chain.from_iterable(self._read_rest([], stream, results))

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
        has_limit = source is not None and self._needed is not None
        # If the task can stop after any chunk, the chunks' lengths determine the number of calls.
        can_stop = self._limit is not None and (self._limit.skips or not self._limit.is_direct)
        length = ITEMS_AT_FIRST if source is None or can_stop else len(held) + 1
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
            self._take(stream, held, wanted - len(held))
            if len(held) < wanted:
                return
            length = choose_length(held, start_s)

    def _take(self, stream: Iterator[Any], held: list[Any], length: int) -> None:
        """Append the stream's next items to ``held``, and occasionally check if they change."""
        self._chunks += 1
        if self._chunks <= self._next_sample:
            held += islice(stream, length)
            return
        self._next_sample = self._chunks + min(self._chunks, CHUNKS_BETWEEN_SAMPLES_MAX)
        read_and_watch(stream, length, self._count.label.text, held)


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
    before = count.items_out
    try:
        for result in results if type(results) is GeneratorType else iterate_results(results):
            count.items_out += 1
            yield result
    except GeneratorExit:
        raise
    except BaseException as error:  # noqa: BLE001  skip re-raises or records it
        count.skip(item, error, has_results=count.items_out > before)
    finally:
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


def _is_frame(results: Any) -> bool:
    if not hasattr(results, "__arrow_c_stream__"):
        return False
    # Imported lazily, because few pipelines use frames.
    from map_reduce.readers.frames import is_frame

    return is_frame(results)


def to_arrow_rows(results: Any, count: StepCount, item: Any) -> Any:
    """Return a function's result as ``ArrowRows``, or None if it is not a suitable frame."""
    try:
        if not _is_frame(results):
            return None
        from map_reduce.execution.operations.returned_frames import keep_in_arrow

        return keep_in_arrow(results)
    except BaseException as error:  # noqa: BLE001  skip re-raises or records it
        count.skip(item, error)
        return ()


def iterate_results(results: Any) -> Iterator[Any]:
    """Return an iterator over a function's results. Raises TypeError for a single item."""
    # The checks below take longer than a short generator does.
    if type(results) is GeneratorType:
        return results
    if _is_frame(results):
        from map_reduce.readers.frames import DataFrameRows

        return iter(DataFrameRows.of(results))
    if error := find_shape_error(results):
        raise reject_result(error)
    return iter(results)


def find_shape_error(results: Any) -> TypeError | None:
    """Return the error for a result that is not a collection of items, or None if it is one."""
    kind = type(results)
    if kind is list or _is_frame(results):
        return None
    hint = "a list of items; for a single one, [item]"
    # These are iterable, but iterating over them would silently give the wrong items.
    if hasattr(kind, "columns") or hasattr(results, "columns"):
        parts = "columns"
        hint = "a list of items, or a pandas, Polars or Arrow frame that is not lazy"
    elif isinstance(results, Mapping):
        parts = "keys"
        hint = f"pyarrow.table(result) if it is a dict of columns. Otherwise return {hint}"
    elif isinstance(results, str | bytes | bytearray):
        parts = "characters"
    elif _is_iterable(results):
        return None
    else:
        return TypeError(
            f"the function returned {shown(results)} instead of a list of items; for a single item "
            "return [item], for none []"
        )
    return TypeError(
        f"the function returned {shown(results)}, {with_article(kind.__name__)}, and its {parts} "
        f"would become the items. Return {hint}"
    )


def _is_iterable(results: Any) -> bool:
    """Return whether ``iter`` accepts an object, without calling a user's ``__iter__``."""
    if isinstance(getattr(type(results), "__iter__", None), FunctionType):
        return True
    try:
        iter(results)
    except TypeError:
        return False
    return True
