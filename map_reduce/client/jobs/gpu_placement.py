"""Finds the work that can call an ``on_gpu`` function, and limits it to the nodes with a GPU."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from map_reduce.errors import ConfigError
from map_reduce.fingerprints.values import FirstSeen
from map_reduce.fingerprints.walk import Walk
from map_reduce.job import Job
from map_reduce.messages.work import TaskRules
from map_reduce.pickling.gpu_function import GpuFunction
from map_reduce.pickling.special_types import is_manager_proxy
from map_reduce.plan.plan import CollectGroups, PipelinePlan
from map_reduce.session.cluster import Session
from map_reduce.shipping.functions import functions_of
from map_reduce.system import reject_on_windows

_DATA_PACKAGES = ("numpy", "pandas", "polars", "pyarrow")


class _Search(Walk):
    """Follows the same references as a cache key, but skips large data."""

    has_found = False

    def digest(self, value: Any) -> bytes:
        self.has_found |= type(value) is GpuFunction
        return b"" if self.has_found else super().digest(value)

    def _describe_object(self, value: Any, place: FirstSeen | None) -> tuple[Any, ...]:
        kind = type(value)
        is_data = str(kind.__module__).partition(".")[0] in _DATA_PACKAGES and not callable(value)
        if is_data or kind.__name__ == "Tensor" or is_manager_proxy(kind):
            return ()
        return super()._describe_object(value, place)


def _reaches_gpu_function(value: object) -> bool:
    search = _Search()
    search.add_roles({"work": value})
    return search.has_found


def reject_on_engine(work: Job | PipelinePlan) -> None:
    """Raise ConfigError if work for an engine has an ``on_gpu`` function."""
    if _reaches_gpu_function(functions_of(work) if isinstance(work, Job) else work):
        raise ConfigError(
            "on_gpu cannot be used on an engine, which has its own workers and GPUs. Remove the "
            "decorator, or run the job on this machine or on a ring"
        )


def add_gpu_rules(rules: TaskRules, session: Session, work: Job | PipelinePlan | None) -> TaskRules:
    """Return the rules with the placement of the work's ``on_gpu`` functions, if it has any.

    Args:
        work: None for a ``Pool`` or an executor, which can be given any function later.
    """
    stages: tuple[int, ...] = ()
    if isinstance(work, PipelinePlan):
        if not (stages := _list_gpu_stages(work)):
            return rules
    elif work is not None and not _reaches_gpu_function(functions_of(work)):
        return rules
    if work is not None:
        reject_on_windows("on_gpu")
    has_gpu_node = False
    if not session.is_embedded:
        # This updates the nodes' capacities.
        session.capacity()
        has_gpu_node = any(
            capacity.gpus and capacity.slots and member not in rules.avoided_nodes
            for member, capacity in [*session.loop_capacities.items()]
        )
    return replace(
        rules, needs_gpu_node=has_gpu_node, gpu_stages=stages, starts_gpu_processes=work is not None
    )


def _list_gpu_stages(plan: PipelinePlan) -> tuple[int, ...]:
    numbers = []
    # A stage can defer its steps on groups to the stage that reads its output.
    deferring = set()
    for number, stage in enumerate(plan.stages, 1):
        resumes = any(feed.input.stage in deferring for feed in stage.feeds)
        if resumes or _reaches_gpu_function(stage):
            numbers.append(number)
        output = stage.output
        if isinstance(output, CollectGroups) and _reaches_gpu_function(output.operations):
            deferring.add(number)
    return tuple(numbers)
