"""Partitions keys by range, for jobs that sort."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from contextlib import suppress
from itertools import pairwise
from typing import Any, Protocol

from map_reduce.errors import BadKeyError
from map_reduce.execution.diagnostics.error_text import format_value
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.shuffle.serialization import load
from map_reduce.plan.labels import StepLabel
from map_reduce.util.ordering import (
    PLAIN,
    IncomparableError,
    Key,
    call_with_sort_key,
    in_order,
    less,
)


class IndexableSequence(Protocol):
    """A minimal sequence, which supports only ``len`` and indexing."""

    def __getitem__(self, index: int, /) -> Any: ...

    def __len__(self) -> int: ...


class RangePartitioner:
    """Assigns keys to partitions by key range.

    Args:
        bounds: the sorted boundary keys. Each is the inclusive lower bound of the next partition.
    """

    def __init__(self, bounds: list[Any]) -> None:
        self._bounds = bounds

    @classmethod
    def loaded(cls, pickled: bytes) -> RangePartitioner:
        """Create a partitioner from the bounds that :func:`sample_bounds` pickled.

        Empty bytes mean that there are no bounds.

        Raises:
            FunctionError: a key cannot be unpickled in this process.
        """
        return cls(load(pickled, "keys of the job")[0] if pickled else [])

    @classmethod
    def from_sorted_keys(cls, ordered: list[Any], ranges: int) -> RangePartitioner:
        """Create a partitioner that splits sorted keys into ``ranges`` ranges of similar size.

        The keys can contain duplicates.
        """
        firsts = [len(ordered) * n // ranges for n in range(1, ranges)] if ordered else []
        return cls([ordered[first] for first in firsts])

    def partition_keys(self, keys: Iterable[Any]) -> list[list[Any]]:
        """Sort the keys, and return a list of keys for each partition.

        Raises:
            UserCodeFailure: two keys cannot be compared.
        """
        ordered = sorted_keys(keys)
        return [ordered[first:last] for first, last in pairwise(self.cuts(ordered))]

    def cuts(self, ordered: list[Any]) -> list[int]:
        """Return the start index of each partition in the sorted keys, followed by the end index.

        Raises:
            UserCodeFailure: a key cannot be compared with a bound.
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

    def find_cuts_for_same_type_keys(self, ordered: IndexableSequence) -> list[int] | None:
        """Return the same indices as :meth:`cuts`, for keys that are all str or all int.

        Return None if a bound has a different type.
        """
        kind = type(ordered[0])
        if any(type(bound) is not kind for bound in self._bounds):
            return None
        positions = [0]
        for bound in self._bounds:
            positions.append(bisect_left(ordered, bound, positions[-1]))
        return [*positions, len(ordered)]


def sorted_keys(keys: Iterable[Any]) -> list[Any]:
    """Return the keys in sorted order.

    Raises:
        UserCodeFailure: two keys cannot be compared.
        Exception: any exception that a key's own ``<`` raises.
    """
    try:
        return in_order(keys)
    except IncomparableError as error:
        raise UnsortableKeys(error) from error


class UnsortableKeys(UserCodeFailure):
    """The failure of a sort because two keys cannot be compared."""

    def __init__(self, error: IncomparableError, origins_text: str = "") -> None:
        self.error = error
        first, other = map(format_value, error.values)
        hint = error.hint or (
            "return keys that can be compared, such as only strings, or tuples of the same types"
        )
        super().__init__(
            BadKeyError,
            f"in sorting by keys{': ' if origins_text else ''}{origins_text}",
            f"the keys {first} and {other} cannot be sorted, which sort=True requires: "
            f"{error.reason}; {hint}",
        )

    def attribute_to_step(self, step: StepLabel | None) -> None:
        if step is not None:
            first, other = map(format_value, self.error.values)
            self.step, self.where = step, f"in {step.text}"
            hint = self.error.hint or (
                "sort by keys that can be compared, such as a column of numbers or one of strings"
            )
            self.headline = (
                f"the keys {first} and {other} cannot be sorted: {self.error.reason}; {hint}"
            )


def compare_with_itself(key: Any) -> None:
    """Compare a key with itself, to surface any exception from its ``<`` early.

    A key that does not support ordering raises nothing here, because that is an error of the whole
    job and not of one record.
    """
    if type(key) not in PLAIN:
        with suppress(IncomparableError):
            less(key, key)
