"""Partial results of ``aggregate`` that consist only of lists, tuples and cells.

With many keys, building, pickling and merging :class:`Part` objects takes much longer than
aggregating. The C extension can pickle a *plain part*, and a reduce task merges the plain parts of
many keys in bulk. A plain part is a list with two items for each aggregate: the number of values
that it replaces, and a short tuple of values that has the same sum, minimum or maximum::

    rows                    count    mean of [0]    max of [1]
    (5, 0.5)
    (None, 0.1)    ──▶     [3, (),   2, (12,),      3, (0.7,)]
    (7, 0.7)

A row is always a tuple, so the type distinguishes it from a plain part.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from operator import itemgetter, truediv
from typing import Any

from map_reduce.reducers import ready_made
from map_reduce.reducers.ready_made import COUNT, MEAN, SUM, Reducer

PlainPart = list[Any]


def is_supported(reducer: object) -> bool:
    """Return whether a plain part can hold the partial result of an aggregate's reducer."""
    if type(reducer) is ready_made._Top:
        return reducer.key is None
    return any(reducer is one for one in (COUNT, SUM, MEAN, ready_made.MIN, ready_made.MAX))


def from_row(row: tuple[Any, ...], inputs: Sequence[tuple[int | None, bool]]) -> PlainPart:
    """Convert a row to a plain part, given each aggregate's ``position`` and ``skips_none``."""
    part: PlainPart = []
    for position, skips_none in inputs:
        if position is None:
            part += 1, ()
        elif skips_none and row[position] is None:
            part += 0, ()
        else:
            part += 1, (row[position],)
    return part


def unpack(reducer: Reducer, number: int, part: PlainPart) -> Sequence[Any]:
    """Return the values or partial results that a part holds for the aggregate ``number``."""
    count, values = part[2 * number : 2 * number + 2]
    if reducer is COUNT:
        return (ready_made._CountPart(count),)
    if reducer is MEAN and count != len(values):
        return (ready_made._TotalPart((count, *ready_made._add_up(values)[1:])),)
    unchanged: tuple[Any, ...] = values
    return unchanged


def merge(
    reducer: Reducer, number: int, keys: list[Any], parts: list[PlainPart], spans: list[slice]
) -> list[Any] | None:
    """Compute the aggregate ``number`` for each key, from the key's slice of ``parts``.

    Return None if each key needs a separate call, because a key has no values or unusual ones.
    """

    def select(index: int) -> list[list[Any]]:
        column = [*map(itemgetter(index), parts)]
        return [*map(column.__getitem__, spans)]

    if reducer is COUNT:
        return [*map(sum, select(2 * number))]
    groups = [*map(list, map(chain.from_iterable, select(2 * number + 1)))]
    if not all(groups):
        return None
    if reducer is not MEAN:
        return reducer.reduce_at_once(keys, groups)
    if (totals := SUM.reduce_at_once(keys, groups)) is None:
        return None
    try:
        return [*map(truediv, totals, map(sum, select(2 * number)))]
    except OverflowError:
        return None
