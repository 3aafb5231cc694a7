"""The reducer of ``Pipeline.aggregate``, which computes several figures, each of its own values.

A group has a tuple for each row, with the values that the figures need. The combiner replaces such
tuples by a part, which has a list for each figure::

    rows                      count      sum of [0]    median of [1]
    (5, 0.5)
    (None, 0.1)    ──▶      [3 rows]       [12]       [0.5, 0.1, 0.7]
    (7, 0.7)

If a figure needs all its values, as the median does, a part stands for a few rows only, and parts
are not merged. So no part grows with its group, which can be larger than memory.

Pickles of jobs and of map outputs name the classes of this module.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import Any, NamedTuple

from map_reduce.reducers.batching import in_batches
from map_reduce.reducers.ready_made import (
    COUNT,
    COUNT_DISTINCT,
    Part,
    Reducer,
    SeveralValues,
    _CountPart,
)
from map_reduce.util import text_traps

ROWS_PER_PART_MIN, ROWS_PER_PART_MAX = 8, 128
"""For parts that are not merged. Fewer rows are sent faster as they are."""

CHECKED_VALUES_MAX = 1024
"""A worker looks for numerals in about this many values of a figure that ranks them."""

NO_ROW = None
"""A value that stands for no row. It makes a group exist."""


class Figure(NamedTuple):
    """A column of the result.

    Attributes:
        position: of its value in the tuple of a row; None if it only counts the rows.
        skips_none: whether the reducer gets only the values that are not None.
        column: the name of the column that it reads, for messages; "" if it has none.
    """

    name: str
    reducer: Any
    position: int | None
    skips_none: bool
    column: str

    @property
    def combines(self) -> bool:
        return isinstance(self.reducer, Reducer) and self.reducer.combines

    @property
    def ranks(self) -> bool:
        """Whether it compares the values themselves."""
        name = self.reducer.name if isinstance(self.reducer, Reducer) else ""
        return name in ("min", "max", "top", "bottom") and not getattr(self.reducer, "key", None)


class FigureWithNone(NamedTuple):
    """A (column, reducer) for ``aggregate`` whose reducer also gets None, as those of jobs do."""

    source: Any
    reducer: Any


class _FiguresPart(Part):
    """A list of values, or of combined values, for each figure."""


class FiguresReducer(Reducer):
    """Returns a dict with the result of each figure."""

    def __init__(self, figures: tuple[Figure, ...]) -> None:
        super().__init__("figures")
        self.figures = figures
        combining = [figure.combines for figure in figures]
        self._merges_parts = all(combining)
        self.combines = self._merges_parts or any(combining)
        self._unchecked = [CHECKED_VALUES_MAX * figure.ranks for figure in figures]

    def __repr__(self) -> str:
        return f"the figures {', '.join(figure.name for figure in self.figures)}"

    def __reduce__(self) -> Any:
        return FiguresReducer, (self.figures,)

    @property
    def calls_functions(self) -> bool:
        reducers = (figure.reducer for figure in self.figures)
        return any(not isinstance(one, Reducer) or one.calls_functions for one in reducers)

    def __call__(self, key: object, values: Any) -> dict[str, Any]:
        return {
            figure.name: _compute(figure, key, self._values_for(number, values))
            for number, figure in enumerate(self.figures)
        }

    def _values_for(self, number: int, values: Any) -> list[Any]:
        """Return a new list with the values of one figure. It is on disk if these are."""
        if type(values) is not list:
            on_disk: list[Any] = values.convert(partial(self._values_for, number))
            return on_disk
        _, _, position, skips_none, _ = self.figures[number]
        own: list[Any] = []
        for kind, run in groupby(values, type):
            if kind is _FiguresPart:
                for part in run:
                    own += part.content[number]
            elif kind is not tuple:
                continue  # NO_ROW
            elif position is None:
                own.append(_CountPart(len(list(run))))
            elif skips_none:
                own += [value for row in run if (value := row[position]) is not None]
            else:
                own += [row[position] for row in run]
        if self._unchecked[number] > 0 and len(own) > 1:
            self._check_ranking(number, own)
        return own

    def _check_ranking(self, number: int, values: list[Any]) -> None:
        figure, some = self.figures[number], text_traps.spread(values)
        self._unchecked[number] -= len(some)
        cells = (value for value in some if not isinstance(value, Part))
        where = f"the figure {figure.name!r} of aggregate"
        text_traps.tell(text_traps.check_ranking(cells, figure.column or None, where))

    def _combine(self, key: Any, values: Sequence[Any]) -> Any:
        if self._merges_parts:
            return self._make_part(key, list(values))
        parts = SeveralValues()
        for kind, run in groupby(values, type):
            for some in in_batches(run, ROWS_PER_PART_MAX):
                is_worth_it = kind is tuple and len(some) >= ROWS_PER_PART_MIN
                parts += [self._make_part(key, some)] if is_worth_it else some
        return parts

    def _make_part(self, key: Any, values: list[Any]) -> _FiguresPart:
        lists = []
        whole: dict[tuple[int | None, bool], list[Any]] = {}  # a shared list is pickled once
        for number, figure in enumerate(self.figures):
            own = self._values_for(number, values)
            if not figure.combines:
                own = whole.setdefault((figure.position, figure.skips_none), own)
            elif len(own) > 1:
                own = [figure.reducer.combine(key, own)]
            lists.append(own)
        return _FiguresPart(lists)


def _compute(figure: Figure, key: Any, values: list[Any]) -> Any:
    reducer = figure.reducer
    if not values:
        return 0 if reducer is COUNT or reducer is COUNT_DISTINCT else None
    if not isinstance(reducer, Reducer):
        result = reducer(key, values)
        return list(result) if isinstance(result, Iterator) else result
    try:
        return reducer(key, values)
    except TypeError as error:
        message = f"the figure {figure.name!r}: {error}{_advise(figure, str(error))}"
        raise TypeError(message) from error.__cause__


def _advise(figure: Figure, problem: str) -> str:
    """Return what to write if a reducer has refused a value."""
    if "of type str" in problem and "make it a number" in problem:
        column = f'"{figure.column}"' if figure.column else "…"
        return f". Cells of CSV are text unless you give types: Csv(…, types={{{column}: float}})"
    if "of type dict" in problem and not figure.skips_none:
        return f'. It gets whole rows; name a column: {figure.name}=("column", {figure.reducer!r})'
    return ""
