"""Finds the steps of a seeded pipeline that do not need seeded calls or sorted input.

A harmless function (``analysis/harmless.py``) can still draw random numbers through its item, whose
methods and operators can be user code. The proof therefore starts at the sources: a step is
*deterministic* if its functions are harmless, and all steps before it are deterministic. Its items
are then harmless too.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from decimal import Decimal, getcontext
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodDescriptorType
from typing import Any

from msgspec.structs import astuple

from map_reduce import files, reducers
from map_reduce.analysis import bytecode
from map_reduce.analysis.column_usage import ColumnUsageAnalysis
from map_reduce.analysis.harmless import HarmlessValues, ReachableDefinitions
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.known_columns import find_schema
from map_reduce.client.pipeline.source_columns import has_uniform_schema, read_schema
from map_reduce.client.pipeline.sources import PipelineSource
from map_reduce.client.pipeline.steps import Step
from map_reduce.counters import counter
from map_reduce.execution.pipeline import folding, rows
from map_reduce.execution.pipeline.narrow_rows import DropColumns
from map_reduce.pickling.introspection import owning_module
from map_reduce.pickling.ownership import is_user_class, is_user_module
from map_reduce.plan import plan
from map_reduce.reducers.figures import FiguresReducer
from map_reduce.util.schema import Schema

ROW_COUNT_DIGITS = 10
"""Number of extra digits that a sum of billions of values can need."""

_OWN_FUNCTIONS = (counter, folding.with_one_key)
_COUNTING = (reducers.count, reducers.count_distinct)
_ADDING = (reducers.sum, reducers.mean, reducers.stdev)
_WITHOUT_TYPES = (files.Csv, files.JsonLines, files.JsonArray, files.Excel, files.TextRecords)
_CALLABLES = frozenset((BuiltinFunctionType, MethodDescriptorType, partial))
_ROUNDED_TYPES = ("decimal", "halffloat", "extension")
_IDENTICAL_IF_EQUAL = ("bool", "bytes", "date", "int", "str")

_UNKNOWN = object()


class SeedAnalysis:
    """Determines which steps of a pipeline need seeding. The steps must be in execution order.

    Attributes:
        harmless: the steps whose functions can draw random numbers only through their items.
        deterministic: the steps that cannot draw random numbers at all.
    """

    def __init__(self, ordered: list[Step]) -> None:
        self._classify_steps(ordered, None)
        if len(self.deterministic) < len(ordered):
            sent = (part for step in ordered for part in list_functions(step))
            self._classify_steps(ordered, ColumnUsageAnalysis(sent))

    def _classify_steps(self, ordered: list[Step], others: ColumnUsageAnalysis | None) -> None:
        code_values = HarmlessValues(unwrap_library_value, others)
        data_values = HarmlessValues(unwrap_library_value, None)
        self.harmless: dict[Step, ReachableDefinitions] = {}
        self.deterministic: set[Step] = set()
        for step in ordered:
            if isinstance(step, steps.ReadStep):
                reach = data_values.find_reachable(tuple(map(_describe_items, step.sources)))
            else:
                reach = code_values.find_reachable(list_functions(step))
            if reach is not None and not _has_calls_or_batches(step):
                self.harmless[step] = reach
                if self.deterministic.issuperset(step.inputs):
                    self.deterministic.add(step)

    def ignores_order(self, step: steps.ReduceStep) -> bool:
        """Return whether a reduction gives the same keys and values for any order of its items.

        Ints and floats are added exactly, but Decimals are rounded at each addition. A minimum
        depends on the order, because it is the first of several equal values, such as 0.0 and -0.0.
        """
        if step not in self.deterministic or step.combine not in (None, step.reduce):
            return False
        parts = _list_reducers(step.reduce)
        earlier = steps.topological_order(step.inputs[0])
        return (
            all(part in _COUNTING + _ADDING for part in parts)
            and self._has_identical_keys(step, earlier)
            and (all(part in _COUNTING for part in parts) or self._gives_exact_sums(earlier))
            and all(map(has_uniform_schema, filter(_has_stored_types, _list_source_data(earlier))))
        )

    def _has_identical_keys(self, step: steps.ReduceStep, earlier: list[Step]) -> bool:
        """Return whether equal keys are indistinguishable, unlike 1 and 1.0, or 0.0 and -0.0.

        This matters because a group takes the first of its equal keys.
        """
        pairing = step.inputs[0]
        if isinstance(pairing, steps.ConcatStep) and pairing.is_part:
            # This is an aggregate without a key.
            return True
        function = pairing.function
        if not isinstance(function, rows.KeyAndValues):
            return False
        for upstream in earlier:
            fills_from_right = upstream.join_kind in ("right", "outer")
            if fills_from_right or any(map(bytecode.can_set_items, self.harmless[upstream].codes)):
                return False
        types = _find_types(pairing.inputs[0])
        names = function.key if isinstance(function.key, tuple) else (function.key,)
        return all(type(name) is str and types.get(name) in _IDENTICAL_IF_EQUAL for name in names)

    def _gives_exact_sums(self, ordered: list[Step]) -> bool:
        """Return whether all Decimals in these steps are file cells that can be summed exactly."""
        decimals = []
        for source in steps.list_sources(ordered):
            if (own := _list_decimal_types(source)) is None:
                return False
            decimals += own
        making = [step for step in ordered if self._can_create_new_values(step)]
        if any(Decimal in self.harmless[step].classes for step in making):
            return False
        return not decimals or (
            _have_exact_sums(decimals) and not any(map(self._can_compute_values, making))
        )

    def _can_create_new_values(self, step: Step) -> bool:
        return not _only_inspects_items(step) or any(
            map(bytecode.can_set_items, self.harmless[step].codes)
        )

    def _can_compute_values(self, step: Step) -> bool:
        """Return whether a step can compute new values, rather than only select them from items."""
        classes, codes, _ = self.harmless[step]
        if isinstance(step, steps.ReduceStep) or not _CALLABLES.isdisjoint(classes):
            return True
        return any(bytecode.has_calls(code) or bytecode.has_arithmetic(code) for code in codes)


def list_functions(step: Step) -> tuple[Any, ...]:
    """Return a step's function, keys and reducers. Each is None if the step does not have it."""
    return step.function, *step.keys_and_reducers


