"""Decides in which order a full cache loses its entries, for folders and rings alike.

The least recently used entries go first, with two exceptions. Answers that a run is using stay
longer than other entries, because they were paid for. And the notes that lead a run to its answers
stay longest, as long as they take little room.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Generic, NamedTuple, TypeVar

from map_reduce.messages.entry_names import EntryKind

IN_USE_S = 600.0
"""Answers count as being in use for this long after the last one was stored or looked up."""

NOTES_SHARE_MAX = 0.1

Target = TypeVar("Target")


class _Usage(NamedTuple):
    kind: EntryKind
    used_at_s: float
    age: int
    size_bytes: int


class EvictionOrder(Generic[Target]):
    """Collects the units that a store can delete, and sorts them."""

    def __init__(self) -> None:
        self._units: list[tuple[_Usage, Target]] = []

    def add(
        self, target: Target, kind: EntryKind, used_at_s: float, size_bytes: int, age: int = 0
    ) -> None:
        """Add a unit. Each file of answers is one, with the time at which its key was last used,
        and with its ``answer_age``."""
        self._units.append((_Usage(kind, used_at_s, age, size_bytes), target))

    def sort(self, now_s: float, used_bytes: int) -> Iterable[tuple[Target, EntryKind, int]]:
        """Return the units with their kinds and sizes, beginning with the first to be deleted."""
        has_answers = any(usage.kind == "answers" for usage, _ in self._units)
        notes_room = NOTES_SHARE_MAX * used_bytes if has_answers else 0.0
        others = []
        answers_in_use = []
        notes = []
        latest_first = sorted(self._units, key=lambda unit: (unit[0].used_at_s, unit[0].age))[::-1]
        for usage, target in latest_first:
            unit = target, usage.kind, usage.size_bytes
            if usage.kind == "note" and usage.size_bytes <= notes_room:
                notes_room -= usage.size_bytes
                notes.append(unit)
            elif usage.kind == "answers" and usage.used_at_s > now_s - IN_USE_S:
                answers_in_use.append(unit)
            else:
                others.append(unit)
        return reversed([*notes, *answers_in_use, *others])
