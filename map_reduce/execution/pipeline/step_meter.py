"""Measures the item counts and the time of each pipeline step, numbered as the user sees them.

A step consists of one or more *parts* of the plan, which can be in different stages. Items enter a
step at each part that follows a different step. They leave it at each part that is not followed by
another part of the same step::

    read ─▶ filter ─▶ keys ─▶ stored ─▶ ties ─▶ shuffle ─▶ map
            step 1    └──────────── step 2 ───────────┘    step 3

The operations count their own results (``operations/fusion.py``). Time is sampled
(``profiler.py``). Each sample is attributed to the innermost operation on the stack, or else to the
stage's input or output.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from itertools import pairwise
from types import FrameType

from msgspec.structs import replace

from map_reduce.errors import shortened
from map_reduce.execution.current_step import ROWS_READ, find_running_label
from map_reduce.execution.operations.record_steps import StepCount
from map_reduce.execution.pipeline.narrow_rows import DropColumns
from map_reduce.messages.tally import LevelCount, StepFigures
from map_reduce.messages.work import Counts
from map_reduce.plan import plan
from map_reduce.util.redaction import redact_links

NAME_CHARACTERS_MAX = 100

BETWEEN_STAGES = StepFigures("other", 0, "pass items between stages")
PRUNING = StepFigures("other", 0, "drop unused columns")
SEEDING = StepFigures("other", 0, "prepare random numbers")

_Part = plan.ItemOperation | plan.StageOutput


class StepMap:
    """Maps each part of a plan to its step. A step is represented by an empty ``StepFigures``.

    Attributes:
        steps: the step of each part, by label number.
        entries, exits: for each part, the steps that its results enter and leave.
    """

    def __init__(self, pipeline: plan.PipelinePlan) -> None:
        self.stages = stages = pipeline.stages
        self.steps = {plan.UNLABELLED.number: BETWEEN_STAGES}
        self.entries: defaultdict[int, set[StepFigures]] = defaultdict(set)
        self.exits: defaultdict[int, set[StepFigures]] = defaultdict(set)
        # The parts that are followed by another part of the same step.
        self._continued: set[int] = set()
        # The parts that follow another part of the same step.
        self._continuing: set[int] = set()
        self._name_steps(part for s in stages for part in _list_parts(s.operations, s.output))
        ends: list[set[int]] = [set()]  # the last parts of each stage
        for stage in stages:
            last = set[int]().union(
                *(
                    self._link_step_parts(ends[feed.input.stage], feed.operations)
                    for feed in stage.feeds
                )
            )
            on_groups = getattr(stage.output, "operations", ())
            ends.append(self._link_step_parts(last, (stage.output, *on_groups)))
        for stage in stages:
            self._connect(stage)

    def _name_steps(self, parts: Iterable[_Part]) -> None:
        numbered: dict[str, StepFigures] = {}
        for part in parts:
            label = part.label
            number, _, name = label.text.partition(", ")
            if label.number in self.steps:
                continue
            if issubclass(type(getattr(part, "function", None)), DropColumns):
                step = PRUNING
            elif not number.startswith("step "):
                is_seeding = label.text.startswith("seeding at ")
                step = SEEDING if is_seeding else StepFigures("write", 0, _display_name(label.text))
            elif (step := numbered.get(number, SEEDING)) is SEEDING:
                step = numbered[number] = StepFigures("step", int(number[5:]), _display_name(name))
            self.steps[label.number] = step

    def _link_step_parts(self, last: set[int], parts: Iterable[_Part]) -> set[int]:
        """Record which consecutive parts of the plan belong to the same step.

        ``last`` has the label numbers of the parts that directly precede ``parts``. The return
        value is the corresponding set for the parts that follow.
        """
        for number in (part.label.number for part in parts):
            if (step := self.steps[number]).kind != "other":
                if same := {earlier for earlier in last if self.steps[earlier] == step}:
                    self._continued |= same
                    self._continuing.add(number)
                last = {number}
        return last

    def _connect(self, stage: plan.PlannedStage) -> None:
        after_shuffle = getattr(stage.later or stage.output, "operations", ())
        chains = [_list_parts(feed.operations, stage.output) for feed in stage.feeds]
        for parts in [*chains, (stage.output, *after_shuffle)]:
            for part, following in pairwise(parts):
                self.entries[part.label.number] |= self.get_entry_steps(following)
        for part in _list_parts(stage.operations, stage.output):
            step = self.steps[part.label.number]
            if step.kind == "step" and part.label.number not in self._continued:
                self.exits[part.label.number].add(step)

    def get_entry_steps(self, part: _Part) -> set[StepFigures]:
        """Return a set with the part's step if this part starts that step, or else an empty set."""
        step = self.steps[part.label.number]
        return set() if step.kind == "other" or part.label.number in self._continuing else {step}

    def get_reading_step(self, stage: plan.PlannedStage, feed: plan.Feed) -> StepFigures:
        """Return the step to which the time for reading a feed is attributed."""
        if not feed.input.stage:
            return StepFigures("read", feed.input.source, "read")
        first = _list_parts(feed.operations, stage.output)[0].label.number
        return self.steps[first] if first in self._continuing else BETWEEN_STAGES


