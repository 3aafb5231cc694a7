"""Rejects a column that holds text in one input of ``concat``, and numbers or dates in another."""

from __future__ import annotations

from collections.abc import Callable

from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.known_columns import find_schema
from map_reduce.errors import ConfigError
from map_reduce.execution.pipeline.rows import AssignColumns
from map_reduce.util.key_kinds import suggest_function, suggest_type
from map_reduce.util.schema import Schema

_WRITTEN_TYPES = ("int", "float", "Decimal", "bool", "date", "datetime")


def check_concatenated_columns(
    ordered: list[steps.Step], is_column_used: Callable[[steps.Step, str], bool]
) -> None:
    """Raise ConfigError if a column has strings in one ``concat`` input, but not in another.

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
                raise ConfigError(
                    f"{step.name} at {step.place}: the column {column.name!r} is text in one input "
                    f"and {column.type} in another, and text never equals numbers or dates. Give "
                    f"it the same type in all, with {suggest_type(column.name, 'str')}. To convert "
                    "the cells yourself or to keep both types, assign the column after concat, as "
                    f"in assign(**{{{column.name!r}: {suggest_function(column.name)}}})"
                )


def _is_reassigned(later: list[steps.Step], name: str) -> bool:
    functions = (step.function for step in later)
    return any(
        isinstance(function, AssignColumns) and name in function.names for function in functions
    )
