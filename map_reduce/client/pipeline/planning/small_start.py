"""Decides whether a job can start with few tasks, regardless of the number of slots.

Each task costs the script a few milliseconds, and each slot in use costs a process. A small job
therefore starts with few tasks, which return their remaining work if they run long. However, some
results depend on task boundaries: a user's combiner rounds floats there, and batches end there.
Such jobs keep tasks for every slot, so that their results are the same as in earlier releases.
"""

from __future__ import annotations

import sys

from msgspec.structs import replace

from map_reduce.client.inputs.kinds import AnyInput, FileInput, ItemInput
from map_reduce.job import Options
from map_reduce.pickling.ownership import PER_WORKER_MODULE
from map_reduce.plan import plan
from map_reduce.plan.task_boundaries import shows_borders

_ITEM_BY_ITEM = (
    plan.MapItems,
    plan.FilterItems,
    plan.FlatMapItems,
    plan.ApplyReadyMade,
    plan.KeyItems,
    plan.NumberTies,
)
"""Operations whose results do not depend on task boundaries.

Joins are excluded, because their order depends on a sample of keys from each task.
"""


def can_start_with_few_tasks(pipeline: plan.PipelinePlan, options: Options) -> bool:
    """Return whether the result's items (not its parts) are independent of task boundaries."""
    if options.cache or options.seed is not None or shows_borders(pipeline.stages):
        return False
    operations = (operation for stage in pipeline.stages for operation in stage.operations)
    return all(isinstance(operation, _ITEM_BY_ITEM) for operation in operations)


def with_few_initial_tasks(data: AnyInput) -> AnyInput:
    """Mark an input so that its job starts with few tasks, unless ``per_worker`` is in use.

    The mark affects only short lists and remote tables. A task cannot return work during worker
    setup, so most workers would load their models only after the first workers had loaded theirs.
    """
    module = sys.modules.get(PER_WORKER_MODULE)
    if not isinstance(data, ItemInput | FileInput) or (module and module.PerWorker.is_used):
        return data
    return replace(data, begins_small=True)
