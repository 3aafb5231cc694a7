"""Defines the order in which a full cache evicts entries, both in a folder and in a ring.

The least recently used entries are evicted first, with two exceptions. Call results that a run is
using are kept longer than other entries, because the calls can cost money. Notes, the small entries
that help a run to find its call results, are kept longest, as long as they use little space.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Generic, NamedTuple, TypeVar

from map_reduce.messages.entry_names import EntryKind

IN_USE_S = 600.0
"""How long call results are considered in use after their last write or lookup."""

NOTES_FRACTION_MAX = 0.1

Target = TypeVar("Target")


class _Usage(NamedTuple):
    kind: EntryKind
    used_at_s: float
    age: int
    size_bytes: int


class EvictionOrder(Generic[Target]):
    """Collects the units that a cache store can delete, and sorts them into eviction order."""

    def __init__(self) -> None:
        self._units: list[tuple[_Usage, Target]] = []

    def add(
        self, target: Target, kind: EntryKind, used_at_s: float, size_bytes: int, age: int = 0
    ) -> None:
        """Add a unit of eviction.

        Each file of call results is a separate unit. For such a file, pass the time at which its
        key was last used, and its ``call_results_age``.
        """
        self._units.append((_Usage(kind, used_at_s, age, size_bytes), target))

    def sort(self, now_s: float, used_bytes: int) -> Iterable[tuple[Target, EntryKind, int]]:
        """Return ``(target, kind, size)`` for each unit, starting with the first to evict."""
        has_answers = any(usage.kind == "answers" for usage, _ in self._units)
        notes_quota = NOTES_FRACTION_MAX * used_bytes if has_answers else 0.0
        others = []
        answers_in_use = []
        notes = []
        latest_first = sorted(self._units, key=lambda unit: (unit[0].used_at_s, unit[0].age))[::-1]
        for usage, target in latest_first:
            unit = target, usage.kind, usage.size_bytes
            if usage.kind == "note" and usage.size_bytes <= notes_quota:
                notes_quota -= usage.size_bytes
                notes.append(unit)
            elif usage.kind == "answers" and usage.used_at_s > now_s - IN_USE_S:
                answers_in_use.append(unit)
            else:
                others.append(unit)
        return reversed([*notes, *answers_in_use, *others])
