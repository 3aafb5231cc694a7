"""Divides the keys of a job that sorts into ranges."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from contextlib import suppress
from itertools import pairwise
from typing import Any, Protocol

from map_reduce.errors import BadKeyError
from map_reduce.execution.error_text import format_value
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.shuffle.serialization import load
from map_reduce.execution.step_failures import StepLabel
from map_reduce.util.ordering import (
    PLAIN,
    IncomparableError,
    Key,
    call_with_sort_key,
    in_order,
    less,
)


class Indexed(Protocol):
    """Something with a length and an index."""

    def __getitem__(self, index: int, /) -> Any: ...

    def __len__(self) -> int: ...


class RangePartitioner:
    """Chooses partitions by ranges of keys.

    Args:
        bounds: sorted keys; a key belongs to the partition after the last bound that is not larger.
    """

    def __init__(self, bounds: list[Any]) -> None:
        self._bounds = bounds

    @classmethod
    def loaded(cls, pickled: bytes) -> RangePartitioner:
        """Load the result of :func:`sample_bounds`; b"" means no bounds.

        Raises:
            FunctionError: a key does not unpickle in this process.
        """
        return cls(load(pickled, "keys of the job")[0] if pickled else [])

    @classmethod
    def cut(cls, ordered: list[Any], ranges: int) -> RangePartitioner:
        """``ranges`` ranges of about equally many of these sorted keys, some perhaps repeated."""
        firsts = [len(ordered) * cut // ranges for cut in range(1, ranges)] if ordered else []
        return cls([ordered[first] for first in firsts])

    def partition_keys(self, keys: Iterable[Any]) -> list[list[Any]]:
        """Sort keys and divide them by partition.

        Raises:
            UserCodeFailure: two keys have no order.
        """
        ordered = sorted_keys(keys)
        return [ordered[first:last] for first, last in pairwise(self.cuts(ordered))]

    def cuts(self, ordered: list[Any]) -> list[int]:
        """The positions in sorted keys where each partition begins, and where the last one ends.

        Raises:
            UserCodeFailure: a key and a bound have no order.
        """

        def ends(ranked: Key | None) -> list[int]:
            positions = [0]
            for bound in self._bounds:
                rank = bound if ranked is None else ranked(bound)
                positions.append(bisect_left(ordered, rank, positions[-1], key=ranked))
            return [*positions, len(ordered)]

        try:
            return call_with_sort_key(ends, ordered + self._bounds)
        except IncomparableError as error:
            raise UnsortableKeys(error) from error

    def cuts_of_one_type(self, ordered: Indexed) -> list[int] | None:
        """Like :meth:`cuts`, for keys that are all str or all ints. Returns None if a bound has
        another type."""
        kind = type(ordered[0])
        if any(type(bound) is not kind for bound in self._bounds):
            return None
        positions = [0]
        for bound in self._bounds:
            positions.append(bisect_left(ordered, bound, positions[-1]))
        return [*positions, len(ordered)]


def sorted_keys(keys: Iterable[Any]) -> list[Any]:
    """Sort keys.

    Raises:
        UserCodeFailure: two of them have no order.
        Exception: whatever a class's own ``<`` raises.
    """
    try:
        return in_order(keys)
    except IncomparableError as error:
        raise UnsortableKeys(error) from error


class UnsortableKeys(UserCodeFailure):
    """Two keys have no order."""

    def __init__(self, error: IncomparableError, origins_text: str = "") -> None:
        self.error = error
        first, other = map(format_value, error.values)
        super().__init__(
            BadKeyError,
            f"in sorting by keys{': ' if origins_text else ''}{origins_text}",
            f"the keys {first} and {other} cannot be sorted, which sort=True requires: "
            f"{error.reason}; return keys that can be compared, such as only strings, or tuples "
            "of the same types",
        )

    def name_step(self, step: StepLabel | None) -> None:
        if step is not None:
            first, other = map(format_value, self.error.values)
            self.step, self.where = step, f"in {step.text}"
            self.headline = (
                f"the keys {first} and {other} cannot be sorted: {self.error.reason}; sort by keys "
                "that can be compared, such as a column of numbers or one of strings"
            )


def compare_with_itself(key: Any) -> None:
    """Raise what the key's own ``<`` raises even for itself. If the key has no order, raise
    nothing: that is the job's fault, not the record's."""
    if type(key) not in PLAIN:
        with suppress(IncomparableError):
            less(key, key)
