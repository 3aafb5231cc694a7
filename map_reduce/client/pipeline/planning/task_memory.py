"""Limits the size of a pipeline's tasks on an engine whose workers have a memory limit.

Smaller tasks can change saved files, batches and float rounding. So the limit applies only if the
result does not depend on task boundaries.
"""

from __future__ import annotations

from map_reduce.client.jobs.submission import PipelineStages
from map_reduce.scheduling.jobs.partitioning import REDUCE_TASK_BYTES_MAX

MEMORY_PER_TASK_BYTE = 32
"""Ratio of a slot's memory to a task's input.

Stored results can fill 70 % of a worker's memory. The rest must hold several copies of the input
and output of each running task and transfer.
"""


def limit_task_size(stages: PipelineStages, memory_bytes: int) -> PipelineStages:
    """Return ``stages``, with ``task_bytes_max`` set from a slot's memory if the limit applies."""
    if stages.hides_splits:
        bytes_max = min(memory_bytes // MEMORY_PER_TASK_BYTE, REDUCE_TASK_BYTES_MAX)
        return stages._replace(task_bytes_max=bytes_max)
    return stages
