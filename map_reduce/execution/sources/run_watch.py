"""Collects the pairs of each part in a run, and notices if a later part changes them.

A task for one part serializes its pairs before its worker reads another part, so a reader can reuse
one buffer for all parts. In a run, the collector still holds the pairs at that time. Copies would
hide what a reader adds to an item, and which items share an object. So the collector gets the same
pairs as in a task for one part. The run ends after pairs that the user's variables refer to. If
other pairs change, as in a library's buffer, the output is rebuilt from the journal.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from itertools import chain
from typing import Any

from map_reduce.execution.shuffle.serialization import dump_lists
from map_reduce.execution.shuffle.values_in_use import find_mutable_objects, has_mutable_values
from map_reduce.execution.sources.copies import RecordPickler
from map_reduce.execution.tracking.state_watch import StateWatch
from map_reduce.util.job_local import is_in_script

PART_CPU_S_MAX = 0.05
"""CPU time after which a part's pairs are no longer kept, which limits their size."""

CLOCK_S = 0.002
"""Interval at which the CPU time is read, because that is slow."""

PICKLED_BYTES_MAX = 8 << 20
"""Total size of the pickled pairs from which a run ends."""


class RunWatch:
    """Keeps the pairs of the current part, and a snapshot of the earlier parts' mutable pairs.

    Args:
        readers: the ``read`` functions of the job's inputs.
        is_known_to_steps: as in ``HeldItemWatch``.
    """

    def __init__(
        self, readers: tuple[object, ...], is_known_to_steps: Callable[[Any], bool]
    ) -> None:
        self._readers = readers
        self._is_known_to_steps = is_known_to_steps
        self._pickler = RecordPickler()
        self._snapshots: list[tuple[list[Any], bytes]] = []
        self._pickled_bytes = 0
        # The current part's pairs, or None if they are too many.
        self._pairs: list[Any] | None = []
        # The same for the most recent finished part.
        self._finished: list[Any] | None = None
        self._deadline_s = 0.0

    def watch(self, pairs: Iterable[Any]) -> Iterator[Any]:
        """Return the same pairs. Those of a part must be taken before the next part is opened."""
        remaining = iter(pairs)
        return remaining if self._pairs is None else chain(self._keep(remaining), remaining)

    def finish_part(self, *, shares_objects: bool) -> bytes | None:
        """Return the current part's pairs for the journal, or None if the run must end here.

        Args:
            shares_objects: whether the part's records have a mutable object in common.
        """
        pairs = self._finished = self._pairs
        self._pairs = []
        self._deadline_s = 0.0
        if pairs is None:
            return None
        is_mutable = has_mutable_values(pairs)
        # Stop before a pair can change if that is likely, or if there would be no replay.
        if is_mutable and (shares_objects or is_in_script() or self._is_known_to_user(pairs)):
            return None
        if (snapshot := self._pickler.dump(pairs)) is None:
            return None
        self._pickled_bytes += len(snapshot)
        if self._pickled_bytes > PICKLED_BYTES_MAX or (data := _dump_for_replay(pairs)) is None:
            return None
        if is_mutable:
            self._snapshots.append((pairs, snapshot))
        return data

    def dump_last_part(self) -> bytes | None:
        """Return the pairs of the part that has ended the run, or None if that is impossible."""
        return None if self._finished is None else _dump_for_replay(self._finished)

    def has_changed_pairs(self) -> bool:
        """Return whether the pairs of any finished part differ from their snapshot."""
        return any(self._pickler.dump(pairs) != snapshot for pairs, snapshot in self._snapshots)

    def _is_known_to_user(self, pairs: list[Any]) -> bool:
        objects = find_mutable_objects(pairs).values()
        is_known_to_readers = any(map(self._reader_data.can_reach, objects))
        return is_known_to_readers or any(map(self._is_known_to_steps, objects))

    @cached_property
    def _reader_data(self) -> StateWatch:
        """The readers' variables. They are inspected after a part, which can create a buffer."""
        return StateWatch(self._readers)

    def _keep(self, pairs: Iterator[Any]) -> Iterator[Any]:
        now = time.perf_counter
        check_at_s = 0.0
        for pair in pairs:
            assert self._pairs is not None
            self._pairs.append(pair)
            if now() > check_at_s:
                check_at_s = now() + CLOCK_S
                if self._is_overdue():
                    if not self.has_changed_pairs():
                        self._pairs = None
                        yield pair
                        return
                    # The replay needs all of this part's pairs.
                    check_at_s = math.inf
            yield pair

    def _is_overdue(self) -> bool:
        now_s = time.process_time()
        # A pair starts the clock, because the reader and the steps can import modules before it.
        self._deadline_s = self._deadline_s or now_s + PART_CPU_S_MAX
        return now_s > self._deadline_s


def _dump_for_replay(pairs: list[Any]) -> bytes | None:
    """Return a pickle that other processes can load, unlike a snapshot, or None if that fails."""
    try:
        return dump_lists(pairs)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  a class can refer to anything, such as a lock
        return None
