"""Warns if a column holds text in one input of ``concat``, and numbers or dates in another."""

from __future__ import annotations

from collections.abc import Callable

from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.known_columns import find_schema
from map_reduce.execution.pipeline.rows import AssignColumns
from map_reduce.util import key_type_warnings
from map_reduce.util.schema import Schema

_WRITTEN_TYPES = ("int", "float", "Decimal", "bool", "date", "datetime")


def warn_of_mixed_columns(
    ordered: list[steps.Step], is_column_used: Callable[[steps.Step, str], bool]
) -> None:
    """Warn about the first column that has strings in one ``concat`` input and other types in
    another.

    Columns that later steps do not use, or that they reassign, are ignored.

    Args:
        ordered: the steps of a pipeline, in execution order.
    """
    known: dict[steps.Step, Schema] = {}
    for index, step in enumerate(ordered):
        if not isinstance(step, steps.ConcatStep):
            continue
        columns = [column for part in step.inputs for column in find_schema(part, known).columns]
        strings = {
            column.name for column in columns if column.type == "str" and not column.is_unseen
        }
        for column in columns:
            is_mixed = column.name in strings and column.type in _WRITTEN_TYPES
            if (
                is_mixed
                and is_column_used(step, column.name)
                and not _is_reassigned(ordered[index:], column.name)
            ):
                where = f"{step.name} at {step.place}"
                key_type_warnings.issue_warnings(
                    key_type_warnings.describe_mixed_column(column.name, column.type, where)
                )
                return


def _is_reassigned(later: list[steps.Step], name: str) -> bool:
    functions = (step.function for step in later)
    return any(
        isinstance(function, AssignColumns) and name in function.names for function in functions
    )
