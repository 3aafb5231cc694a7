"""Builds the stages of a plan from *flows*: feeds whose operations have not run yet."""

from __future__ import annotations

from itertools import count
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from map_reduce.client.pipeline import steps
from map_reduce.errors import ConfigError, shortened
from map_reduce.execution.pipeline import plan
from map_reduce.execution.pipeline.plan import Feed, ItemOperation, PlannedStage, StageOutput
from map_reduce.execution.step_failures import StepLabel
from map_reduce.messages.stages import STAGES_MAX, StageInput
from map_reduce.util.redaction import redact_links

NAME_CHARACTERS_MAX = 80

_Labelled = TypeVar("_Labelled", bound=ItemOperation | StageOutput)


class Flow(NamedTuple):
    """The items of a step.

    Attributes:
        names: the steps whose operations the feeds have.
        samples: the most samples on a path from a source to here.
        is_fresh_group: whether the items are groups that no other step takes.
    """

    feeds: tuple[Feed, ...]
    names: tuple[str, ...] = ()
    samples: int = 0
    is_fresh_group: bool = False

    @property
    def follows_batch(self) -> bool:
        return any(map(_has_batches, self.feeds))

    @property
    def calls_functions(self) -> bool:
        operations = (operation for feed in self.feeds for operation in feed.operations)
        return any(steps.get_function(operation) is not None for operation in operations)


class StageBuilder:
    """The stages of a plan so far.

    Attributes:
        numbers: those of the steps, as people count them.
    """

    def __init__(self, is_stable: bool) -> None:
        self.is_stable = is_stable
        self.stages: list[PlannedStage] = []
        self._labels = count(1)
        self._helper_labels = count(1 << 20)  # apart, as the cache can know calls by their labels
        self.numbers: dict[steps.Step, int] = {}

    def add(self, flow: Flow, step: steps.Step, operation: ItemOperation) -> Flow:
        """Fuse an operation with those of the flow."""
        operation = self.label(operation, step)
        feeds = tuple(_with_operation(feed, operation) for feed in flow.feeds)
        return Flow(feeds, (*flow.names, step.name), flow.samples)

    def store(self, flow: Flow) -> Flow:
        """Run the flow's operations, if it has any, in a stage that stores their items."""
        if not any(feed.operations for feed in flow.feeds):
            return flow
        return self.add_stage(flow, plan.StoreItems(with_origins=not flow.follows_batch))

    def cut(self, flow: Flow, step: steps.Step, output: StageOutput, name: str = "") -> Flow:
        """End a stage with the output of this step. ``name`` replaces that of the step."""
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
        """Say whether the last stage packs its rows. In a stable plan, none does."""
        self.stages[-1] = replace(self.stages[-1], packs=packs and not self.is_stable)


def merge(first: Flow, second: Flow) -> Flow:
    """Return the items of one flow, and then those of another."""
    names = (*first.names, *(name for name in second.names if name not in first.names))
    return Flow((*first.feeds, *second.feeds), names, max(first.samples, second.samples))


def find_head(stages: tuple[PlannedStage, ...]) -> int | None:
    """Return how many stages have to run on all their input, before the others can run in rounds;
    None if rounds are impossible, or would save nothing."""
    whole = (n for n, stage in enumerate(stages, 1) if not _streams(stage, n == len(stages)))
    head = max(whole, default=0)
    rest = stages[head:]
    reads_inside = any(0 < feed.input.stage < head for stage in rest for feed in stage.feeds)
    saves = (len(stages) == 1 and not head) or any(stage.call for stage in rest)
    return head if saves and not reads_inside else None


def _streams(stage: PlannedStage, is_last: bool) -> bool:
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
    """Return the name of a stage with these steps."""
    shown = [name for name in names if name != steps.HELPER] or names[:1]
    return shortened(redact_links(", ".join(shown)), NAME_CHARACTERS_MAX)
