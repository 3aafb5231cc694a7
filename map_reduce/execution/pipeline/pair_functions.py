"""The function that ``map_values`` applies to (key, value) pairs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from map_reduce.execution.user_code.map_errors import PAIR_TYPES, explain_bad_pair
from map_reduce.plan.plan import PlanFunction


class MapValue(PlanFunction, frozen=True):
    """Applies a function to the value of a pair."""

    function: Callable[[Any], Any]

    def __call__(self, pair: Any) -> tuple[Any, Any]:
        # Unpacking alone would accept a string or a dict of length two.
        if not isinstance(pair, PAIR_TYPES) or len(pair) != 2:
            raise TypeError(explain_bad_pair(pair, is_item=True))
        return pair[0], self.function(pair[1])
