"""Measures the items and the time of the steps of a pipeline, as the user has numbered them.

A step has one or more *parts* in the plan, which can be in several stages. Items go into a step at
those of its parts that follow another step, and out of it at those that its own do not follow::

    read ─▶ filter ─▶ keys ─▶ stored ─▶ ties ─▶ shuffle ─▶ map
            step 1    └──────────── step 2 ───────────┘    step 3

The operations count their results (``fusion.py``). Time is sampled (``profiler.py``): it counts for
the innermost operation that has a frame, or else for the input or the output of the stage.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from itertools import pairwise
from types import FrameType

from msgspec.structs import replace

from map_reduce.errors import shortened
from map_reduce.execution.pipeline import plan
from map_reduce.execution.pipeline.current_step import ROWS_READ, find_running_label
from map_reduce.execution.pipeline.narrow_rows import DropColumns
from map_reduce.execution.skipping.record_steps import StepCount
from map_reduce.messages.tally import StepFigures
from map_reduce.messages.work import Counts
from map_reduce.util.redaction import redact_links

NAME_CHARACTERS_MAX = 100

BETWEEN_STAGES = StepFigures("other", 0, "pass items between stages")
PRUNING = StepFigures("other", 0, "drop unused columns")
SEEDING = StepFigures("other", 0, "prepare random numbers")

_Part = plan.ItemOperation | plan.StageOutput


class StepMap:
    """Says to which step each part of a plan belongs. A step is its metrics while they are empty.

    Attributes:
        steps: the step of each part, by the number of its label.
        entries, exits: for each part, the steps into which and out of which its results go.
    """

    def __init__(self, pipeline: plan.PipelinePlan) -> None:
        self.stages = stages = pipeline.stages
        self.steps = {plan.UNLABELLED.number: BETWEEN_STAGES}
        self.entries: defaultdict[int, set[StepFigures]] = defaultdict(set)
        self.exits: defaultdict[int, set[StepFigures]] = defaultdict(set)
        self._continued: set[int] = set()  # the parts that a part of the same step follows
        self._continuing: set[int] = set()
        self._name_steps(part for s in stages for part in _with(s.operations, s.output))
        ends: list[set[int]] = [set()]  # the last parts of each stage
        for stage in stages:
            last = set[int]().union(
                *(self._follow(ends[feed.input.stage], feed.operations) for feed in stage.feeds)
            )
            on_groups = getattr(stage.output, "operations", ())
            ends.append(self._follow(last, (stage.output, *on_groups)))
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
                step = SEEDING if is_seeding else StepFigures("write", 0, _shown(label.text))
            elif (step := numbered.get(number, SEEDING)) is SEEDING:
                step = numbered[number] = StepFigures("step", int(number[5:]), _shown(name))
            self.steps[label.number] = step

    def _follow(self, last: set[int], parts: Iterable[_Part]) -> set[int]:
        """Note which parts continue the ``last`` ones, and return the last ones after them."""
        for number in (part.label.number for part in parts):
            if (step := self.steps[number]).kind != "other":
                if same := {earlier for earlier in last if self.steps[earlier] == step}:
                    self._continued |= same
                    self._continuing.add(number)
                last = {number}
        return last

    def _connect(self, stage: plan.PlannedStage) -> None:
        after_shuffle = getattr(stage.later or stage.output, "operations", ())
        chains = [_with(feed.operations, stage.output) for feed in stage.feeds]
        for parts in [*chains, (stage.output, *after_shuffle)]:
            for part, following in pairwise(parts):
                self.entries[part.label.number] |= self.begun_by(following)
        for part in _with(stage.operations, stage.output):
            step = self.steps[part.label.number]
            if step.kind == "step" and part.label.number not in self._continued:
                self.exits[part.label.number].add(step)

    def begun_by(self, part: _Part) -> set[StepFigures]:
        """Return the step of a part, if items enter it there."""
        step = self.steps[part.label.number]
        return set() if step.kind == "other" or part.label.number in self._continuing else {step}

    def reader_of(self, stage: plan.PlannedStage, feed: plan.Feed) -> StepFigures:
        """Return the step for which the time of reading a feed counts."""
        if not feed.input.stage:
            return StepFigures("read", feed.input.source, "read")
        first = _with(feed.operations, stage.output)[0].label.number
        return self.steps[first] if first in self._continuing else BETWEEN_STAGES


def _with(operations: Iterable[plan.ItemOperation], output: plan.StageOutput) -> tuple[_Part, ...]:
    return (*operations, output)


def _shown(name: str) -> str:
    name = shortened(redact_links(name), NAME_CHARACTERS_MAX)
    return name.encode("utf-8", "backslashreplace").decode()


class StepMeter:
    """The metrics of one attempt. The watcher thread calls :meth:`sample` and :meth:`has_moved`.

    Args:
        feed: the one that the attempt maps; None if it reduces.

    Attributes:
        has_shortcut: whether records can become pairs without the operations, one for one.
    """

    def __init__(self, steps: StepMap, stage: plan.PlannedStage, feed: plan.Feed | None) -> None:
        self.has_shortcut = False
        self._map = steps
        self._stage = stage
        self._feed = feed
        self._rest = steps.steps[(stage.call or stage.output).label.number]
        self._reader = self._rest if feed is None or stage.call else steps.reader_of(stage, feed)
        self._seconds: defaultdict[StepFigures, float] = defaultdict(float)
        self._running: set[StepCount] = set()
        self._kept: Counter[int] = Counter()  # the results of each part

    def watch(self, counts: Iterable[StepCount]) -> None:
        """Include these counts."""
        self._running.update(counts)

    def keep_counts(self) -> None:
        """Note that the records so far are finished."""
        for count in self._running:
            self._kept[count.label.number] += count.items_out
        self.forget_counts()

    def forget_counts(self) -> None:
        """Note that the records since :meth:`keep_counts` are processed again."""
        for count in self._running:
            count.items_out = 0
        if self._feed is not None:  # each pass of a map task has a new chain
            self._running.clear()

    def sample(self, frames: Iterable[FrameType], is_reading: bool, elapsed_s: float) -> None:
        """Add time to the step that runs in these frames, the innermost first."""
        label = find_running_label(frames)
        step = None if label is None else self._map.steps.get(label)
        self._seconds[step or (self._reader if is_reading else self._rest)] += elapsed_s

    def has_moved(self, timeout_s: float) -> bool:
        """Whether a call has begun since the last check, and no generator is over its time."""
        counts = tuple(self._running)  # the main thread changes the set
        moved = [count for count in counts if count.has_moved]
        for count in moved:
            count.has_moved = False
        return bool(moved) and all(count.generator_s <= timeout_s for count in counts)

    def finish(self, counts: Counts) -> tuple[StepFigures, ...]:
        """Return the metrics of the attempt or piece that has ended with these counts, and begin
        those of the next piece."""
        self.keep_counts()
        items_in = Counter[StepFigures]()
        items_out = Counter[StepFigures]()
        output = self._stage.output
        feed = self._feed
        kept = self._kept
        if feed is None:
            kept.setdefault(output.label.number, counts.records_out)
        else:
            kept.pop(output.label.number, None)  # it has only encoded items
            records = kept.pop(ROWS_READ.number, counts.records_in - counts.records_reused)
            for operation in feed.operations if self.has_shortcut else ():
                kept[operation.label.number] = max(kept[operation.label.number], records)
            if not feed.input.stage:
                items_out[self._map.reader_of(self._stage, feed)] = records
            if not (feed.input.stage and self._map.stages[feed.input.stage - 1].later):
                first = _with(feed.operations, output)[0]
                items_in.update(dict.fromkeys(self._map.begun_by(first), records))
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
