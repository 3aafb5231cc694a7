"""Fuses the operations on items into one function.

Each operation is put in front of a :class:`ItemChain`, which is all that follows it, and gives a
new one. A chain takes one item or a list of them, and returns the pairs for the task's collector.

An item passes from function to function by itself, until an operation makes several of it. These
go on as a list, through one operation after another. That is faster, and it is the order of calls
that the same steps have on a list.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, islice, repeat
from operator import length_hint
from typing import Any, NamedTuple

from map_reduce.counters import no_final_pairs, providing_origins
from map_reduce.errors import shown
from map_reduce.execution.shuffle.values_in_use import can_change, objects_in_use, positions_with
from map_reduce.execution.step_failures import StepFailure, StepLabel

ITEMS_AT_A_TIME = 1 << 12
"""If one item gives more items than this, they go on in several lists."""

ItemFunction = Callable[[Any], Any]
ItemPairs = Iterable[Any]


class ItemChain(NamedTuple):
    """Some operations, up to the end of a stage.

    Attributes:
        end: returns the pairs of the items that are still held, after the last one.
        frame: takes the rows of a frame as ``ArrowRows``; None if they have to become dicts.
    """

    one: Callable[[Any], ItemPairs]
    many: Callable[[list[Any]], ItemPairs]
    end: Callable[[], ItemPairs] = no_final_pairs
    frame: Callable[[Any], ItemPairs] | None = None


AS_PAIRS = ItemChain(lambda pair: [pair], lambda pairs: pairs)
"""The end of a stage whose items are its pairs."""

AS_VALUES = ItemChain(lambda item: [(None, item)], lambda items: list(zip(repeat(None), items)))

AS_MARKS = ItemChain(
    lambda item: [(None, None)],
    lambda items: [(None, None)] * len(items),
    frame=lambda rows: repeat((None, None), len(rows)),
)
"""The end of a stage that only counts its items, so that they need not pickle."""

AS_KEYS = ItemChain(lambda key: [(key, 1)], lambda keys: zip(keys, repeat(1)))


def keyed_by(get_key: Callable[[], Any]) -> ItemChain:
    """Return the end of a stage that gives each item a key which depends on its record alone."""
    return ItemChain(
        lambda item: [(get_key(), item)], lambda items: list(zip(repeat(get_key()), items))
    )


def transform(function: ItemFunction, label: StepLabel, rest: ItemChain) -> ItemChain:
    """Replace each item by the function's result."""
    rest_one, rest_many = rest.one, rest.many

    def one(item: Any) -> ItemPairs:
        try:
            result = function(item)
        except BaseException as error:
            raise StepFailure(label, item, error) from error
        return rest_one(result)

    def many(items: list[Any]) -> ItemPairs:
        remaining = iter(items)
        try:
            results = [function(item) for item in remaining]
        except BaseException as error:
            raise StepFailure(label, _last_taken(items, remaining), error) from error
        return rest_many(results)

    return ItemChain(one, many, rest.end)


def select(function: ItemFunction, label: StepLabel, rest: ItemChain) -> ItemChain:
    """Keep the items for which the function's result is true."""
    rest_one, rest_many = rest.one, rest.many

    def one(item: Any) -> ItemPairs:
        try:
            if not function(item):
                return []
        except BaseException as error:
            raise StepFailure(label, item, error) from error
        return rest_one(item)

    def many(items: list[Any]) -> ItemPairs:
        remaining = iter(items)
        try:
            kept = [item for item in remaining if function(item)]
        except BaseException as error:
            raise StepFailure(label, _last_taken(items, remaining), error) from error
        return rest_many(kept)

    return ItemChain(one, many, rest.end)


def _last_taken(items: list[Any], remaining: Iterator[Any]) -> Any:
    return items[len(items) - length_hint(remaining) - 1]


def expand(function: ItemFunction, label: StepLabel, rest: ItemChain) -> ItemChain:
    """Replace each item by all the items that the function returns."""
    rest_one, rest_many, rest_frame = rest.one, rest.many, rest.frame

    def one(item: Any) -> ItemPairs:
        try:
            results = function(item)
        except BaseException as error:
            raise StepFailure(label, item, error) from error
        if type(results) is list and (count := len(results)) <= ITEMS_AT_A_TIME:
            return rest_one(results[0]) if count == 1 else rest_many(results)
        if rest_frame is not None and (rows := _keep_in_arrow(results, label, item)) is not None:
            return rest_frame(rows) if rows else []
        return chain.from_iterable(map(rest_many, _in_lists(results, label, item)))

    return ItemChain(one, lambda items: chain.from_iterable(map(one, items)), rest.end)


