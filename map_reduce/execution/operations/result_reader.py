"""Reads the results that a ``flat_map`` or ``map_batches`` function returns.

If steps follow, they take a generator's items one at a time, as in a nested ``for`` loop, and
nothing is buffered (``fusion.py``). Otherwise, the holder gets the items in chunks, which is
faster. As in ``list(generator)``, it then also gets what the generator adds after a ``yield``.

``item_watch.py`` fails the run if a step or the holder would miss a change.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import islice
from types import FunctionType, GeneratorType
from typing import Any

from map_reduce.errors import shown, with_article
from map_reduce.execution.diagnostics.error_causes import reject_result
from map_reduce.execution.operations.chunk_size import ITEMS_AT_FIRST, LIST_S_MAX, choose_length
from map_reduce.execution.operations.item_watch import ItemWatch
from map_reduce.execution.operations.record_steps import StepCount
from map_reduce.execution.shuffle.values_in_use import (
    has_mutable_values,
    iter_indices_containing,
    objects_in_use,
)
from map_reduce.util.native import compiled


def is_lazy(results: Any) -> bool:
    """Return whether iterating over a function's results can run code that changes their items."""
    kind = type(results)
    if kind is GeneratorType or hasattr(kind, "__next__"):
        return True
    return isinstance(getattr(kind, "__iter__", None), FunctionType) and not _is_frame(results)


def read_chunks(
    results: Any, item: Any, count: StepCount, watch: ItemWatch | None
) -> Iterator[list[Any]]:
    """Yield a function's results for one item, in chunks of bounded size.

    A generator can complete an item after yielding it, but the holder can copy the item at any
    time. Items that the generator still references are therefore held back for the next chunk.

    Args:
        watch: checks a generator's items. It is None if they are only counted.
    """
    count.generator_s = 0.0
    some: list[Any] = []
    has_results = False
    failure: BaseException | None = None
    try:
        is_generator = type(results) is GeneratorType
        remaining = results if is_generator else iterate_results(results)
        may_change = False
        if watch is not None and (may_change := is_generator or is_lazy(results)):
            remaining = watch.watch(remaining)
        wanted = ITEMS_AT_FIRST
        some += islice(remaining, wanted)
        length = 0
        while len(some) == wanted:
            has_results = True
            # The first chunk is not timed, because most generators are short.
            length = length or choose_length(some, time.perf_counter() - LIST_S_MAX)
            finished = _count_finished(some) if may_change else wanted
            chunk = some[:finished]
            del some[:finished]
            yield chunk
            # Drop this reference, or it would look as if the generator still held the items.
            del chunk
            # Reading twice as many items makes progress, even if all of them are held back.
            wanted = max(length, 2 * len(some))
            start_s = time.perf_counter()
            count.has_moved = True
            some += islice(remaining, wanted - len(some))
            if len(some) == wanted:
                length = choose_length(some, start_s)
    except GeneratorExit:
        raise
    except BaseException as error:  # noqa: BLE001  skip re-raises or records it
        failure = error
    finally:
        count.generator_s = None
    # If the task can continue after the error, the results before it count.
    if failure is None or count.skipper is not None:
        yield some
    if failure is not None:
        count.skip(item, failure, has_results=has_results or bool(some))


def _are_private_before_last(items: list[Any]) -> bool:
    """Return True if a fast check shows that only the list refers to its items, except the last."""
    last = items.pop()
    are_private = compiled is not None and compiled.are_private(items, Counter)
    items.append(last)
    return are_private


def _count_finished(items: list[Any]) -> int:
    """Return the number of items before the first item that a generator can still mutate."""
    # The last item is usually in use. Assuming that it is saves a search through all items.
    checked = len(items) - 1
    if _are_private_before_last(items):
        return checked
    if not has_mutable_values(items):
        return len(items)
    in_use = objects_in_use(islice(items, checked))
    return next(iter_indices_containing(in_use, items), checked)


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
        from map_reduce.readers.frames import DataFrameRows, list_small_frame

        rows = list_small_frame(results)
        return iter(DataFrameRows.of(results) if rows is None else rows)
    if type(results) is not list and hasattr(type(results), "to_pylist"):
        # Iterating over an Arrow array yields Arrow scalars, which equal no Python value.
        return iter(results.to_pylist())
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
