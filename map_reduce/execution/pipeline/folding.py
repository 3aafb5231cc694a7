"""Implements ``fold_by_key``, and ``reduce`` as a fold of a single key.

A fold is the reduce function of a shuffle, so it gets a key's values in input order, from disk if
necessary. Only an associative fold also has a combiner (``associativity.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

from map_reduce.execution.pipeline.value_copies import copy_all, copy_value
from map_reduce.plan.plan import PlanFunction
from map_reduce.reducers.skipping import ValueSkipper
from map_reduce.util.running_task import running_task

KEY = "all items"

START_VALUES = 8
"""Number of a key's first values among which a fold that skips bad values needs two good ones."""

FoldFunction = Callable[[Any, Any], Any]


def with_one_key(item: Any) -> tuple[str, Any]:
    return KEY, item


class FoldValues(PlanFunction, frozen=True):
    """Folds a key's values like ``functools.reduce``, as a reducer or a combiner.

    The function can modify its first argument, so the fold starts from a copy.

    Attributes:
        initial: a tuple of the initial value, or an empty tuple.
        has_keys: whether the values are from the user's pairs, rather than the items of ``reduce``.
        associative: the user's argument.
    """

    function: FoldFunction
    initial: tuple[Any, ...] = ()
    has_keys: bool = True
    associative: bool | None = None

    def __call__(self, key: Any, values: Sequence[Any]) -> Any:
        if len(values) == 1 and not self.initial:
            return values[0]
        function = self.function
        keep_alive = running_task().keep_alive
        rest = iter(values)
        total = copy_value(self.initial[0]) if self.initial else self._copy_first(next(rest))
        for value in self._copy_rest(rest):
            keep_alive()
            total = function(total, value)
        return total

    def reduce_good_values(self, key: Any, values: Sequence[Any], skipper: ValueSkipper) -> Any:
        """Fold the values, and skip those for which the function raises."""
        if len(values) == 1 and not self.initial:
            return values[0]
        keep_alive = running_task().keep_alive
        if self.initial:
            total, used = copy_value(self.initial[0]), 0
        else:
            total, used = self._fold_first_good_pair(key, values[:START_VALUES], skipper)
        for value in self._copy_rest(islice(values, used, None)):
            keep_alive()
            try:
                total = skipper.call(self.function, total, value)
            except Exception as error:  # noqa: BLE001  the skipper raises if it cannot skip
                skipper.skip(self._as_item(key, value), error)
        return total

    def count_items(self, values: Sequence[Any]) -> int:
        """Return the number of items behind a key's values, which have not been combined."""
        return len(values)

    def _fold_first_good_pair(
        self, key: Any, values: Sequence[Any], skipper: ValueSkipper
    ) -> tuple[Any, int]:
        """Return the result of the first successful call, and the number of values up to there.

        Without an initial value, the first argument can be the bad one. Keeping it would make all
        later calls fail. If no call succeeds, raise the first error.
        """
        errors: list[Exception] = []
        for start, first in enumerate(values[:-1]):
            for end, value in enumerate(self._copy_rest(values[start + 1 :]), start + 1):
                running_task().keep_alive()
                try:
                    total = skipper.call(self.function, self._copy_first(first), value)
                except Exception as error:  # noqa: BLE001  it is skipped or raised below
                    errors.append(error)
                    continue
                bad_values = [*values[:start], *values[start + 1 : end]]
                for bad, failure in zip(bad_values, errors, strict=True):
                    skipper.skip(self._as_item(key, bad), failure)
                return total, end + 1
            # Keep one error for each rejected first value.
            del errors[start + 1 :]
        raise errors[0]

    @property
    def _copies_all(self) -> bool:
        """Whether the function's second arguments are copies too.

        A result can contain parts of the second argument, which the next call then modifies. That
        must not affect another key or task that shares the value.
        """
        return self.has_keys or bool(self.associative)

    def _copy_first(self, value: Any) -> Any:
        if self._copies_all:
            return next(copy_all([value]))
        # The later items are not copied, and the function can compare their markers with these.
        return copy_value(value, keeps_markers=True)

    def _copy_rest(self, values: Iterable[Any]) -> Iterator[Any]:
        return copy_all(values) if self._copies_all else iter(values)

    def _as_item(self, key: Any, value: Any) -> Any:
        return (key, value) if self.has_keys else value
