"""Checks that a ranking reducer does not compare numerals or dates as text.

A combiner keeps the witnesses of its strings (``util/text_ranking.py``) beside its result, so the
final call has the same verdict as if it had all values. That module is imported lazily, because
few groups have strings.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from map_reduce.reducers.batching import in_batches
from map_reduce.reducers.dicts import _DictReducer
from map_reduce.reducers.ready_made import (
    Left,
    Reducer,
    _expand_top_parts,
    _MinMaxReducer,
    _Top,
    expand_left,
)
from map_reduce.util.native import kinds_of


def is_ranking(reducer: Any) -> bool:
    """Return whether a reducer is min, max, top or bottom without a key function."""
    return isinstance(reducer, _MinMaxReducer | _Top) and not reducer.has_user_code


def with_order_checks(reduce: Any) -> Any:
    """Return a reduce function whose built-in rankings are checked."""
    if isinstance(reduce, _DictReducer):
        return _DictReducer({name: with_order_checks(one) for name, one in reduce.parts.items()})
    return CheckedRanking(reduce) if is_ranking(reduce) else reduce


class CheckedRanking(Reducer):
    """Runs a ranking in a task, and rejects strings whose values would give another result."""

    def __init__(self, ranking: Reducer) -> None:
        super().__init__(ranking.name)
        self.ranking = ranking

    def __reduce__(self) -> Any:
        return CheckedRanking, (self.ranking,)

    def __call__(self, key: object, values: Iterable[Any]) -> Any:
        result = self.ranking(key, values)
        if self._are_suspect([result]):
            check_text_order(self.ranking, values)
        return result

    def reduce_at_once(self, keys: list[Any], groups: list[list[Any]]) -> list[Any] | None:
        results = self.ranking.reduce_at_once(keys, groups)
        return None if results is None or self._are_suspect(results) else results

    def _combine_at_once(self, groups: list[list[Any]]) -> list[Any] | None:
        parts = self.ranking._combine_at_once(groups)
        return None if parts is None or can_be_numerals(_list_cells(parts)) else parts

    def _combine(self, key: Any, values: Sequence[Any]) -> Any:
        kept = combine_with_witnesses(self.ranking, key, [*values])
        return Left(kept) if len(kept) > 1 else kept[0]

    def _are_suspect(self, results: list[Any]) -> bool:
        """Return whether the results need a check. A word that wins shows that its key has text."""
        if isinstance(self.ranking, _Top):
            results = [cell for best in results for cell in best[:1]]
        return can_be_numerals(results)


def can_be_numerals(values: list[Any]) -> bool:
    """Return whether any of the values is a string that does not prove its column to be text."""
    if str not in kinds_of(values):
        return False
    from map_reduce.util.text_ranking import is_word

    return not all(map(is_word, {value for value in values if type(value) is str}))


def check_text_order(ranking: Reducer, values: Iterable[Any], column: str | None = None) -> None:
    """Raise AmbiguousKeysError if a group's result depends on the type of its strings."""
    from map_reduce.util.text_ranking import check_ranking, find_witnesses

    witnesses: list[Any] = []
    for batch in in_batches(values):
        witnesses = find_witnesses(witnesses + _list_cells(batch))
    if len(witnesses) > 1:
        count = getattr(ranking, "k", 1)
        reverse = ranking.name in ("max", "top")
        check_ranking(witnesses, column, count, reverse=reverse, reducer=ranking.name)


def combine_with_witnesses(ranking: Reducer, key: Any, values: list[Any]) -> list[Any]:
    """Combine a ranking's values, and keep those that :func:`check_text_order` needs."""
    cells = _list_cells(values)
    if kinds_of(cells) != {str}:
        return [ranking.combine(key, values)]
    from map_reduce.util.text_ranking import find_witnesses

    best = ranking(key, cells) if isinstance(ranking, _Top) else [ranking(key, cells)]
    return best + [cell for cell in find_witnesses(best + cells) if cell not in best]


def _list_cells(values: list[Any]) -> list[Any]:
    return _expand_top_parts(expand_left(values))
