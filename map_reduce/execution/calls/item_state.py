"""Decides when a worker records the state that the keys of items cover.

A value must be recorded before any user code can change it (``fingerprints/snapshot.py``):

- The state of the job's functions is recorded before the worker's first attempt.
- The state of a class that only comes with items is recorded when these are read. A class that
  workers pass on by value carries their changes with it, into later runs too. So each call stage
  records such a class separately, as it finds it.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any

from map_reduce.execution.batch_reader import ITEM_OBSERVERS
from map_reduce.fingerprints.snapshot import SnapshotDigester, StateSnapshot, find_classes
from map_reduce.fingerprints.walk import UNKNOWN_PART, Walk
from map_reduce.pickling.ownership import MAIN_NAMES
from map_reduce.util.job_local import SCRIPT_JOB, JobLocal, is_in_script


class ItemState:
    """The snapshots of one job in this process."""

    def __init__(self) -> None:
        self._snapshot = StateSnapshot()
        self._digesters: dict[int, SnapshotDigester] = {}
        self._last_parts: dict[str, bytes] | None = None  # as the last inline attempt left them

    def begin_attempt(self, functions: Iterable[Any]) -> None:
        """Record the state of these functions, and that of the items that are read from now on."""
        if (job := SCRIPT_JOB.get()) is not None:
            # A change that the script makes between inline attempts is an edit, and must count.
            if self._last_parts is not None and self._last_parts != self._digest_classes():
                self._snapshot, self._digesters = StateSnapshot(), {}
            self._last_parts = None
            job.after_attempt.callback(self._end_inline_attempt)
        self._snapshot.record(functions)
        ITEM_OBSERVERS.get()[:] = [self._record_classes]

    def get_digester(self, stage: int) -> SnapshotDigester:
        """Return the digester that all attempts of a call stage share."""
        if stage not in self._digesters:
            self._digesters[stage] = SnapshotDigester(StateSnapshot(self._snapshot))
        return self._digesters[stage]

    def _record_classes(self, items: list[Any]) -> None:
        """Record the classes in one item of each type. Inspecting all items would be too slow."""
        samples = {type(item): item for item in items}
        classes = find_classes([*samples.values()])
        self._snapshot.record(kind for kind in classes if not _is_passed_by_value(kind))

    def _end_inline_attempt(self) -> None:
        self._last_parts = self._digest_classes()

    def _digest_classes(self) -> dict[str, bytes]:
        """Return the current digests of the state of the items' classes."""
        walk = Walk()
        for snapshot in (self._snapshot, *(one.snapshot for one in self._digesters.values())):
            for root in snapshot.roots.values():
                if snapshot is not self._snapshot or issubclass(type(root), type):
                    walk.add_part("", root)
        return {name: part for name, part in walk.finish().items() if UNKNOWN_PART not in name}


def _is_passed_by_value(kind: type) -> bool:
    is_importable = kind.__module__ in sys.modules and kind.__module__ not in MAIN_NAMES
    return not (is_importable or is_in_script())


ITEM_STATE = JobLocal(ItemState)
