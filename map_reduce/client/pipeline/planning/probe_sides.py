"""Finds the side of a join that is *probed*: read in order, and joined with a broadcast table.

The output of such a join keeps the order of that side, whereas the order after a shuffle depends on
the cluster. Side 0 is the left input, and side 1 is the right input.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning import join_planner, side_sizes
from map_reduce.messages.stages import StageProgress
from map_reduce.plan import plan

FindProbeSide = Callable[[steps.JoinStep], int | None]
"""Returns the probed side of a join, or None if the join is shuffled."""


def guess_probe_side(join: steps.JoinStep) -> int | None:
    """Return the side that a join will probably probe, judging only by the sizes of the inputs."""
    if join.broadcasts:
        return 0
    sizes = [*map(side_sizes.guess_bytes, join.inputs)]
    small = join_planner.choose_side_to_broadcast(join.how, sizes)
    if small is None or sizes[small] > join_planner.PACKED_SIDE_BYTES_MIN:
        return None
    return 1 - small


def find_probed_side(
    pipeline: plan.PipelinePlan, stages: Sequence[StageProgress], join: steps.JoinStep
) -> int | None:
    """Return the side that a join has probed, given the plan and the stages of its finished job."""
    sides: set[int | None] = set()
    # The job can have one more stage, for deferred steps on groups.
    for planned, ended in zip(pipeline.stages, stages, strict=False):
        output = planned.output
        if not isinstance(output, plan.JoinGroups):
            continue
        if not output.label.text.endswith(f"{join.name} at {join.place}"):
            continue
        right = stages[output.sides[1] - 1]
        if ended.phase != "skipped":
            sides.add(None)
        elif output.how == "inner":
            sides.add(0 if right.is_broadcast and right.phase != "skipped" else 1)
        else:
            sides.add(1 if output.how == "right" else 0)
    # The joins that a loop creates have the same label. If they differ, no order is assumed.
    return sides.pop() if len(sides) == 1 else None
