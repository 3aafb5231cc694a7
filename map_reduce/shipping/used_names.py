"""Finds the names that the script's code uses, and the namespaces in which it looks them up."""

from __future__ import annotations

import functools
import re
import sys
import types
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from map_reduce.analysis.bytecode import (
    NameUse,
    find_dotted_names,
    find_imported_variables,
    inner_code,
    is_function_body,
)

ScopedCode = tuple[Mapping[str, Any], types.CodeType]
"""A global namespace, and a code object that runs in it."""

AttributePath = tuple[str, ...]
"""The name of an installed module, followed by the attribute names that lead to a value."""

MISSING = object()
"""Sentinel for an attribute that does not exist."""

SETUP_FUNCTION_NAME = re.compile(
    r"(set|register|add|use|enable|disable|activate|install)(?!.*(seed|state))"
)
"""Matches the names of functions that configure a module, such as ``set_option``."""


def iter_scopes(
    codes: Iterable[ScopedCode],
) -> Iterator[ScopedCode]:
    """Yield a (namespace, code) pair for each code object.

    An inner function with local imports gets its own pair, whose namespace includes those imports.
    """
    for globals_, code in codes:
        yield globals_, code
        for part in inner_code(code):
            if is_function_body(part) and (local := dict(_imported_values(part))):
                yield {**globals_, **local}, part


def _imported_values(code: types.CodeType) -> Iterator[tuple[str, Any]]:
    """Yield (name, value) for each variable that a function imports from a loaded module."""
    for variable, (module, *attributes) in find_imported_variables(code):
        value: Any = sys.modules.get(module)
        for attribute in attributes:
            value = getattr(value, "__dict__", {}).get(attribute)
        if value is not None:
            yield variable, value


def attribute_paths(code: types.CodeType) -> Iterator[tuple[AttributePath, NameUse]]:
    """Yield the dotted names through which the code might modify a module, and how each is used.

    Nested code objects are included.
    """
    for part in inner_code(code):
        # Local and closure variables count only if an import might have set them.
        variables: frozenset[str] = frozenset()
        if is_function_body(part):
            variables = frozenset((*part.co_freevars, *dict(_imported_values(part))))
        for path, use in find_dotted_names(part, variables):
            if use is not NameUse.READS or len(path) > 1 or SETUP_FUNCTION_NAME.match(path[0]):
                yield path, use


def string_constants(codes: Iterable[tuple[Any, types.CodeType]]) -> set[str]:
    """Return the string constants in the code that might name attributes or modules."""
    constants = [
        constant for _, code in codes for part in inner_code(code) for constant in part.co_consts
    ]
    values = {
        value
        for constant in constants
        for value in (constant if type(constant) is tuple else (constant,))
    }
    return {value for value in values if type(value) is str and not value.startswith("__")}


@functools.lru_cache(maxsize=1 << 14)
def names_and_strings_in(code: types.CodeType) -> frozenset[str]:
    """Return the names and string constants in a code object and its nested code objects."""
    names = {name for part in inner_code(code) for name in part.co_names}
    return frozenset(names | string_constants([(None, code)]))
