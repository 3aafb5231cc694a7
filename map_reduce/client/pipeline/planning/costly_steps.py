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
from typing import Any, NamedTuple

from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.seed_analysis import (
    SeedAnalysis,
    list_functions,
    unwrap_library_value,
)
from map_reduce.util import bytecode
from map_reduce.util.harmless import list_referenced_values

VALUES_MAX = 300
"""Maximum number of values that a cheap step can refer to, including the contents of containers."""

TEXT_LENGTH_MAX = 1000

_SCALARS = (NoneType, bool, int, float, Decimal, date, datetime, time, timedelta, timezone)
_CONTAINERS = (tuple, list, dict, set, frozenset, slice, partial, operator.itemgetter)
_BUILTINS = (*_SCALARS, *_CONTAINERS, str, bytes, abs, divmod, isinstance, len, round, operator.add)
"""The classes and functions that a cheap step can call."""


class CostlySteps(NamedTuple):
    """The costly steps of a pipeline, in execution order.

    Attributes:
        only_compute: whether all steps provably only compute with plain data. Release 0.5.0
            treated some costly steps of this kind as cheap, so their results may be cached under
            the tuned plan's keys.
    """

    steps: list[steps.Step]
    only_compute: bool


def find_costly_steps(last: steps.Step) -> CostlySteps:
    """Return a pipeline's costly steps, including reads that can yield user-defined objects."""
    ordered = steps.topological_order(last)
    proofs = SeedAnalysis(ordered)

    def is_costly(step: steps.Step) -> bool:
        if step not in proofs.deterministic:
            return True
        if isinstance(step, steps.ReadStep):
            classes, codes = proofs.harmless[step]
            return bool(codes) or Pattern in classes
        return _may_contain_loop(list_functions(step))

    return CostlySteps([*filter(is_costly, ordered)], len(proofs.deterministic) == len(ordered))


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
