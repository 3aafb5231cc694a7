"""Defines the object that a pipeline's workers load instead of a job's functions.

The script creates this object too, so the modules that run tasks are imported only by its methods.
"""

from __future__ import annotations

from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

from map_reduce.execution.pipeline.staged_functions import StagedFunctions, StageTask
from map_reduce.plan import plan
from map_reduce.plan.configured_plan import ConfiguredPlan

if TYPE_CHECKING:
    from map_reduce.execution.pipeline.program import StageProgram
    from map_reduce.execution.pipeline.step_meter import StepMap, StepMeter
    from map_reduce.execution.tracking.state_watch import StateWatch
    from map_reduce.execution.user_code.functions import LoadedFunctions


class PipelineProgram(ConfiguredPlan, StagedFunctions):
    """The functions of a pipeline's job. Only the plan is pickled; workers build the functions."""

    def __init__(self, pipeline: plan.PipelinePlan) -> None:
        super().__init__(pipeline)
        # The most recent stage for which this process has run a task.
        self._stage: StageProgram | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Omit the cached stage program from the pickle.

        An inline job is pickled for a replay after its tasks have run in this process.
        """
        return {**vars(self), "_stage": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Import the code of the tasks while the job loads, so that no task's time includes it."""
        import map_reduce.execution.pipeline.program  # noqa: F401

        vars(self).update(state)

    @cached_property
    def _step_map(self) -> StepMap:
        from map_reduce.execution.pipeline.step_meter import StepMap

        return StepMap(self.plan)

    @cached_property
    def state_watch(self) -> StateWatch:
        """This worker's watch, which all of its tasks and stages use."""
        from map_reduce.execution.tracking.state_watch import StateWatch

        return StateWatch(plan.list_item_steps(self.plan))

    def create_meter(self, task: StageTask) -> StepMeter:
        from map_reduce.execution.pipeline.step_meter import StepMeter

        stage = self.plan.stages[task.stage - 1]
        feed = None if task.input is None else stage.feeds[task.input]
        return StepMeter(self._step_map, stage, feed)

    def for_task(self, task: StageTask) -> LoadedFunctions:
        from map_reduce.execution.pipeline.program import StageProgram
        from map_reduce.execution.pipeline.read_columns import find_read_columns

        if self._stage is None or self._stage.key != (task.stage, task.side_ends):
            self._stage = StageProgram(task, self, lambda: self.state_watch)
        if task.held_items is not None:
            task.held_items.is_known_to_steps = lambda part: self.state_watch.can_reach(part)
            stage = self.plan.stages[task.stage - 1]
            steps = (*stage.feeds[task.input or 0].operations, None)
            task.held_items.find_columns = partial(find_read_columns, steps)
            task.held_items.is_only_counted = (
                isinstance(stage.output, plan.CountItems) and not stage.operations
            )
        is_save = isinstance(self.plan.stages[task.stage - 1].output, plan.WriteFiles)
        if self.groups_parts or (is_save and task.held_items is not None):
            # Imported lazily, because few jobs read a Source.
            from map_reduce.execution.outputs.part_size import PartSizeMeter

            task = task._replace(part_size=PartSizeMeter())
        functions = self._stage.for_task(task)
        # When tracing a crash, leave saving to the last stage, which can identify the responsible
        # item.
        if not self.saves_early or task.input is not None or task.trace_step:
            return functions
        from map_reduce.execution.saving.early_save import find_save_stage_input

        return functions._replace(saving_input=find_save_stage_input(self.plan, task.stage))

    def __call__(self, step: int, arguments: Any) -> Any:
        from map_reduce.execution.pipeline.program import find_function_to_replay

        labelled = next(part for part in plan.list_parts(self.plan) if part.label.number == step)
        return find_function_to_replay(labelled)(*arguments)