def _is_frame(results: Any) -> bool:
    if not hasattr(results, "__arrow_c_stream__"):
        return False
    from map_reduce.readers.frames import is_frame  # late: few pipelines have frames

    return is_frame(results)


def _keep_in_arrow(results: Any, label: StepLabel, item: Any) -> Any:
    """Return the results of a function as ``ArrowRows``; None unless they are a frame that fits."""
    try:
        if not _is_frame(results):
            return None
        from map_reduce.execution.pipeline.returned_frames import keep_in_arrow

        return keep_in_arrow(results)
    except BaseException as error:
        raise StepFailure(label, item, error) from error


def _in_lists(results: Any, label: StepLabel, item: Any) -> Iterator[list[Any]]:
    """Yield the results of a function for an item in lists of limited length.

    A generator can change an item after it has yielded it, and on a list the next step would see
    the change. So the items that it still holds wait for the next list.
    """
    held: list[Any] = []
    try:
        remaining = iterate_results(results)
        may_change = remaining is results
        while True:
            wanted = max(ITEMS_AT_A_TIME, 2 * len(held))
            held += islice(remaining, wanted - len(held))
            if len(held) < wanted:
                break
            finished = _count_finished(held) if may_change else wanted
            items, held = held[:finished], held[finished:]
            yield items
            del items  # this reference would count as one of the generator
    except GeneratorExit:
        raise
    except BaseException as error:
        raise StepFailure(label, item, error) from error
    yield held


def _count_finished(items: list[Any]) -> int:
    """Return how many items come before the first one that other code can still change."""
    in_use = objects_in_use(items) if can_change(items) else {}
    return next(iter(positions_with(in_use, items)), len(items))


def iterate_results(results: Any) -> Iterator[Any]:
    """Return an iterator over a function's results. Raises TypeError if they are a single item."""
    if _is_frame(results):
        from map_reduce.readers.frames import DataFrameRows

        return iter(DataFrameRows.of(results))
    is_table = hasattr(type(results), "columns") or hasattr(results, "columns")
    if isinstance(results, str | bytes | bytearray | Mapping) or is_table:
        parts = "columns" if is_table else "keys" if isinstance(results, Mapping) else "characters"
        advice = "a list of items; for a single one, [item]"
        if is_table:
            advice = "a list of items, or a frame of pandas, Polars or Arrow that is not lazy"
        raise TypeError(
            f"the function returned {shown(results)}, a {type(results).__name__}, and its {parts} "
            f"would become the items. Return {advice}"
        )
    if not (hasattr(results, "__iter__") or hasattr(results, "__getitem__")):
        raise TypeError(
            f"the function returned {shown(results)} instead of a list of items; for a single item "
            "return [item], for none []"
        )
    return iter(results)


def in_batches(function: ItemFunction, size: int, label: StepLabel, rest: ItemChain) -> ItemChain:
    """Replace each ``size`` items by the items that the function returns for their list."""
    run = make_batch_runner(function, label, rest)
    held: list[Any] = []

    def many(items: list[Any]) -> ItemPairs:
        held.extend(items)
        if len(held) < size:
            return []
        full = len(held) - len(held) % size
        batches = [held[first : first + size] for first in range(0, full, size)]
        del held[:full]
        return chain.from_iterable(map(run, batches))

    def end() -> ItemPairs:
        if held:
            yield from run(held)
        yield from rest.end()

    return ItemChain(lambda item: many([item]), many, end)


def make_batch_runner(
    function: ItemFunction, label: StepLabel, rest: ItemChain
) -> Callable[[list[Any]], ItemPairs]:
    """Return the function that gives the pairs of one batch."""
    return partial(_without_origin, expand(function, label, rest).one)


def _without_origin(run: Callable[[list[Any]], ItemPairs], batch: list[Any]) -> ItemPairs:
    """Return the pairs of a batch. Meanwhile ``origin()`` raises, as a batch has many records."""

    def in_lists() -> Iterator[list[Any]]:
        pairs = chain.from_iterable(map(run, [batch]))
        while True:
            with providing_origins(lambda: None):
                some = list(islice(pairs, ITEMS_AT_A_TIME))
            if not some:
                return
            yield some

    return chain.from_iterable(in_lists())
