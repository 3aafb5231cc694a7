"""Handles loops whose body modifies their input, such as a to-do list or an SQLite cursor."""

from __future__ import annotations

import operator
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, MappingView, Sequence
from itertools import islice
from typing import Any

from map_reduce.client.inputs.items.chunking import is_standard_collection
from map_reduce.client.inputs.items.lengths import count_items, has_exact_length
from map_reduce.client.loops.feeder import LoopInput
from map_reduce.errors import InputChangedError
from map_reduce.util.plurals import format_count

CURSOR_ROWS = 1 << 12
"""Number of rows to prefetch from a cursor. It matches the first window in ``windows.py``."""

_END = object()


def read_ahead(items: Iterable[Any]) -> Iterator[Any]:
    """Return an iterator that reads a collection or cursor before the loop body can modify it."""
    if is_standard_collection(items) and isinstance(items, list | dict | set | deque | MappingView):
        return _read_copy(items)
    return _read_cursor(read_on_demand(items)) if _is_cursor(items) else read_on_demand(items)


def read_on_demand(items: Iterable[Any]) -> Iterator[Any]:
    """Return an iterator over the items. A cursor's iterator fails if it runs another statement."""
    source = _unwrap(items)
    return (
        _read_query(iter(items), source, source.description) if _is_cursor(source) else iter(items)
    )


def watch_for_missed_items(
    name: str, inputs: Sequence[Any], *, reads_ahead: bool
) -> Callable[[int], None]:
    """Return a callback that raises InputChangedError if an input has items that the loop missed.

    The callback takes the number of items that the loop had read when it finished.

    Args:
        reads_ahead: whether the loop uses :func:`read_ahead`.
    """
    # read_ahead() copies only the lists that are not wrapped.
    iterated = [_unwrap(one) for one in inputs if not (reads_ahead and type(one) is list)]
    inputs = [*map(_unwrap, inputs)]
    if not all(map(has_exact_length, inputs)):
        return lambda count: None
    length = count_items(inputs) or 0
    copies = [(one, one.copy()) for one in iterated if type(one) is list]

    def check(count: int) -> None:
        # A list's iterator skips an item whenever an earlier one is removed. Removing the last
        # items is harmless.
        has_skipped = count < length and not all(
            all(map(operator.is_, items, copy)) for items, copy in copies
        )
        if has_skipped or count < (count_items(inputs) or 0):
            raise InputChangedError(
                f"the input of {name} was changed during the loop, which ended after "
                f"{format_count(count, 'item')} and missed others. Pass a copy, as in "
                "list(items), and map any new items in another loop"
            )

    return check


def _unwrap(source: Any) -> Any:
    return source.iterable if _is_instance(source, "tqdm", "tqdm") else source


def _read_query(rows: Iterator[Any], cursor: Any, columns: object) -> Iterator[Any]:
    while cursor.description is columns:
        if (row := next(rows, _END)) is _END:
            return
        yield row
    raise InputChangedError(
        "the cursor that server.map reads has run another statement, which discards its remaining "
        "rows. Pass cursor.fetchall(), or use a second cursor in the loop"
    )


def _read_copy(items: Any) -> Iterator[Any]:
    copy = list(items)
    # Only a list can be resized during a plain for loop. The other collections raise an error.
    if type(items) is list:
        yield from _skip_removed(items, copy)
    else:
        yield from copy
    if type(items) is list and len(items) > len(copy) and all(map(operator.is_, items, copy)):
        yield from islice(items, len(copy), None)


def _skip_removed(items: list[Any], copy: list[Any]) -> Iterator[Any]:
    """Yield the items of ``copy``, skipping any that the loop body has removed from ``items``."""
    known_length = None
    ids: set[int] = set()
    for from_end, item in enumerate(copy, -len(copy)):
        length = len(items)
        # A loop body usually removes only earlier items. That case can be detected without a
        # search.
        if length >= len(copy) or (-from_end <= length and items[from_end] is item):
            yield item
            continue
        if length != known_length:
            known_length = length
            ids = {*map(id, items)}
        if id(item) in ids:
            yield item


def _read_cursor(cursor: Iterator[Any]) -> Iterator[Any]:
    rows = LoopInput(cursor, None, start_singly=False, can_change=True)
    while rows.has_more:
        yield from rows.read(CURSOR_ROWS)
    if rows.error is not None:
        raise rows.error


def _is_cursor(value: Any) -> bool:
    return _is_instance(value, "sqlite3", "Cursor")


def _is_instance(value: Any, module: str, name: str) -> bool:
    return isinstance(value, getattr(sys.modules.get(module), name, ()))
