"""Sums the counters, skipped records and warnings of a job's committed attempts.

A task's tally is added when the task is committed, and subtracted when its output is lost. So
each committed task is counted exactly once.
"""

from __future__ import annotations

from collections import Counter
from itertools import chain, islice
from typing import TYPE_CHECKING

from msgspec.structs import replace

from map_reduce.messages import (
    BAD_RECORDS_KEPT_MAX,
    COUNT_MAX,
    COUNTERS_MAX,
    STACKS_MAX,
    BadRecord,
    BlockRef,
    Tally,
)
from map_reduce.messages.tally import AnswerIds, Failures, LevelCount, add_levels, rank_errors
from map_reduce.util.user_warnings import Warnings, join_warnings

if TYPE_CHECKING:
    from map_reduce.execution.calls.shared_results import UsedResultIds
    from map_reduce.scheduling.jobs.step_totals import StepTotals

TaskPosition = tuple[int, int]
"""Identifies a task within its phase. For a map task, this is (split, first input record)."""


NO_TALLY = Tally()

STACKS_KEPT_MAX = 5000
"""Maximum number of distinct stacks in a job's profile. Bounds the master's memory usage."""

STEP_BYTES = 30
"""Approximate size of one step's metrics in a message, excluding its name."""


class JobTally:
    """The sum of the tallies of a job's tasks. Attributes are read-only.

    Only the first skipped records to be received are kept, and they are shown in task order. The
    profile includes all attempts that were reported to this master, even if their output was lost.

    Args:
        earlier: the tally of the job's earlier stages, which is included in the sums.
    """

    def __init__(self, earlier: Tally = NO_TALLY) -> None:
        self._stacks: dict[str, float] = {}
        self.counters: dict[str, int] = {}
        self.records_skipped = 0
        self.keys_skipped = 0
        self.further_items = 0
        self.unread_files = 0
        self.unread_bytes = 0
        self._unread_records = 0
        self._unread_share = 0.0
        self._defaults = 0
        self._uncertain = 0
        self.levels: tuple[LevelCount, ...] = ()
        self._file_notes: Counter[bytes] = Counter()
        self.extra_failed = 0
        self._errors: Counter[str] = Counter()
        self._clean_ups: Counter[tuple[str, str]] = Counter()
        self._total_loss = ""
        self._file_change = ""
        self._has_printed = False
        self.warnings: Warnings = ()
        self._first_to_warn: dict[tuple[str, TaskPosition], Warnings] = {}
        # Interns counter names, so that each is stored only once.
        self._names: dict[str, str] = {}
        self._tasks_counting: dict[str, int] = {}  # how many committed tasks have used each counter
        self._kept: dict[tuple[str, TaskPosition], tuple[BadRecord, ...]] = {}
        self._bad_blocks: dict[tuple[str, TaskPosition], tuple[BlockRef, ...]] = {}
        self._skipped_capacity = BAD_RECORDS_KEPT_MAX
        self._steps: StepTotals | None = None
        self._result_ids: UsedResultIds | None = None
        # The largest size that one task's step metrics take in a message.
        self.step_bytes_max = 0
        # The empty phase name sorts before all others.
        self.add("", (0, 0), earlier)

    @property
    def skipped(self) -> int:
        """The number of skipped records and keys that count towards the skip limit."""
        return self.records_skipped + self.keys_skipped + self.extra_failed + self._unread_records

    @property
    def clean_up_bytes_max(self) -> int:
        """The approximate size of a task's ``clean_ups`` in a message."""
        return max((len(node) + len(log_id) + 8 for node, log_id in self._clean_ups), default=0)

    @property
    def failures(self) -> Failures:
        """The number of failed records and keys, and the first failure that was received."""
        first = next((kept[0].line for kept in self._kept.values()), "")
        return Failures(self.records_skipped + self.keys_skipped + self.extra_failed, first)

    def add(self, phase: str, task: TaskPosition, tally: Tally) -> Tally:
        """Add a task's tally, and return the tally to subtract if the task's output is lost.

        The returned tally is compact: its names are interned, and it contains no input records.
        """
        counters = []
        for reported_name, count in tally.counters:
            name = self._names.setdefault(reported_name, reported_name)
            self.counters[name] = self.counters.get(name, 0) + count
            self._tasks_counting[name] = self._tasks_counting.get(name, 0) + 1
            counters.append((name, count))
        for stack, seconds in tally.stacks:
            if stack in self._stacks or len(self._stacks) < STACKS_KEPT_MAX:
                self._stacks[stack] = self._stacks.get(stack, 0.0) + seconds
        self.records_skipped += tally.records_skipped
        self.keys_skipped += tally.keys_skipped
        self.further_items += tally.further_items
        self.unread_files += tally.unread_files
        self.unread_bytes += tally.unread_bytes
        self._unread_records += tally.unread_records
        self._unread_share = max(self._unread_share, tally.unread_share)
        self._defaults += tally.defaults
        self._uncertain += tally.uncertain
        if tally.levels:
            self.levels = add_levels(self.levels, tally.levels)
        # The files of the earlier stages do not belong to this one.
        self._file_notes.update(tally.file_notes if phase else ())
        self.extra_failed += tally.extra_failed
        self._errors.update(dict(tally.errors))
        self._clean_ups.update(tally.clean_ups)
        self._total_loss = self._total_loss or tally.total_loss
        self._file_change = self._file_change or tally.file_change
        self._has_printed |= tally.has_printed
        if tally.warnings:
            self._add_warnings((phase, task), tally.warnings)
        if tally.answers is not None:
            self._add_warnings((phase, task), self._add_result_ids(tally.answers))
        if tally.bad_blocks:
            self._bad_blocks[phase, task] = tally.bad_blocks
        if kept := tally.skipped[: self._skipped_capacity]:
            self._kept[phase, task] = kept
            self._skipped_capacity -= len(kept)
        if tally.steps and self._steps is None:
            # Imported lazily, because only pipelines have steps.
            from map_reduce.scheduling.jobs import step_totals

            self._steps = step_totals.StepTotals()
        steps = () if self._steps is None else self._steps.add(tally.steps)
        if phase:
            self.step_bytes_max = max(self.step_bytes_max, STEP_BYTES * len(steps))
        small = replace(tally, skipped=(), stacks=(), warnings=(), answers=None)
        return replace(small, counters=tuple(counters), steps=steps)

    def _add_result_ids(self, answers: AnswerIds) -> Warnings:
        # Imported lazily, because few jobs have cached calls.
        from map_reduce.execution.calls import shared_results

        self._result_ids = self._result_ids or shared_results.UsedResultIds()
        return self._result_ids.add(answers.step, answers.ids)

    def _add_warnings(self, task: tuple[str, TaskPosition], warnings: Warnings) -> None:
        """Add the warnings that have new subjects. They are kept even if the output is lost."""
        joined = join_warnings(self.warnings, warnings)
        if new := joined[len(self.warnings) :]:
            self._first_to_warn[task] = self._first_to_warn.get(task, ()) + new
        self.warnings = joined

    def whole(self, phase: str, task: TaskPosition, tally: Tally) -> Tally:
        """Restore the skipped records and warnings in a compact tally returned by :meth:`add`."""
        warnings = self._first_to_warn.get((phase, task), ())
        return replace(tally, skipped=self._kept.get((phase, task), ()), warnings=warnings)

    def subtract(self, phase: str, task: TaskPosition, tally: Tally) -> None:
        """Subtract a lost output's tally, which must have been returned by :meth:`add`."""
        for name, count in tally.counters:
            self.counters[name] -= count
            self._tasks_counting[name] -= 1
            if not self._tasks_counting[name]:
                del self.counters[name], self._tasks_counting[name], self._names[name]
        self.records_skipped -= tally.records_skipped
        self.keys_skipped -= tally.keys_skipped
        self.further_items -= tally.further_items
        self.unread_files -= tally.unread_files
        self.unread_bytes -= tally.unread_bytes
        self._uncertain -= tally.uncertain
        self._defaults -= tally.defaults
        lost = (replace(count, items=-count.items, bad=-count.bad) for count in tally.levels)
        self.levels = add_levels(self.levels, lost)
        self._file_notes.subtract(tally.file_notes)
        self.extra_failed -= tally.extra_failed
        self._errors.subtract(dict(tally.errors))
        self._clean_ups.subtract(tally.clean_ups)
        if self._steps is not None:
            self._steps.subtract(tally.steps)
        # Forget the used call results, since the rerun task will report the same ones again.
        self._result_ids = None
        self._bad_blocks.pop((phase, task), None)
        self._skipped_capacity += len(self._kept.pop((phase, task), ()))

    def counter_problem(self) -> str:
        """Return an error message if there are too many counters or one overflows, or else ""."""
        if len(self.counters) > COUNTERS_MAX:
            examples = ", ".join(map(repr, islice(self.counters, 5)))
            return f"the job has more than {COUNTERS_MAX} counters, among them {examples}"
        for name, count in self.counters.items():
            if not -COUNT_MAX <= count <= COUNT_MAX:
                return f"the counter {name!r} is too large: counters are limited to 62 bits"
        return ""

    def shown(self) -> Tally:
        """Return the sums as a single tally that fits in a message."""
        kept = chain.from_iterable(self._kept[task] for task in sorted(self._kept))
        counters = tuple(sorted(self.counters.items()))
        stacks = sorted(self._stacks.items(), key=lambda item: -item[1])[:STACKS_MAX]
        return Tally(
            counters,
            self.records_skipped,
            self.keys_skipped,
            tuple(kept),
            tuple(stacks),
            self._uncertain,
            warnings=self.warnings,
            errors=rank_errors(self._errors),
            total_loss=self._total_loss,
            steps=() if self._steps is None else self._steps.shown(),
            further_items=self.further_items,
            unread_share=self._unread_share,
            unread_records=self._unread_records,
            has_printed=self._has_printed,
            file_change=self._file_change,
            defaults=self._defaults,
            extra_failed=self.extra_failed,
            clean_ups=tuple(sorted(+self._clean_ups)),
        )

    def build_final_tally(self) -> Tally:
        """Return the complete tally, including call result ids and the blocks of all bad records.

        Unlike the result of :meth:`shown`, it can be too large for a message.
        """
        blocks = chain.from_iterable(self._bad_blocks[task] for task in sorted(self._bad_blocks))
        answers = None if self._result_ids is None else self._result_ids.get_job_ids()
        notes = tuple(sorted(+self._file_notes))
        return replace(self.shown(), bad_blocks=tuple(blocks), answers=answers, file_notes=notes)
