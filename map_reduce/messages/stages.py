"""Describes the stages of a pipeline, as nodes see them: which data goes where.

A job with a :class:`StagePlan` runs its stages one after another, each with map tasks and perhaps
reduce tasks of its own. Stages are numbered from 1; the results of the last one are the job's. What
their tasks compute is in the job's functions, which only workers open.

The plan is stored in the job's specification, so the order of these fields is a format.
"""

from collections.abc import Container, Iterable
from typing import Annotated

import msgspec

from map_reduce.messages.base import Count
from map_reduce.messages.calls import CallLimits

STAGES_MAX = 250
"""Every status of a job, and its line in the history, lists all stages."""


class StageInput(msgspec.Struct, frozen=True, array_like=True):
    """Data that a stage maps: the output of an earlier ``stage`` or, if that is 0, a ``source``.

    A join is planned in two ways, and the size of one side decides between them. So the input is
    only mapped if the outputs of all stages in ``broadcasts`` are small enough to be sent to every
    worker, and those of the stage ``unless_broadcast``, if there is one, and of the stages in
    ``too_large`` are not. The output of a skipped stage is small enough.
    """

    stage: Count = 0
    source: Count = 0
    broadcasts: tuple[Count, ...] = ()
    unless_broadcast: Count = 0
    too_large: tuple[Count, ...] = ()

    def is_needed(self, not_broadcast: Container[int]) -> bool:
        """Whether the input is mapped, if all stages but these are small enough."""
        large = (*self.too_large, *filter(None, [self.unless_broadcast]))
        are_large = all(number in not_broadcast for number in large)
        return are_large and not any(number in not_broadcast for number in self.broadcasts)


def label_stages(
    inputs: Iterable[Iterable[StageInput]], not_broadcast: Container[int] = ()
) -> dict[int, int]:
    """Return the numbers of the stages that run, each with the number under which people see it.

    Args:
        inputs: those of each stage.
        not_broadcast: the stages that are known to be too large. All others are expected to fit.
    """
    labels: dict[int, int] = {}
    for number, reads in enumerate(inputs, 1):
        filled = (read for read in reads if not read.stage or read.stage in labels)
        if any(read.is_needed(not_broadcast) for read in filled):
            labels[number] = len(labels) + 1
    return labels


class Stage(msgspec.Struct, frozen=True, array_like=True):
    """One pass over some inputs, which are mapped in this order.

    Attributes:
        name: its steps, for people.
        is_map_only: whether nothing is shuffled: each map task writes a part of the output.
        samples: the stages whose samples of keys its tasks need.
        keeps_origins: whether each item of its output is stored with its file and line.
        reverses: whether its output is the parts of its reduce tasks, from the last to the first.
        records_at_a_time: if a task is divided, each part gets a multiple of this many records.
            0: tasks are never divided.
        calls: set if its first operation has a concurrency, a rate or retries. It then has one
            input, the output of an earlier stage, and shuffles nothing.
        joined_bytes: small parts of an earlier stage are joined into splits of up to this size.
            With a cache, that holds only if its tasks are never divided.
        reduces_quickly: whether its reduce calls no function of the user, so that few bytes need
            only few tasks.
        has_default: whether its step has ``default=``, so that it allows bad records in any job.
    """

    name: str
    inputs: tuple[StageInput, ...]
    is_map_only: bool = True
    samples: tuple[Count, ...] = ()
    keeps_origins: bool = False
    reverses: bool = False
    records_at_a_time: Count = 1
    calls: CallLimits | None = None
    joined_bytes: Count = 0
    reduces_quickly: bool = False
    has_default: bool = False


class StagePlan(msgspec.Struct, frozen=True, array_like=True):
    """The stages of a job.

    Attributes:
        source_ends: for each source, the index after its last split in the job's splits.
        slots: the size of the cluster at the submission. The partitions of each stage follow from
            it, so that all masters choose the same.
        is_hidden: it is an ordinary job, whose three stages read its input, call map, and reduce.
        splits_max: if a stage that shuffles has more splits, neighbouring parts of earlier stages
            are joined. 0: they never are.
        source_names: those of the first sources, for people.
        streams: whether a client can read the parts of the last stage while it runs, provided that
            it shuffles nothing.
        reserved: never read. It keeps the next field at its position in stored specifications.
        has_loop: whether it is certain that a client reads these parts.
        begins_small: whether small work begins with few tasks
            (``client/pipeline/planning/small_start.py``).
        had_gpus: whether an earlier job of the same loop has run on a GPU node.
    """

    stages: Annotated[tuple[Stage, ...], msgspec.Meta(min_length=1, max_length=STAGES_MAX)]
    source_ends: tuple[Count, ...]
    slots: Count
    is_hidden: bool = False
    splits_max: Count = 0
    source_names: tuple[str, ...] = ()
    streams: bool = False
    reserved: bool = False
    has_loop: bool = False
    begins_small: bool = False
    had_gpus: bool = False

    def labelled_stages(self) -> list[Stage]:
        """Return the stages that the job's progress lists."""
        return [] if self.is_hidden else [*self.stages]


class StageProgress(msgspec.Struct, frozen=True, array_like=True):
    """The progress of one stage.

    ``phase`` is that of a job, or "skipped" if none of the stage's inputs was needed. ``fraction``
    is the share of its work that is done. ``items`` is the size of its output, once it is done, and
    ``is_broadcast`` says whether that is sent to every worker for a join. ``is_reused``: the stage
    has not run, because its output was in the cache. ``has_calls``: see ``Stage.calls``.
    ``is_open``: it is a loop of unknown length, so nobody knows how much of its work is done.
    ``is_spare``: it waits, and runs only if a side of a join proves too large to be broadcast.
    """

    name: str
    phase: str = "waiting"
    fraction: float = 0.0
    tasks_done: int = 0
    tasks_total: int = 0
    records: int = 0
    items: int = 0
    shuffled_bytes: int = 0
    elapsed_s: float = 0.0
    is_broadcast: bool = False
    is_reused: bool = False
    has_calls: bool = False
    is_open: bool = False
    is_spare: bool = False
