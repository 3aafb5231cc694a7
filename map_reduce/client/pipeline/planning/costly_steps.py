"""Finds the steps whose cached results can be worth more than any optimisation of the plan.

A step is *cheap* if it provably does nothing but compute with plain data (``seed_analysis.py``),
and contains no loop. Loops can also be hidden in functions such as ``min``, in regular expressions,
in recursion and in table searches. A cheap function can therefore refer only to a few small values,
and only to the builtins on a fixed list. All other steps are *costly*: they might call a service,
run a model, or compute for hours.
"""

from __future__ import annotations

import gc
import operator
from collections.abc import Iterable
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import partial
from re import Pattern
from types import CodeType, FunctionType, MethodDescriptorType, NoneType
from typing import Any

from map_reduce.analysis import bytecode
from map_reduce.analysis.harmless import HarmlessValues, list_referenced_values
from map_reduce.client.inputs.kinds import AnyInput, FileInput, ItemInput, SourceInput
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.seed_analysis import (
    SeedAnalysis,
    get_source_data,
    list_functions,
    unwrap_library_value,
)
from map_reduce.execution.cache.by_item.sites import is_users
from map_reduce.job import Job
from map_reduce.plan import plan
from map_reduce.source import Source

VALUES_MAX = 300
"""Maximum number of values that a cheap step can refer to, including the contents of containers."""

TEXT_LENGTH_MAX = 1000

_SCALARS = (NoneType, bool, int, float, Decimal, date, datetime, time, timedelta, timezone)
_CONTAINERS = (tuple, list, dict, set, frozenset, slice, partial, operator.itemgetter)
_BUILTINS = (*_SCALARS, *_CONTAINERS, str, bytes, abs, divmod, isinstance, len, round, operator.add)
"""The classes and functions that a cheap step can call."""

_UNORDERED = steps.GroupStep, steps.CountStep, steps.ReduceStep, steps.DistinctStep, steps.JoinStep
"""The steps whose results can have another order with another number of slots."""


def find_costly_steps(last: steps.Step) -> list[steps.Step]:
    """Return a pipeline's costly steps, including reads that can yield user-defined objects."""
    ordered = steps.topological_order(last)
    proofs = SeedAnalysis(ordered)

    def is_costly(step: steps.Step) -> bool:
        if step not in proofs.deterministic:
            return True
        if isinstance(step, steps.ReadStep):
            classes, codes, _ = proofs.harmless[step]
            return bool(codes) or Pattern in classes
        return _may_contain_loop(list_functions(step))

    return [*filter(is_costly, ordered)]


def name_costly_work(ordered: list[steps.Step], *, is_preview: bool) -> str:
    """Name the first costly step that can run again if no cached work is reused, or return "".

    Args:
        is_preview: whether the action needs only the first items, and stores no results by item.
    """
    # A preview of the beginning of an input repeats its steps in every run anyway.
    if is_preview and all(isinstance(step, steps.ReadStep | steps.ItemStep) for step in ordered):
        return ""
    for step in find_costly_steps(ordered[-1]):
        if isinstance(step, steps.ReadStep):
            is_work = any(isinstance(get_source_data(one), Source) for one in step.sources)
        elif isinstance(call := step.item_operation, plan.CallItems):
            # Only the cached shuffle has kept the items' order, and so the batches, the same.
            is_by_batch = step.name.startswith("map_batches(") and not call.policy.per_item
            is_work = any(
                (is_by_batch and isinstance(one, _UNORDERED)) or _can_round(one)
                for one in steps.topological_order(step)
            )
        else:
            is_work = _has_user_code(list_functions(step))
        if is_work:
            return f"{step.name} at {step.place}"
    return ""


def _can_round(step: steps.Step) -> bool:
    """Return whether a step folds with the user's function, whose floats depend on the plan."""
    return isinstance(step, steps.ReduceStep) and _has_user_code(list_functions(step))


def is_costly_job(job: Job, inputs: Iterable[AnyInput]) -> bool:
    """Return whether the cached work of ``startup`` is costly, by the rules for a step."""
    functions = (job.map, job.combine)
    data: list[Any] = []
    for source in inputs:
        if isinstance(source, SourceInput):
            return True
        if isinstance(source, FileInput):
            data += source.converters.values()
        else:
            data.append(source.records if isinstance(source, ItemInput) else source)
    if not _has_user_code(functions):
        return False
    harmless = HarmlessValues(unwrap_library_value, None)
    items = harmless.find_reachable(tuple(data))
    if items is None or items.codes or Pattern in items.classes:
        return True
    return harmless.find_reachable(functions) is None or _may_contain_loop(functions)


def _has_user_code(value: Any) -> bool:
    """Return whether a function, a key or a reducer has any part that is not built in."""
    if type(value) is partial:
        return _has_user_code((value.func, *value.args, *value.keywords.values()))
    if type(value) is FunctionType:
        return is_users(value)
    parts = value if type(value) is tuple else unwrap_library_value(value)
    return is_users(value) if parts is None else any(map(_has_user_code, parts))


def _may_contain_loop(functions: Iterable[Any]) -> bool:
    """Return whether any of the functions might contain a loop, apart from reading its input.

    A value is counted each time it is reached, so recursion exceeds the limit just like a large
    table.
    """
    values = [*functions]
    for value in values:
        if (parts := _list_parts(value)) is None:
            return True
        values += parts
        if len(values) > VALUES_MAX:
            return True
    return False


def _list_parts(value: Any) -> Iterable[Any] | None:
    """Return the values that ``value`` refers to, or None if it might contain a loop itself."""
    kind = type(value)
    if kind in _SCALARS or any(value is builtin for builtin in _BUILTINS):
        return ()
    if kind in (str, bytes):
        return () if len(value) <= TEXT_LENGTH_MAX else None
    if kind is MethodDescriptorType:
        return (value.__objclass__,)
    if kind is CodeType:
        defines_functions = any(type(constant) is CodeType for constant in value.co_consts)
        return None if defines_functions or bytecode.has_loop(value) else ()
    if kind in _CONTAINERS:
        return gc.get_referents(value)
    if (parts := unwrap_library_value(value)) is not None:
        return parts
    return list_referenced_values(value) if kind is FunctionType else None
