"""Lets ``aggregate`` skip single rows instead of their whole key, if a run allows bad records."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from types import NoneType
from typing import Any

from map_reduce.reducers.deviation import _Stdev
from map_reduce.reducers.figures import Figure, FiguresReducer
from map_reduce.reducers.number_types import NOT_ADDABLE
from map_reduce.reducers.quantiles import Quantile
from map_reduce.reducers.ready_made import COUNT, MultiValueResult, _SummingReducer
from map_reduce.reducers.skipping import SKIPPED, ValueSkipper
from map_reduce.util.native import kinds_of

_ROW_COUNT = Figure("<rows>", COUNT, position=None, skips_none=False, column="")

_ROWS = frozenset((tuple,))


class SkippingFiguresReducer(FiguresReducer):
    """The reducer of ``aggregate`` in a run that allows bad records.

    A row is bad if an aggregate that needs numbers gets a string or a collection from it. Such rows
    are never combined, so that the reduce task can omit them from all aggregates. A hidden
    aggregate counts the rows, in case the key fails for another reason.

    Attributes:
        numeric_inputs: the ``position`` and ``skips_none`` of the aggregates that need numbers.
    """

    def __init__(self, figures: tuple[Figure, ...], checks: Sequence[Any] = ()) -> None:
        super().__init__((*figures, _ROW_COUNT), checks)
        # The hidden count alone does not make combining worthwhile.
        self.combines = self.merges_parts or any(figure.combines for figure in figures)
        numeric = tuple(
            figure
            for figure in figures
            if isinstance(figure.reducer, _SummingReducer | _Stdev | Quantile)
        )
        self._numeric = FiguresReducer(numeric)
        self.numeric_inputs = {(figure.position or 0, figure.skips_none) for figure in numeric}

    def __reduce__(self) -> Any:
        return SkippingFiguresReducer, (self.figures[:-1], *self._pickle_checks())

    def __call__(self, key: object, values: Any) -> dict[str, Any]:
        results = super().__call__(key, values)
        del results[_ROW_COUNT.name]
        return results

    def reduce_at_once(self, keys: list[Any], groups: list[list[Any]]) -> list[Any] | None:
        results = super().reduce_at_once(keys, groups)
        for result in results or ():
            del result[_ROW_COUNT.name]
        return results

    def reduce_good_values(self, key: Any, values: Any, skipper: ValueSkipper) -> Any:
        keep_good = partial(self._keep_good_rows, key, skipper)
        good = keep_good(values) if type(values) is list else values.convert(keep_good)
        return self(key, good) if good else SKIPPED

    def count_items(self, values: Any) -> int:
        count: int = COUNT(None, self._values_for(len(self.figures) - 1, values))
        return count

    def _combine(self, key: Any, values: Sequence[Any]) -> Any:
        good, bad = self._separate_bad_rows(list(values))
        if not bad:
            return super()._combine(key, values)
        combined = super()._combine(key, good)
        parts = combined if type(combined) is MultiValueResult else [combined]
        return MultiValueResult([*parts, *bad])

    def _keep_good_rows(self, key: Any, skipper: ValueSkipper, values: list[Any]) -> list[Any]:
        good, bad = self._separate_bad_rows(values)
        for row in bad:
            try:
                self._numeric(key, [row])
            except TypeError as error:
                skipper.skip((key, row), error)
        return good

    def _separate_bad_rows(self, values: list[Any]) -> tuple[list[Any], list[Any]]:
        """Return the good rows with the partial results, and the bad rows."""
        rows = values if kinds_of(values) == _ROWS else [v for v in values if type(v) is tuple]
        bad: set[int] = set()
        for position, skips_none in self.numeric_inputs:
            wrong = NOT_ADDABLE if skips_none else (*NOT_ADDABLE, NoneType)
            if any(issubclass(kind, wrong) for kind in kinds_of([row[position] for row in rows])):
                bad |= {id(row) for row in rows if isinstance(row[position], wrong)}
        if not bad:
            return values, []
        return [v for v in values if id(v) not in bad], [v for v in values if id(v) in bad]
