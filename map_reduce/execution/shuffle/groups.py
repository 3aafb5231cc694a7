"""Groups values by key in a dict, which map and reduce tasks fill pair by pair."""

from __future__ import annotations

from itertools import accumulate, chain, pairwise
from typing import Any

from map_reduce.execution.shuffle.keys import PLAIN, are_plain, canonical_form
from map_reduce.util.native import compiled


class Groups(dict[Any, list[Any]]):
    """Keys with their values, both in the order in which they came.

    Filled by ``groups[key].append(value)``, which is as fast as with a defaultdict: only a new key
    passes through :meth:`__missing__`, which checks it. Of equal keys, the first is kept.
    """

    __slots__ = ("irregular",)

    def __init__(self) -> None:
        super().__init__()
        self.irregular: dict[Any, list[Any]] = {}
        """The values by form, for keys that are not their own form. The dict itself has the same
        lists under the first such key. Through this, another NaN finds the first one's values."""

    def __missing__(self, key: Any) -> list[Any]:
        kind = type(key)
        if kind not in PLAIN and not (kind is tuple and PLAIN.issuperset(map(type, key))):
            form = canonical_form(key)
            if form is not key:
                if form not in self.irregular:
                    self.irregular[form] = self[key] = []
                return self.irregular[form]
        values = self[key] = []
        return values

    def clear(self) -> None:
        super().clear()
        self.irregular.clear()

    def take(self, keys: list[Any], counts: list[int] | None, values: list[Any]) -> None:
        """Add the groups of another dict: for each key ``counts`` values, or one if that is None,
        which follow one another in ``values``."""
        if compiled is not None:
            done = compiled.extend_lists(self, keys, counts, values)
            if done is None:
                return
            values = values[done if counts is None else sum(counts[:done]) :]
            keys = keys[done:]
            counts = counts and counts[done:]
        if are_plain(keys) and self.keys().isdisjoint(keys):
            taken = dict(zip(keys, _split_values(counts, values), strict=True))
            if len(taken) == len(keys):  # no key occurs twice, so no look-up is needed
                self.update(taken)
                return
        if counts is None:
            for key, value in zip(keys, values, strict=True):
                self[key].append(value)
            return
        for key, key_values in zip(keys, _split_values(counts, values), strict=True):
            self[key].extend(key_values)


def _split_values(counts: list[int] | None, values: list[Any]) -> list[list[Any]]:
    """A new list of values for each key."""
    if counts is None:
        return [[value] for value in values]
    return [values[first:last] for first, last in pairwise(chain((0,), accumulate(counts)))]
