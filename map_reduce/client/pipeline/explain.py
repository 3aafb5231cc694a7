"""Describes the plan of a pipeline in readable form."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

from map_reduce.client.jobs.monitor import JobMonitor
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.planner import PlanWithSources
from map_reduce.client.pipeline.sources import PipelineSource
from map_reduce.client.reporting.formatting import format_duration
from map_reduce.client.reporting.idle_slots import Reason
from map_reduce.messages.stages import StageProgress
from map_reduce.plan import plan
from map_reduce.reducers.dicts import _DictReducer
from map_reduce.reducers.ready_made import MEAN, SUM
from map_reduce.util.plurals import format_count

_BROADCAST = "; broadcast if it fits in each worker's memory, otherwise joined in extra stages"


class PlanText(str):
    """A plan description that a notebook or the REPL displays without quotes, as ``print`` does."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def describe_steps(last: steps.Step) -> str:
    """List a pipeline's steps. A step's inputs are shown unless it reads from the line above."""
    ordered = []
    whole = dict[steps.Step, steps.Step]()
    for step in steps.topological_order(last):
        whole[step] = whole[step.inputs[0]] if step.is_part and step.inputs else step
        ordered += [] if step.is_part else [step]
    names: dict[steps.Step, str] = {
        step: step.name for step in ordered if isinstance(step, steps.ReadStep)
    }
    others = (step for step in ordered if step not in names)
    numbers = {step: number for number, step in enumerate(others, 1)}
    names |= {step: f"step {number}" for step, number in numbers.items()}
    lines = ["Pipeline"]
    for above, step in zip([None, *ordered], ordered, strict=False):
        number = f"{numbers[step]}." if step in numbers else ""
        taken = tuple(whole[earlier] for earlier in step.inputs)
        inputs = " and ".join(names[earlier] for earlier in taken)
        has_other_inputs = taken and taken != (above,)
        lines.append(f"  {number:3} {step.name}{f' of {inputs}' if has_other_inputs else ''}")
    return "\n".join(lines)


def describe_plan(
    planned: PlanWithSources, reuse: Sequence[str] = (), reason: Reason | None = None
) -> PlanText:
    """Describe the stages that run if all broadcast sides of joins fit in memory.

    Each stage is listed with its inputs, fused steps and output. The text ends with the ``reason``
    why tasks are not divided, and with the ``reuse`` sentences about the cache.
    """
    stages = planned.plan.stages
    labels = planned.plan.label_stages()
    lines = []
    for number, label in labels.items():
        stage = stages[number - 1]
        lines.append(f"stage {label}")
        for feed in stage.feeds:
            if feed.input.is_needed(()) and feed.input.stage in (0, *labels):
                lines += (f"  {line}" for line in _describe_feed(feed, planned, labels))
        is_broadcast = any(number in feed.input.broadcasts for s in stages for feed in s.feeds)
        broadcast = _BROADCAST if is_broadcast else ""
        if isinstance(stage.output, plan.BroadcastPairs):
            broadcast = "; broadcast to every worker"
        lines.append(f"  {_describe_output(stage.output, label == len(labels))}{broadcast}")
        if stage.later is not None and (shown := _list_visible_operations(stage.later.operations)):
            names = ", ".join(operation.label.name for operation in shown)
            lines.append(f"    fused into the reduce tasks, unless slow: {names}")
    if reason is not None:
        lines += [
            "running tasks are divided only if their records are slow",
            f"  because {reason.cause}",
        ]
    if reuse:
        lines += ["cache", *(f"  {sentence}" for sentence in reuse)]
    return PlanText("\n".join(lines))


class LastRun(NamedTuple):
    """The job of a pipeline's latest action.

    Attributes:
        monitor: the job's monitor. Unlike a handle, it does not keep the fetched items alive.
        preparation_s: the time from the action's start until its job was submitted.
    """

    monitor: JobMonitor
    preparation_s: float


def with_last_run(planned: PlanText, last: LastRun | None) -> PlanText:
    """Append the metrics of the last finished run, if any, to a plan description."""
    if last is None or (status := last.monitor.final_status) is None:
        return planned
    from map_reduce.client.explain import explain_from_metrics

    run = explain_from_metrics(
        status.figures,
        status.progress,
        combines=None,
        tally=status.tally,
    )
    job_s = status.progress.elapsed_s
    heading = (
        f"last run, {status.progress.phase} after {format_duration(last.preparation_s + job_s)}: "
        f"{format_duration(last.preparation_s)} for input preparation and upstream jobs, "
        f"{format_duration(job_s)} for this job"
    )
    hints = _suggest_broadcasts(status.progress.stages)
    return PlanText("\n".join([planned, heading, *str(run).splitlines()[1:], *hints]))


def _suggest_broadcasts(stages: Sequence[StageProgress]) -> Iterator[str]:
    """Yield a hint for each shuffled join whose smaller side fits in a worker's memory."""
    # The two stages before a join's shuffle store its sides.
    for first, second, shuffle in zip(stages, stages[1:], stages[2:], strict=False):
        smaller = first if first.items <= second.items else second
        if smaller.could_broadcast and shuffle.shuffled_bytes and not second.shuffled_bytes:
            yield (
                f"  ! {shuffle.name} shuffled both sides, but the side with "
                f"{format_count(smaller.items, 'item')} fits in a worker's memory. "
                "large.join(small, …, broadcast=True) is probably faster"
            )


