"""Limits the size of a pipeline's tasks on an engine whose workers have a memory limit.

Smaller tasks can change saved files, batches and float rounding. So the limit applies only if the
result does not depend on task boundaries, or if tasks of the usual size could not finish.
"""

from __future__ import annotations

from collections.abc import Sequence

from map_reduce.client.inputs.kinds import FileInput
from map_reduce.client.jobs.submission import PipelineStages
from map_reduce.execution.pipeline.plan import KeyItems, PipelinePlan
from map_reduce.scheduling.jobs.partitioning import REDUCE_TASK_BYTES_MAX, reduce_tasks_max
from map_reduce.session.cluster import Session

MEMORY_PER_TASK_BYTE = 32
"""Ratio of a slot's memory to a task's input.

Stored results can fill 70 % of a worker's memory. The rest must hold several copies of the input
and output of each running task and transfer.
"""

SORT_MEMORY_FRACTION_MAX = 0.4
"""Fraction of a slot's memory above which a sort task's input and output cannot both fit."""


def limit_task_size(
    stages: PipelineStages, plan: PipelinePlan, inputs: Sequence[object], session: Session
) -> PipelineStages:
    """Return ``stages``, with ``task_bytes_max`` set if the limit applies."""
    memory_bytes = session.slot_memory_bytes
    sort_task_bytes = 0
    # The size of a sort is known in advance only if no step precedes it.
    match inputs, plan.stages[0].operations:
        case [FileInput(size_bytes=size_bytes)], [KeyItems(purpose="sort")]:
            sort_task_bytes = size_bytes // reduce_tasks_max(size_bytes, session.count_slots())
    if stages.hides_splits or sort_task_bytes > SORT_MEMORY_FRACTION_MAX * memory_bytes:
        bytes_max = min(memory_bytes // MEMORY_PER_TASK_BYTE, REDUCE_TASK_BYTES_MAX)
        return stages._replace(task_bytes_max=bytes_max)
    return stages
