"""Groups values by key in a dict, which map and reduce tasks fill pair by pair."""

from __future__ import annotations

from itertools import accumulate, chain, pairwise
from typing import Any

from map_reduce.execution.shuffle.keys import PLAIN, are_plain, canonical_form
from map_reduce.util.native import compiled


class Groups(dict[Any, list[Any]]):
    """A dict from each key to its list of values. Keys and values stay in insertion order.

    Callers fill it with ``groups[key].append(value)``, which is as fast as with a defaultdict,
    because only new keys are validated, in :meth:`__missing__`. If several keys are equal, the
    first one represents the group.
    """

    __slots__ = ("irregular",)

    def __init__(self) -> None:
        super().__init__()
        self.irregular: dict[Any, list[Any]] = {}
        """Value lists by canonical form, for the keys that differ from their canonical form.

        The dict itself holds the same lists under the first such key. This index is how a second
        NaN finds the values of the first NaN.
        """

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
        """Merge groups that are given as flat lists.

        ``values`` holds the values of all keys consecutively, and ``counts`` holds the number of
        values per key. If ``counts`` is None, each key has one value.
        """
        if compiled is not None:
            done = compiled.extend_lists(self, keys, counts, values)
            if done is None:
                return
            values = values[done if counts is None else sum(counts[:done]) :]
            keys = keys[done:]
            counts = counts and counts[done:]
        if are_plain(keys) and self.keys().isdisjoint(keys):
            taken = dict(zip(keys, _split_values(counts, values), strict=True))
            # If all keys are new and distinct, they can be inserted without individual lookups.
            if len(taken) == len(keys):
                self.update(taken)
                return
        if counts is None:
            for key, value in zip(keys, values, strict=True):
                self[key].append(value)
            return
        for key, key_values in zip(keys, _split_values(counts, values), strict=True):
            self[key].extend(key_values)


def _split_values(counts: list[int] | None, values: list[Any]) -> list[list[Any]]:
    """Split the flat list of values into a new list for each key."""
    if counts is None:
        return [[value] for value in values]
    return [values[first:last] for first, last in pairwise(chain((0,), accumulate(counts)))]
