"""Defines what the map loop needs of a collector, which holds the pairs of a map task.

A collector takes most pairs in compiled code, through ``add`` and ``add_from``. That code stops at
the first pair that is not plain enough for it. The map loop checks such a pair, and passes it to
``add_pair``.

A collector that cannot hold a pair, or finds that another form would be faster, *converts itself*:
it moves its pairs into another collector, and returns that one. The map loop always continues with
the collector that it gets back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, Protocol

from map_reduce.execution.map.mutable_values import ChangeDetector
from map_reduce.execution.shuffle.spill import Spiller

EncodedSegments = Iterator[tuple[int, bytes]]
"""The output of a map task: encoded segments in partition order, each with its partition."""

AddList = Callable[[Any], int | None]
AddIterator = Callable[[Iterator[Any]], int | tuple[Any, ...]]


class Collector(Protocol):
    """Holds the pairs of a map task, and keeps the values of each key in order."""

    @property
    def add(self) -> AddList:
        """A function that adds one result of map. It returns None if that was a list and all its
        pairs were added, and otherwise the number of pairs that were."""

    @property
    def add_from(self) -> AddIterator:
        """A function that adds the pairs of an iterator, and returns their number. If it stops
        early, it returns a tuple of the pairs that it has read but not added."""

    def add_pair(self, key: Any, value: Any) -> Collector:
        """Add a pair with any key and value.

        Raises:
            RestartNeeded: the pairs so far cannot be converted.
            Exception: the key is unusable.
        """

    def optimize(self, new_pairs: int) -> Collector:
        """Check the latest pairs, and combine or convert them if that pays.

        Args:
            new_pairs: how many pairs have come since the last call, not counting those of ``add``.

        Raises:
            RestartNeeded: one of the keys is unusable.
            UserCodeFailure: the combiner raised.
        """

    def spill(self) -> Collector:
        """Free memory, by writing pairs to disk. Raises as :meth:`optimize`, or OSError."""

    def finish(self) -> EncodedSegments:
        """Return all pairs, in memory and on disk. Raises as :meth:`spill`."""


class CollectorContext(NamedTuple):
    """What all collectors of one pass over a split share.

    Attributes:
        combine: the job's combiner, if it has one.
        sorts: whether the job sorts by keys.
        survives_combiner: whether values stay uncombined if the combiner raises for them.
        may_skip_combiner: whether pairs are shuffled, and the combiner is that of a ready-made
            reducer, which gives the same results without it.
        written_bytes: if the collector passes its pairs on to a writer, returns their size so far.
    """

    spiller: Spiller
    changes: ChangeDetector
    combine: Callable[[Any, list[Any]], Any] | None
    sorts: bool
    survives_combiner: bool = False
    may_skip_combiner: bool = False
    written_bytes: Callable[[], int] | None = None


class RestartNeeded(Exception):
    """The split has to be mapped again, with the general collector.

    There are two reasons. A value that is no int has come after ints were added up, and the ints
    are needed one by one. Or a key has proved unusable, and its record has to be found.
    """


def refuse_list(pairs: Any) -> int:
    """An ``add`` that leaves all pairs to ``add_from``."""
    return 0


def refuse_iterator(pairs: Iterator[Any]) -> tuple[Any, ...]:
    """An ``add_from`` that leaves all pairs to ``add_pair``."""
    return ()