def _list_parts(
    operations: Iterable[plan.ItemOperation], output: plan.StageOutput
) -> tuple[_Part, ...]:
    return (*operations, output)


def _display_name(name: str) -> str:
    name = shortened(redact_links(name), NAME_CHARACTERS_MAX)
    return name.encode("utf-8", "backslashreplace").decode()


class StepMeter:
    """Collects an attempt's step metrics.

    The watcher thread calls :meth:`sample` and :meth:`has_moved`.

    Args:
        feed: the feed that the attempt maps, or None for a reduce attempt.

    Attributes:
        has_shortcut: whether a fast path can turn each record into one pair, bypassing the
            operations.
    """

    def __init__(self, steps: StepMap, stage: plan.PlannedStage, feed: plan.Feed | None) -> None:
        self.has_shortcut = False
        self._map = steps
        self._stage = stage
        self._feed = feed
        self._rest = steps.steps[(stage.call or stage.output).label.number]
        self._reader = (
            self._rest if feed is None or stage.call else steps.get_reading_step(stage, feed)
        )
        self._seconds: defaultdict[StepFigures, float] = defaultdict(float)
        self._running: set[StepCount] = set()
        self._kept: Counter[int] = Counter()  # label number -> committed number of results

    def watch(self, counts: Iterable[StepCount]) -> None:
        """Include these item counts in the attempt's metrics."""
        self._running.update(counts)

    def peek_counts(self) -> dict[int, int]:
        """Return the uncommitted item counts by label number, even while the steps are running."""
        totals: dict[int, int] = {}
        for count in self._running:
            number = count.label.number
            totals[number] = totals.get(number, 0) + count.total
        return totals

    def count_level_items(self) -> tuple[LevelCount, ...]:
        """Return the number of uncommitted items at each level above 0."""
        feed = self._feed
        phase = "reduce" if feed is None else "map"
        expanding = plan.list_expanding(getattr(feed or self._stage.output, "operations", ()))
        totals = self.peek_counts()
        return tuple(
            LevelCount(phase, level, items=totals.get(number, 0))
            for level, number in enumerate(expanding, 1)
        )

    def add_counts(self, totals: dict[int, int]) -> None:
        """Commit the result of :meth:`peek_counts` from an earlier attempt."""
        self._kept.update(totals)

    def commit_counts(self) -> None:
        """Commit the item counts, because the records processed so far are finished."""
        for count in self._running:
            self._kept[count.label.number] += count.items_out
        self.discard_counts()

    def discard_counts(self) -> None:
        """Discard the counts since :meth:`commit_counts`, because those records run again."""
        for count in self._running:
            count.items_out = 0
        # Each pass of a map task builds a new chain, with new counts.
        if self._feed is not None:
            self._running.clear()

    def sample(self, frames: Iterable[FrameType], is_reading: bool, elapsed_s: float) -> None:
        """Attribute ``elapsed_s`` to the step running in ``frames`` (innermost first)."""
        label = find_running_label(frames)
        step = None if label is None else self._map.steps.get(label)
        self._seconds[step or (self._reader if is_reading else self._rest)] += elapsed_s
        for count in tuple(self._running):
            if count.label.number == label and (spent_s := count.generator_s) is not None:
                count.generator_s = spent_s + elapsed_s

    def has_moved(self, timeout_s: float) -> bool:
        """Return whether the steps have made progress since the last check.

        Progress means that a call has started, and no generator has exceeded ``timeout_s``.
        """
        # Copy the set, because the main thread modifies it.
        counts = tuple(self._running)
        moved = [count for count in counts if count.has_moved]
        for count in moved:
            count.has_moved = False
        return bool(moved) and all((count.generator_s or 0) <= timeout_s for count in counts)

    def finish(self, counts: Counts) -> tuple[StepFigures, ...]:
        """Return the metrics of the finished attempt or partial output, and reset the meter.

        ``counts`` has the record counts for the same period.
        """
        self.commit_counts()
        items_in = Counter[StepFigures]()
        items_out = Counter[StepFigures]()
        output = self._stage.output
        feed = self._feed
        kept = self._kept
        if feed is None:
            kept.setdefault(output.label.number, counts.records_out)
        else:
            # In a map task, the output's count is only the number of encoded items.
            kept.pop(output.label.number, None)
            records = kept.pop(ROWS_READ.number, counts.records_in - counts.records_reused)
            for operation in feed.operations if self.has_shortcut else ():
                kept[operation.label.number] = max(kept[operation.label.number], records)
            if not feed.input.stage:
                items_out[self._map.get_reading_step(self._stage, feed)] = records
            if not (feed.input.stage and self._map.stages[feed.input.stage - 1].later):
                first = _list_parts(feed.operations, output)[0]
                items_in.update(dict.fromkeys(self._map.get_entry_steps(first), records))
        for number, count in kept.items():
            items_in.update(dict.fromkeys(self._map.entries.get(number, ()), count))
            items_out.update(dict.fromkeys(self._map.exits.get(number, ()), count))
        seconds = self._seconds.copy()
        self._seconds.clear()
        kept.clear()
        return tuple(
            replace(
                step,
                items_in=items_in.get(step),
                items_out=items_out.get(step),
                seconds=seconds.get(step, 0.0),
            )
            for step in {**items_in, **items_out, **seconds}
        )
