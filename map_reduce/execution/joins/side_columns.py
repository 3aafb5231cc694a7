"""Determines the columns of a join's optional side, for ``merge=True``.

They are the union of the column names of that side's rows, in order of first appearance. If the
side is broadcast, each worker sees all of its rows. If it is shuffled, the tasks that store it add
the column names to their key samples. The join passes the columns on as a third element of each
pair.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.execution.inputs.side_inputs import JoinTable, read_notes, read_table
from map_reduce.execution.seeding.placed import Placed, without_place
from map_reduce.plan.plan import KnownColumns
from map_reduce.util.native import kinds_of

BlankRow = dict[Any, None]
"""A row that has None for each column of a join side."""


class _NotedNames(NamedTuple):
    """A note in a key sample, which holds the column names of a join side."""

    names: tuple[Any, ...]


def _add_names(blank: BlankRow, items: list[Any]) -> None:
    if items and type(items[0]) is Placed:
        items = [*map(without_place, items)]
    if kinds_of(items) == {dict} and blank.keys() >= set[Any]().union(*items):
        return
    rows = (item for item in items if type(item) is dict or isinstance(item, Mapping))
    blank.update(dict.fromkeys(chain.from_iterable(rows)))


class ColumnNames:
    """A ``PairSummary`` of the column names of the stored rows."""

    def __init__(self) -> None:
        self._blank: BlankRow = {}

    def add(self, keys: list[Any], values: list[Any]) -> None:
        _add_names(self._blank, values)

    def finish(self) -> tuple[Any, list[str]]:
        return _NotedNames(tuple(self._blank)), [*map(ascii, self._blank)]


def read_sampled_columns(sample: Path) -> BlankRow:
    """Return the column names that the tasks have recorded in their samples."""
    return dict.fromkeys(name for note in read_notes(sample, _NotedNames) for name in note.names)


def read_table_and_columns(
    path: Path, is_packed: bool, is_compact: bool
) -> tuple[JoinTable, BlankRow]:
    """Return a side's join table and columns. Rows without a key contribute only their columns."""
    blank: BlankRow = {}
    table = read_table(path, is_packed, is_compact, lambda items: _add_names(blank, items))
    table.first.pop(None, None)
    table.later.pop(None, None)
    return table, blank


def choose_blank_rows(seen: Iterable[BlankRow], known: KnownColumns) -> tuple[BlankRow, ...]:
    """Return each side's blank row, which is empty if that side can never be missing."""
    return tuple(
        {} if names is None else blank or dict.fromkeys(names)
        for blank, names in zip(seen, known, strict=True)
    )


def join_group_with_blank_rows(
    join: Callable[..., Any], blanks: tuple[BlankRow, ...], key: Any, values: list[Any]
) -> Iterable[Any]:
    """Join a group, and add the blank rows to each pair as a third element."""
    pairs = join(key, values)
    if type(pairs) is list:
        # A list is written much faster, but the pairs of a large group must stay lazy.
        return [(left, right, blanks) for left, right in pairs]
    return ((left, right, blanks) for left, right in pairs)
