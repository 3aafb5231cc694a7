"""Sums what a job's user code has counted or skipped, over the attempts that count.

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
from map_reduce.messages.tally import AnswerIds, Failures, rank_errors
from map_reduce.util.user_warnings import Warnings, join_warnings

if TYPE_CHECKING:
    from map_reduce.execution.calls.shared_results import UsedAnswers
    from map_reduce.scheduling.jobs.step_totals import StepTotals

TaskPosition = tuple[int, int]
"""A task within its phase. For a map task: its split and its first input record there."""


NO_TALLY = Tally()

STACKS_KEPT_MAX = 5000
"""Limits the profile of a job, and so its master's memory."""

STEP_BYTES = 30
"""The size of the metrics of a step in a message, without its name."""


class JobTally:
    """Sums of tallies. Attributes are for reading.

    Keeps the left-out input records that arrive first, and shows them in task order. The profile is
    summed over all attempts that were reported to this master, whether they count or not.

    Args:
        earlier: the tally of the job's earlier stages, which the sums include.
    """

    def __init__(self, earlier: Tally = NO_TALLY) -> None:
        self._stacks: dict[str, float] = {}
        self.counters: dict[str, int] = {}
        self.records_skipped = 0
        self.keys_skipped = 0
        self.further_items = 0
        self.records_kept = 0.0  # in this stage
        self.unread_bytes = 0
        self._unread_share = 0.0
        self._defaults = 0  # only whole stages have any
        self._uncertain = 0
        self._items_lost = 0
        self._separated = 0
        self._extra_failed = 0
        self._errors: Counter[str] = Counter()
        self._total_loss = ""
        self._has_printed = False
        self._warnings: Warnings = ()
        self._first_to_warn: dict[tuple[str, TaskPosition], Warnings] = {}
        self._names: dict[str, str] = {}  # so that each name is in memory only once
        self._tasks_counting: dict[str, int] = {}  # how many committed tasks have used each counter
        self._kept: dict[tuple[str, TaskPosition], tuple[BadRecord, ...]] = {}
        self._bad_blocks: dict[tuple[str, TaskPosition], tuple[BlockRef, ...]] = {}
        self._room = BAD_RECORDS_KEPT_MAX
        self._steps: StepTotals | None = None
        self._answers: UsedAnswers | None = None
        self.step_bytes_max = 0  # the most that the steps of one task take in a message
        self.add("", (0, 0), earlier)  # this phase comes before all others

    @property
    def skipped(self) -> int:
        """The records and keys that count against a limit."""
        return self.records_skipped - self.further_items + self.keys_skipped

    @property
    def failures(self) -> Failures:
        """What was skipped, with the first record that has arrived."""
        first = next((kept[0].line for kept in self._kept.values()), "")
        return Failures(self.records_skipped + self.keys_skipped + self._extra_failed, first)

    def add(self, phase: str, task: TaskPosition, tally: Tally) -> Tally:
        """Add a task's tally. Returns what to subtract if its output is lost.

        The returned tally takes little memory: names are shared, and it has no input records.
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
        self.records_kept += tally.records_kept
        self.unread_bytes += tally.unread_bytes
        self._unread_share = max(self._unread_share, tally.unread_share)
        self._defaults += tally.defaults
        self._uncertain += tally.uncertain
        self._items_lost += tally.items_lost
        self._separated += tally.separated
        self._extra_failed += tally.extra_failed
        self._errors.update(dict(tally.errors))
        self._total_loss = self._total_loss or tally.total_loss
        self._has_printed |= tally.has_printed
        if tally.warnings:
            self._add_warnings((phase, task), tally.warnings)
        if tally.answers is not None:
            self._add_warnings((phase, task), self._add_answers(tally.answers))
        if tally.bad_blocks:
            self._bad_blocks[phase, task] = tally.bad_blocks
        if kept := tally.skipped[: self._room]:
            self._kept[phase, task] = kept
            self._room -= len(kept)
        if tally.steps and self._steps is None:
            from map_reduce.scheduling.jobs import step_totals  # late: only pipelines have steps

            self._steps = step_totals.StepTotals()
        steps = () if self._steps is None else self._steps.add(tally.steps)
        if phase:
            self.step_bytes_max = max(self.step_bytes_max, STEP_BYTES * len(steps))
        small = replace(tally, skipped=(), stacks=(), warnings=(), answers=None)
        return replace(small, counters=tuple(counters), steps=steps)

    def _add_answers(self, answers: AnswerIds) -> Warnings:
        from map_reduce.execution.calls import shared_results  # late: few jobs have cached calls

        self._answers = self._answers or shared_results.UsedAnswers()
        return self._answers.add(answers.step, answers.ids)

    def _add_warnings(self, task: tuple[str, TaskPosition], warnings: Warnings) -> None:
        """Keep those with new subjects. They stay true if the task's output is lost."""
        joined = join_warnings(self._warnings, warnings)
        if new := joined[len(self._warnings) :]:
            self._first_to_warn[task] = self._first_to_warn.get(task, ()) + new
        self._warnings = joined

    def whole(self, phase: str, task: TaskPosition, tally: Tally) -> Tally:
        """The task's tally with its kept input records. ``tally`` is what :meth:`add` returned."""
        warnings = self._first_to_warn.get((phase, task), ())
        return replace(tally, skipped=self._kept.get((phase, task), ()), warnings=warnings)

    def take_back(self, phase: str, task: TaskPosition, tally: Tally) -> None:
        """Subtract the tally of a lost output. ``tally`` is what :meth:`add` returned."""
        for name, count in tally.counters:
            self.counters[name] -= count
            self._tasks_counting[name] -= 1
            if not self._tasks_counting[name]:
                del self.counters[name], self._tasks_counting[name], self._names[name]
        self.records_skipped -= tally.records_skipped
        self.keys_skipped -= tally.keys_skipped
        self.further_items -= tally.further_items
        self.records_kept -= tally.records_kept
        self.unread_bytes -= tally.unread_bytes
        self._uncertain -= tally.uncertain
        self._items_lost -= tally.items_lost
        self._separated -= tally.separated
        self._extra_failed -= tally.extra_failed
        self._errors.subtract(dict(tally.errors))
        if self._steps is not None:
            self._steps.take_back(tally.steps)
        self._answers = None  # the task will use its answers again
        self._bad_blocks.pop((phase, task), None)
        self._room += len(self._kept.pop((phase, task), ()))

    def counter_problem(self) -> str:
        """Describe the counter that is too large or one too many, or return ""."""
        if len(self.counters) > COUNTERS_MAX:
            examples = ", ".join(map(repr, islice(self.counters, 5)))
            return f"the job has more than {COUNTERS_MAX} counters, among them {examples}"
        for name, count in self.counters.items():
            if not -COUNT_MAX <= count <= COUNT_MAX:
                return f"the counter {name!r} is too large: counters are limited to 62 bits"
        return ""

    def shown(self) -> Tally:
        """The sums, as one tally for a message."""
        kept = chain.from_iterable(self._kept[task] for task in sorted(self._kept))
        counters = tuple(sorted(self.counters.items()))
        stacks = sorted(self._stacks.items(), key=lambda item: -item[1])[:STACKS_MAX]
        left_out = self.records_skipped, self.keys_skipped, tuple(kept)
        return Tally(
            counters,
            *left_out,
            tuple(stacks),
            self._uncertain,
            warnings=self._warnings,
            errors=rank_errors(self._errors),
            total_loss=self._total_loss,
            steps=() if self._steps is None else self._steps.shown(),
            items_lost=self._items_lost,
            further_items=self.further_items,
            separated=self._separated,
            unread_share=self._unread_share,
            has_printed=self._has_printed,
            defaults=self._defaults,
            extra_failed=self._extra_failed,
        )

    def final(self) -> Tally:
        """The sums with ids of answers, and with the blocks of all bad records, which can be too
        many for a message."""
        blocks = chain.from_iterable(self._bad_blocks[task] for task in sorted(self._bad_blocks))
        answers = None if self._answers is None else self._answers.of_job()
        return replace(self.shown(), bad_blocks=tuple(blocks), answers=answers)