def _has_calls_or_batches(step: Step) -> bool:
    return isinstance(step.item_operation, plan.CallItems | plan.MapBatches)


def _list_reducers(reducer: Any) -> list[Any]:
    """Flatten a composite reducer into a list of its component reducers."""
    if type(reducer) is FiguresReducer:
        return [part for figure in reducer.figures for part in _list_reducers(figure.reducer)]
    if type(reducer).__module__ == reducers.as_reducer.__module__:
        return [part for child in reducer.parts.values() for part in _list_reducers(child)]
    return [reducer]


def unwrap_library_value(value: Any) -> Iterable[Any] | None:
    """Return the components of a function or reducer from this library, or None for other values.

    A function from another package counts as unknown, because its state is not sent to the workers.
    """
    kind = type(value)
    if kind is FunctionType:
        owner = owning_module(value.__globals__)
        is_users = owner is None or is_user_module(owner)
        if value in _OWN_FUNCTIONS:
            return ()
        return None if is_users else (_UNKNOWN,)
    if issubclass(kind, plan.PlanFunction):
        return astuple(value)
    if issubclass(kind, reducers.Reducer) and kind.__module__.startswith(f"{reducers.__name__}."):
        parts = _list_reducers(value)
        return (getattr(value, "key", None),) if parts == [value] else parts
    return None


def get_source_data(source: steps.SourceFacts) -> Any:
    """Return what the user has passed to ``read``, with a path converted to ``Files``."""
    data = source.data if isinstance(source, PipelineSource) else _UNKNOWN
    return files.Files(data) if isinstance(data, str | os.PathLike) else data


def _find_types(last: Step) -> dict[Any, str]:
    """Return the types of a step's columns, including those that pruning has dropped."""
    known: dict[Step, Schema] = {}
    for step in steps.topological_order(last):
        if isinstance(step.function, DropColumns):
            known[step] = find_schema(step.inputs[0], known)
    return {column.name: column.type for column in find_schema(last, known).columns}


def _list_source_data(ordered: list[Step]) -> list[Any]:
    return [get_source_data(source) for source in steps.list_sources(ordered)]


def _has_stored_types(data: Any) -> bool:
    """Return whether each file of an input stores its own column types."""
    return isinstance(data, files.Files) and not isinstance(data, _WITHOUT_TYPES)


def _describe_items(source: steps.SourceFacts) -> Any:
    """Return a value to analyze in place of a source's items.

    The value passes the analysis only if all of the items would.
    """
    data = get_source_data(source)
    if type(data).__module__ != files.__name__:
        return data if type(data) in (list, tuple, range) else _UNKNOWN
    if (isinstance(data, files.Parquet) and data.batches) or _has_custom_arrow_types():
        return _UNKNOWN
    return data.types if isinstance(data, files.Csv) else None, data.partitions


def _has_custom_arrow_types() -> bool:
    """Return whether table cells can be instances of user-defined classes."""
    scalar = getattr(sys.modules.get("pyarrow"), "ExtensionScalar", None)
    return scalar is not None and any(map(is_user_class, scalar.__subclasses__()))


def _list_decimal_types(source: steps.SourceFacts) -> list[Any] | None:
    """Return the Arrow types of the decimal columns that are read from a source's files.

    Return None if the types are unknown, or if sums of other columns might be rounded.
    """
    data = get_source_data(source)
    if not _has_stored_types(data):
        return []
    columns = read_schema(data, with_types=True).columns
    found = []
    for column in columns:
        if column.name in source.unread:
            continue
        kind = column.arrow_field().type if column.arrow else column.type.lower()
        if column.type == "Decimal" and hasattr(kind, "scale"):
            found.append(kind)
        elif not str(kind) or any(word in str(kind) for word in _ROUNDED_TYPES):
            return None
    return found if columns else None


def _have_exact_sums(decimals: list[Any]) -> bool:
    """Return whether summing Decimals of these types stays within the context's precision."""
    digits = max(kind.precision - kind.scale for kind in decimals)
    digits += max(0, *(kind.scale for kind in decimals))
    return bool(digits + ROW_COUNT_DIGITS <= getcontext().prec)


def _only_inspects_items(step: Step) -> bool:
    """Return whether a step's functions only filter, order or pair its items."""
    is_filter = isinstance(step.item_operation, plan.FilterItems)
    return is_filter or isinstance(step, steps.JoinStep | steps.SortStep | steps.DistinctStep)
