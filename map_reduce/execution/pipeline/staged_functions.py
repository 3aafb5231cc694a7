"""Defines the interface through which an attempt requests the functions for its stage."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from map_reduce.plan.labels import StepLabel

if TYPE_CHECKING:
    from map_reduce.execution.calls.outcomes import RecordCall
    from map_reduce.execution.files.task_files import TaskFiles
    from map_reduce.execution.operations.held_records import HeldItemWatch
    from map_reduce.execution.outputs.part_size import PartSizeMeter
    from map_reduce.execution.pipeline.step_meter import StepMeter
    from map_reduce.execution.tracking.progress import RecordSource
    from map_reduce.execution.user_code.functions import LoadedFunctions
    from map_reduce.plan.plan import CallItems, ItemOperation


class CallCache(Protocol):
    """Caches the results of a fused step (``cache/by_item/fused_results.py``)."""

    def restore(self, call: RecordCall) -> None: ...

    def run(
        self, call: RecordCall, invoke: Callable[[], tuple[Any, BaseException | None]]
    ) -> None: ...

    def store(self, call: RecordCall) -> None: ...


class ItemCache(Protocol):
    """Caches the slow calls of an attempt's functions (``cache/by_item/attempt.py``)."""

    def wrap_operation(self, operation: ItemOperation) -> ItemOperation: ...

    def open_results(self, step: CallItems) -> CallCache: ...

    def wrap_job_map(self, function: Callable[..., Any]) -> Callable[..., Any]: ...

    def time_obstructed(self, step: int, function: Callable[..., Any]) -> Callable[..., Any]: ...


class StageTask(NamedTuple):
    """The information about a task that a pipeline needs in order to build the task's functions.

    Attributes:
        input: the number of the stage input that the task maps, or None for a reduce task.
        is_keyed: whether the records have their own keys, like the items of a mapping.
        outputs, samples: the files with the task's side inputs, by the stage that produced them.
        locate: returns the location of the record that is being mapped.
        trace_step: receives the step and the item of each call, if the attempt traces crashes.
        end_step: is then called after each call (``tracking/step_tracer.py``).
        signal_activity: restarts the timeout of the current record or key.
        meter: measures the task's steps.
        side_ends: the names of the blocks that describe the finished stages behind the side inputs.
            The names change if these stages run again.
        has_idle_slots: returns whether other slots could take over part of the task's work.
        held_items: watches the held items, if the records come straight from a ``Source``.
        item_cache: set if the job caches slow calls by item.
        count_keys: returns the number of keys in the batch that is being reduced.
        labels_without_origin: receives the labels of the steps whose items have no origin, although
            the task's records have one.
        part_size: measures the saved rows, if parts of a ``Source`` can share files.
        checks_order: whether a step whose results depend on earlier items is an error.
        files: set if the task's output is cached, and so records its files.
        has_all_records: whether no other task maps records of the stage.
    """

    stage: int
    input: int | None
    is_keyed: bool
    partitions: int
    outputs: Mapping[int, Path]
    samples: Mapping[int, Path]
    locate: Callable[[], RecordSource]
    trace_step: Callable[[StepLabel, Any], None] | None = None
    end_step: Callable[..., None] = lambda error, has_expanded: None
    signal_activity: Callable[[], None] = lambda: None
    meter: StepMeter | None = None
    side_ends: tuple[str, ...] = ()
    has_idle_slots: Callable[[], bool] = lambda: False
    held_items: HeldItemWatch | None = None
    item_cache: ItemCache | None = None
    count_keys: Callable[[], int] = int
    labels_without_origin: set[int] | None = None
    part_size: PartSizeMeter | None = None
    checks_order: bool = False
    files: TaskFiles | None = None
    has_all_records: bool = False


class StagedFunctions:
    """The functions of all stages of a job."""

    def create_meter(self, task: StageTask) -> StepMeter | None:
        """Return a meter for an attempt's steps, or None if the job has no user-visible steps."""
        return None

    def for_task(self, task: StageTask) -> LoadedFunctions:
        """Return the functions for ``task``. Raises UserCodeFailure or MapReduceError."""
        raise NotImplementedError

    def __call__(self, step: int, arguments: Any) -> Any:
        """Call the user's function of a step, in order to replay a failed call."""
        raise NotImplementedError
