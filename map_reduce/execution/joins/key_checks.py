"""Checks that the keys of a join's two sides fit together (``util/key_kinds.py``).

In a shuffle join, the tasks that store the sides add their keys' traits to their samples. In a
broadcast join, each task compares the keys that it probes with the traits of the table. A
conflict that depends on the absence of a trait needs all keys, so it becomes a finding
(``util/user_warnings.py``), which any task with fitting keys overrules.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.execution.inputs.side_inputs import read_notes
from map_reduce.messages.stages import SAMPLES_MAX
from map_reduce.plan.labels import StepLabel
from map_reduce.util.key_kinds import (
    AmbiguousKeysError,
    KeyTraits,
    Traits,
    find_join_conflict,
)
from map_reduce.util.user_warnings import report_finding


class _NotedTraits(NamedTuple):
    columns: list[Traits]
    numerals: list[list[str]]


class JoinKeySummary:
    """A ``PairSummary`` of the traits of a side's keys."""

    def __init__(self, key: Any) -> None:
        self._traits = KeyTraits(key)

    def add(self, keys: list[Any], values: list[Any]) -> None:
        self._traits.add(keys)

    def finish(self) -> tuple[Any, list[str]]:
        columns = self._traits.columns
        names = [f"{at} {trait}" for at, traits in enumerate(columns) for trait in traits]
        return _NotedTraits(columns, self._traits.list_numerals()), names


def check_stored_keys(keys: Sequence[Any], samples: Sequence[Path], untyped: Sequence[int]) -> None:
    """Raise AmbiguousKeysError if the keys of the stored left and right sides conflict."""
    left, right = sides = [*map(KeyTraits, keys)]
    for side, sample in zip(sides, samples, strict=True):
        notes = [*read_notes(sample, _NotedTraits)]
        for note in notes:
            side.merge(*note)
        # The master keeps a sample for each trait, but not for each string.
        if len(notes) > SAMPLES_MAX // 2:
            for at in range(len(side.columns)):
                side.forget_strings(at)
    if conflict := find_join_conflict(left, right, untyped, is_complete=True):
        raise AmbiguousKeysError(conflict)


class ProbedKeys:
    """Checks the keys that one task looks up in a broadcast table.

    Args:
        is_whole_table: false if the table has only the matching items of its side.

    Attributes:
        unchecked: the keys since the last check. The join appends to this list.
    """

    def __init__(
        self,
        key: Any,
        table: KeyTraits,
        untyped: Sequence[int],
        *,
        is_left: bool,
        is_whole_table: bool,
    ) -> None:
        self.unchecked: list[Any] = []
        self._traits = KeyTraits(key, table)
        self._table = table
        self._untyped = untyped
        self._is_left = is_left
        self._is_whole_table = is_whole_table

    def check(self) -> None:
        """Check and clear ``unchecked``. Raises AmbiguousKeysError."""
        self._traits.add(self.unchecked)
        self.unchecked.clear()
        if conflict := self._find_conflict(self._traits, is_complete=False):
            raise AmbiguousKeysError(conflict)

    def allows_ints(self) -> bool:
        """Return whether keys that consist of ints cannot make :meth:`check` fail."""
        traits = KeyTraits(self._traits.key, self._table)
        traits.add_columns([0] for _ in traits.columns)
        return not self._find_conflict(traits, is_complete=False)

    def finish(self, label: StepLabel, has_all_records: bool) -> None:
        """Check the task's last keys, and report whether its keys fit the table."""
        self.check()
        if not (self._is_whole_table and self._traits.has_values):
            return
        conflict = self._find_conflict(self._traits, is_complete=True)
        if conflict and has_all_records:
            raise AmbiguousKeysError(conflict)
        check = f"keys of step {label.number}"
        for kind in ("left", "right") if conflict else ("common",):
            report_finding(check, kind, conflict and f"{label.text}: {conflict}")

    def can_skip(self, columns: list[Sequence[Any]]) -> bool:
        """Return whether the rows with these key columns of a table need no check."""
        traits = KeyTraits(self._traits.key, self._table)
        # The columns are typed, so one int stands for all.
        traits.add_columns([own[0]] if type(own[0]) is int else [*own] for own in columns)
        if self._find_conflict(traits, is_complete=True):
            return False
        self._traits.merge(traits.columns, traits.strings)
        return True

    def _find_conflict(self, traits: KeyTraits, is_complete: bool) -> str:
        left, right = (traits, self._table) if self._is_left else (self._table, traits)
        return find_join_conflict(left, right, self._untyped, is_complete=is_complete)
