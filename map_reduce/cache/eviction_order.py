"""Defines the order in which a full cache evicts entries, both in a folder and in a ring.

The least recently used entries are evicted first, with two exceptions. Call results that a run is
using are kept longer than other entries, because the calls can cost money. Notes, the small entries
that help a run to find its call results, are kept longest, as long as they use little space.

Everything that ``Cache(per_item=True)`` has added is evicted before any paid result.
"""

from __future__ import annotations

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
    automatic_bytes: int


class EvictionOrder(Generic[Target]):
    """Collects the units that a cache store can delete, and sorts them into eviction order."""

    def __init__(self) -> None:
        self._units: list[tuple[_Usage, Target]] = []

    def add(
        self,
        target: Target,
        kind: EntryKind,
        used_at_s: float,
        size_bytes: int,
        age: int = 0,
        *,
        record_bytes: int = 0,
    ) -> None:
        """Add a unit of eviction.

        Each file of call results is a separate unit. For such a file, pass the time at which its
        key was last used, and its ``call_results_age``.

        Args:
            record_bytes: the part of the unit's size that use records take (``is_use_record``).
        """
        automatic_bytes = size_bytes if kind == "automatic" else record_bytes
        self._units.append((_Usage(kind, used_at_s, age, size_bytes, automatic_bytes), target))

    def is_excess_automatic(self, excess_bytes: int) -> bool:
        """Return whether the cache exceeds its limit only because of automatic results."""
        automatic_bytes = self._count_automatic_bytes()
        return automatic_bytes > 0 and automatic_bytes >= excess_bytes

    def sort(
        self, now_s: float, used_bytes: int, *, keeps_paid: bool = False
    ) -> list[tuple[Target, EntryKind, int]]:
        """Return ``(target, kind, size)`` for each unit, starting with the first to evict.

        Args:
            keeps_paid: whether to omit paid results and protected notes.
        """
        has_results = any(usage.kind in ("answers", "automatic") for usage, _ in self._units)
        ordinary_bytes = used_bytes - self._count_automatic_bytes()
        notes_quota = NOTES_FRACTION_MAX * ordinary_bytes if has_results else 0.0
        automatic_until = max(
            (_rank(usage) for usage, _ in self._units if usage.automatic_bytes), default=None
        )
        before_paid = []
        others = []
        answers_in_use = []
        notes = []
        for usage, target in sorted(self._units, key=lambda unit: _rank(unit[0]))[::-1]:
            unit = target, usage.kind, usage.size_bytes
            is_paid = usage.kind == "answers"
            if usage.kind == "note" and usage.size_bytes <= notes_quota:
                notes_quota -= usage.size_bytes
                notes.append(unit)
            elif is_paid and usage.used_at_s > now_s - IN_USE_S:
                answers_in_use.append(unit)
            elif not is_paid and automatic_until is not None and _rank(usage) <= automatic_until:
                before_paid.append(unit)
            else:
                others.append(unit)
        if keeps_paid:
            return [unit for unit in reversed([*others, *before_paid]) if unit[1] != "answers"]
        return [*notes, *answers_in_use, *others, *before_paid][::-1]

    def _count_automatic_bytes(self) -> int:
        return sum(usage.automatic_bytes for usage, _ in self._units)


def _rank(usage: _Usage) -> tuple[float, int]:
    """Return a unit's sort key. Automatic results outlast the split entries of the same run."""
    return usage.used_at_s + (IN_USE_S if usage.kind == "automatic" else 0.0), usage.age