def _describe_feed(
    feed: plan.Feed, planned: PlanWithSources, labels: dict[int, int]
) -> Iterator[str]:
    read = feed.input
    name = f"stage {labels[read.stage]}" if read.stage else planned.sources[read.source].name
    broadcasts = " and ".join(str(labels[number]) for number in read.broadcasts)
    yield f"read {name}, with the broadcast of stage {broadcasts}" if broadcasts else f"read {name}"
    if isinstance(source := None if read.stage else planned.sources[read.source], PipelineSource):
        yield from (f"  inferred: {types}" for types in source.inferred_types())
        yield from (f"  {line}" for line in source.describe_columns(feed))
    later = planned.plan.stages[read.stage - 1].later if read.stage else None
    if shown := _list_visible_operations(feed.operations[len(later.operations) if later else 0 :]):
        yield f"  {_describe_operations(shown)}"


_PREPARATIONS = (plan.KeyItems, plan.KeyForJoin, plan.RouteForJoin, plan.NumberTies)
"""Operations that only prepare a stage's output, and are therefore not shown as steps."""


def _list_visible_operations(operations: Sequence[plan.ItemOperation]) -> list[plan.ItemOperation]:
    own = (op for op in operations if not isinstance(op, _PREPARATIONS))
    own = (op for op in own if steps.get_function(op) is not plan.drop_key)
    shown = [op for op in own if op.label.name not in (steps.HELPER, steps.DEDUPE)]
    # The operations of one step have the same text, and the last one does its work.
    return [*{op.label.text: op for op in shown}.values()]


def _describe_operations(operations: list[plan.ItemOperation]) -> str:
    names = ", ".join(map(_describe_operation, operations))
    return f"fused: {names}" if len(operations) > 1 else names


def _describe_operation(operation: plan.ItemOperation) -> str:
    if isinstance(operation, plan.MapBatches) and operation.function is plan.keep_batch:
        return f"batches of {operation.size:,}"
    if not isinstance(operation, plan.CallItems):
        return operation.label.name
    policy = operation.policy
    count_calls = partial(format_count, noun="call")
    rate = "1 call" if policy.rate_per_s == 1 else f"{policy.rate_per_s or 0:g} calls"
    limits = [f"{count_calls(policy.concurrency)} in flight"] if policy.concurrency else []
    limits += [f"{rate} per second"] if policy.rate_per_s else []
    limits += [f"{count_calls(policy.retry.attempts)} per item"] if policy.retry else []
    limits += [] if policy.calls_max is None else [f"{count_calls(policy.calls_max)} in total"]
    once = ", once per distinct item" if policy.dedupe else ""
    limit_text = f", with at most {' and '.join(limits)}" if limits else ""
    return f"{operation.label.name}{once}{limit_text}"


def _describe_output(output: plan.StageOutput, is_last: bool) -> str:
    if output.label.name == steps.HELPER:
        return "order the items, to make random numbers reproducible"
    if isinstance(output, plan.StorePairs):
        return f"store the items by key for {output.label.name}"
    if isinstance(output, plan.StoreBest):
        items = format_count(output.count, "item")
        return f"store the top {items} of each task, for {output.label.name}"
    if isinstance(output, plan.StoreItems) and output.limit is not None:
        return f"store the first {format_count(output.limit, 'item')} of each task"
    if not isinstance(output, plan.Shuffle):
        return "return the items" if is_last else "store the items"
    text = f"shuffle for {output.label.name}"
    if isinstance(output, plan.CollectGroups) and (
        shown := _list_visible_operations(output.operations)
    ):
        return f"{text}, then {_describe_operations(shown)}"
    if not _has_combiner(output):
        return text
    adds = isinstance(output, plan.ReduceGroups) and _is_sum_or_mean(
        output.combine or output.reduce
    )
    return f"{text}, combined in each map task{' (except sums of arrays)' if adds else ''}"


def _is_sum_or_mean(reducer: object) -> bool:
    """Return whether the reducer computes a built-in sum or mean.

    These reducers add arrays only after the shuffle, to preserve the order of the additions.
    """
    if isinstance(reducer, _DictReducer):
        return any(map(_is_sum_or_mean, reducer.parts.values()))
    # Imported lazily, because every pipeline imports this module.
    from map_reduce.reducers.figures import FiguresReducer

    if isinstance(reducer, FiguresReducer):
        return any(_is_sum_or_mean(figure.reducer) for figure in reducer.figures)
    return reducer is SUM or reducer is MEAN


def _has_combiner(output: plan.Shuffle) -> bool:
    if isinstance(output, plan.ReduceGroups):
        return output.combine is not None or getattr(output.reduce, "combines", False) is True
    return isinstance(output, plan.CountGroups | plan.FirstOfGroups)
