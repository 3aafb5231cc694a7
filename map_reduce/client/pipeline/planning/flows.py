"""Builds the stages of a plan from *flows*: feeds whose operations have not run yet."""

from __future__ import annotations

from itertools import count
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from map_reduce.client.pipeline import steps
from map_reduce.errors import ConfigError, shortened
from map_reduce.messages.stages import STAGES_MAX, StageInput
from map_reduce.plan import plan
from map_reduce.plan.labels import StepLabel
from map_reduce.plan.plan import Feed, ItemOperation, PlannedStage, StageOutput
from map_reduce.util.redaction import redact_links

NAME_CHARACTERS_MAX = 80

_Labelled = TypeVar("_Labelled", bound=ItemOperation | StageOutput)


class Flow(NamedTuple):
    """The items of a step, represented as feeds with pending operations.

    Attributes:
        names: the names of the steps whose operations are in the feeds.
        samples: the maximum number of ``sample`` steps on any path from a source to this step.
        is_fresh_group: whether the items are groups that no other step consumes.
    """

    feeds: tuple[Feed, ...]
    names: tuple[str, ...] = ()
    samples: int = 0
    is_fresh_group: bool = False

    @property
    def follows_batch(self) -> bool:
        return any(map(_has_batches, self.feeds))

    @property
    def has_origins(self) -> bool:
        """Whether the items can have the origins of the feeds' records."""
        probes = (plan.find_right_side_probe(feed.operations) for feed in self.feeds)
        return not self.follows_batch and all(at is None for at in probes)

    @property
    def calls_functions(self) -> bool:
        operations = (operation for feed in self.feeds for operation in feed.operations)
        return any(steps.get_function(operation) is not None for operation in operations)


class StageBuilder:
    """Accumulates the stages of a plan.

    Attributes:
        numbers: the number of each step, as shown to the user.
        probe_ratios: maps each stage that stores a side of a join to the estimated size of the
            other side, relative to that side. It omits the joins that cannot have a compact table.
    """

    def __init__(self, is_stable: bool) -> None:
        self.is_stable = is_stable
        self.stages: list[PlannedStage] = []
        self._labels = count(1)
        # Helper steps use a separate range of labels, so that they do not shift the other labels,
        # by which the cache can identify calls.
        self._helper_labels = count(1 << 20)
        self.numbers: dict[steps.Step, int] = {}
        self.probe_ratios: dict[int, float] = {}

    def add(self, flow: Flow, step: steps.Step, operation: ItemOperation) -> Flow:
        """Return the flow with an operation appended to each of its feeds."""
        operation = self.label(operation, step)
        feeds = tuple(_with_operation(feed, operation) for feed in flow.feeds)
        is_named = step.is_part and flow.names[-1:] == (step.name,)
        return Flow(feeds, flow.names if is_named else (*flow.names, step.name), flow.samples)

    def store(self, flow: Flow) -> Flow:
        """Add a stage that runs the flow's pending operations, if any, and stores the items."""
        if not any(feed.operations for feed in flow.feeds):
            return flow
        return self.add_stage(flow, plan.StoreItems(with_origins=flow.has_origins))

    def finish_stage(
        self, flow: Flow, step: steps.Step, output: StageOutput, name: str = ""
    ) -> Flow:
        """Finish a stage with ``output``. If given, ``name`` replaces the step's name."""
        names = flow.names[:-1] if flow.names[-1:] == (step.name,) else flow.names
        output = self.label(output, step)
        output = replace(output, label=output.label._replace(follows_batch=flow.follows_batch))
        return self.add_stage(flow._replace(names=(*names, name or step.name)), output)

    def add_stage(self, flow: Flow, output: StageOutput) -> Flow:
        if len(self.stages) == STAGES_MAX:
            raise ConfigError(
                f"the pipeline needs more than {STAGES_MAX} stages. Run part of it, and continue "
                "from its results: server.read(part.start())"
            )
        self.stages.append(PlannedStage(name_stage(*flow.names), flow.feeds, output))
        return Flow((Feed(StageInput(len(self.stages))),), samples=flow.samples)

    def label(self, value: _Labelled, step: steps.Step) -> _Labelled:
        number = f"step {self.numbers[step]}, " if step in self.numbers else ""
        is_helper = step.name in (steps.HELPER, steps.DEDUPE)
        label = next(self._helper_labels if is_helper else self._labels)
        return replace(value, label=StepLabel(label, f"{number}{step.name} at {step.place}"))

    def pack_last_stage(self, packs: bool) -> None:
        """Set whether the last stage serializes its rows to bytes. A stable plan never does."""
        self.stages[-1] = replace(self.stages[-1], packs=packs and not self.is_stable)


def merge(first: Flow, second: Flow) -> Flow:
    """Return a flow with the items of ``first``, followed by the items of ``second``."""
    names = (*first.names, *(name for name in second.names if name not in first.names))
    return Flow((*first.feeds, *second.feeds), names, max(first.samples, second.samples))


def find_head(stages: tuple[PlannedStage, ...]) -> int | None:
    """Return how many leading stages a preview must run in full. The others can run in rounds.

    Return None if rounds are impossible or would save no work.
    """
    whole = (
        n for n, stage in enumerate(stages, 1) if not _is_streaming_output(stage, n == len(stages))
    )
    head = max(whole, default=0)
    rest = stages[head:]
    reads_inside = any(0 < feed.input.stage < head for stage in rest for feed in stage.feeds)
    saves = (len(stages) == 1 and not head) or any(stage.call for stage in rest)
    return head if saves and not reads_inside else None


def _is_streaming_output(stage: PlannedStage, is_last: bool) -> bool:
    joins = any(feed.input.broadcasts or feed.input.unless_broadcast for feed in stage.feeds)
    output = stage.output
    return isinstance(output, plan.StoreItems) and not joins and (is_last or output.limit is None)


def _with_operation(feed: Feed, operation: ItemOperation) -> Feed:
    if _has_batches(feed) or isinstance(operation, plan.MapBatches):
        operation = replace(operation, label=operation.label._replace(follows_batch=True))
    return Feed(feed.input, (*feed.operations, operation))


def _has_batches(feed: Feed) -> bool:
    return any(isinstance(operation, plan.MapBatches) for operation in feed.operations)


def name_stage(*names: str) -> str:
    """Build a stage's display name from the names of its steps."""
    shown = [name for name in names if name != steps.HELPER] or names[:1]
    return shortened(redact_links(", ".join(shown)), NAME_CHARACTERS_MAX)
