"""Decides whether a job can begin with few tasks, however many slots there are.

Each task costs the script some milliseconds, and each slot in use a process. So small work begins
with few tasks, which give back their rest if they prove long. But some results show where the tasks
ended: a combiner of the user rounds its floats there, and a batch ends there. Such jobs keep tasks
for every slot, so that their results stay what they are in all releases.
"""

from __future__ import annotations

import sys

from msgspec.structs import replace

from map_reduce.client.inputs.kinds import AnyInput, FileInput, ItemInput
from map_reduce.execution.pipeline import plan
from map_reduce.execution.pipeline.task_boundaries import shows_borders
from map_reduce.job import Options
from map_reduce.shipping.function_state import PER_WORKER_MODULE

_ITEM_BY_ITEM = (
    plan.MapItems,
    plan.FilterItems,
    plan.FlatMapItems,
    plan.ApplyReadyMade,
    plan.KeyItems,
    plan.NumberTies,
)
"""Joins are not among them: their order depends on a sample of keys from each task."""


def can_begin_small(pipeline: plan.PipelinePlan, options: Options) -> bool:
    """Whether the items of the result are the same for any tasks. Its parts are not."""
    if options.cache or options.seed is not None or shows_borders(pipeline.stages):
        return False
    operations = (operation for stage in pipeline.stages for operation in stage.operations)
    return all(isinstance(operation, _ITEM_BY_ITEM) for operation in operations)


def with_few_chunks(data: AnyInput) -> AnyInput:
    """Let a short list or a remote table begin as a few tasks, unless the script uses
    ``per_worker``. Nothing is given back during a set-up, so most workers would load their models
    after the first ones."""
    module = sys.modules.get(PER_WORKER_MODULE)
    if not isinstance(data, ItemInput | FileInput) or (module and module.PerWorker.is_used):
        return data
    return replace(data, begins_small=True)
