"""Compiles the getters of several values into a single function.

A function call per column would cost more than everything else that a step does with a row. The
generated source contains only numbered variables, and never a string from the user.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from types import CodeType
from typing import Any

from map_reduce.util.nested import MISSING

_HEAD = """def get_values(item):
    is_builtin = type(item) is dict or type(item) is tuple or type(item) is list"""

_FROM_FUNCTION = """
    value_{0} = get_{0}(item)"""

_FROM_COLUMN = """
    try:
        value_{0} = item[source_{0}] if is_builtin else MISSING
    except (LookupError, TypeError):
        value_{0} = MISSING
    if value_{0} is MISSING:
        value_{0} = get_{0}(item)"""
"""Source template that reads a column by indexing.

It falls back to the getter, which also finds nested columns and attributes, or reports what is
missing. Other types go directly to the getter, so that indexing does not fail twice.
"""


def fuse_getters(
    sources: Sequence[Any], getters: Sequence[Callable[[Any], Any]], result: str, **constants: Any
) -> Callable[[Any], Any]:
    """Return a function that extracts each source's value from an item, in order.

    Args:
        result: the expression to return. It can use ``value_0``, ``value_1``, … and the constants.
    """
    variables: dict[str, Any] = {"__name__": __name__, "MISSING": MISSING, **constants}
    for index, (source, getter) in enumerate(zip(sources, getters, strict=True)):
        variables[f"source_{index}"] = source
        variables[f"get_{index}"] = getter
    exec(_compile(tuple(isinstance(source, str | int) for source in sources), result), variables)
    function: Callable[[Any], Any] = variables.pop("get_values")
    return function


def tuple_expression(start: int, end: int) -> str:
    """Return the source code for a tuple of the values numbered from ``start`` to ``end - 1``."""
    return f"({''.join(f'value_{at}, ' for at in range(start, end))})"


@lru_cache(maxsize=256)
def _compile(are_columns: tuple[bool, ...], result: str) -> CodeType:
    templates = (_FROM_COLUMN if is_column else _FROM_FUNCTION for is_column in are_columns)
    body = "".join(template.format(at) for at, template in enumerate(templates))
    return compile(f"{_HEAD}{body}\n    return {result}", __file__, "exec")
