"""Proves that a value is *harmless*, meaning that no use of it can draw a random number.

Plain data is harmless, as are the parts of the standard library listed below. A user function is
harmless if everything that its bytecode can access is harmless: constants, globals, closure cells
and defaults. Given harmless arguments, such a function can only call, create and return harmless
values. Anything else is assumed to draw random numbers, including imports, user-defined classes,
and attributes that expose interpreter internals.
"""

from __future__ import annotations

import builtins
import gc
import re
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import cached_property, partial
from operator import itemgetter
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    MethodDescriptorType,
    ModuleType,
    NoneType,
)
from typing import Any, NamedTuple

from map_reduce.analysis import bytecode
from map_reduce.analysis.column_usage import OBJECTS_MAX, ColumnUsageAnalysis, read_cells
from map_reduce.util.column_names import AnySpellingRow

FLAT_LENGTH_MAX = 200
"""Maximum length of an item to inspect.

Checking a longer item would take about as long as seeding the random generators for its call.
"""

_CELLS = frozenset(
    (NoneType, bool, int, float, Decimal, str, bytes, date, datetime, time, timedelta)
)
_ATOMS = _CELLS | {timezone, range, re.Pattern, re.RegexFlag, type(...)}
_IMMUTABLE_CONTAINERS = frozenset((tuple, frozenset, slice, itemgetter))
_ROWS = frozenset((tuple, list, dict, AnySpellingRow))
_CONTAINERS = _IMMUTABLE_CONTAINERS | _ROWS | {set, Counter, OrderedDict, defaultdict, deque}
_CLASSES = _ATOMS | _CONTAINERS | {enumerate, filter, map, reversed, zip}

_LIBRARY = {
    "builtins": "abs all any bin chr divmod format hex isinstance iter len max min next ord pow "
    "print repr round sorted sum",
    "re": "compile escape findall finditer fullmatch match search split sub",
    "json": "dumps loads",
    "operator": "add mul neg sub truediv",
    "functools": "reduce",
    "itertools": "accumulate chain combinations groupby islice pairwise product",
}
"""Functions that never draw random numbers, by module. All ``math`` functions also qualify."""

_INTROSPECTION_PREFIXES = ("__", "gi_", "cr_", "ag_")
"""Prefixes of attribute names that give access to classes, globals and frames."""

_DATA_MODULES = ("enum", "fractions", "numbers", "pathlib", "uuid", "zoneinfo")

_RECORD_METHODS = (
    "annotate annotate_func asdict delattr eq ge generate_next_value getnewargs getstate gt hash "
    "init le lt make member_type new new_member post_init replace repr setattr setstate "
    "value_repr"
)
"""The members of dataclasses, named tuples and enums, without their outer underscores."""

_UNKNOWN = object()


class ReachableDefinitions(NamedTuple):
    """The classes and code objects that are reachable from a harmless value.

    Attributes:
        has_mutable_data: whether a mutable container is reachable, and not only its class.
    """

    classes: set[type]
    codes: list[CodeType]
    has_mutable_data: bool


def is_flat(item: Any, depth: int = 2) -> bool:
    """Return whether an item is a scalar, a row of scalars, or a collection of such rows.

    Workers use this as a fast check that an item cannot draw random numbers.
    """
    if type(item) not in _ROWS:
        return type(item) in _CELLS
    if not depth or len(item) > FLAT_LENGTH_MAX:
        return False
    parts = [part for part in gc.get_referents(item) if part is not AnySpellingRow]
    return _CELLS.issuperset(map(type, parts)) or all(is_flat(one, depth - 1) for one in parts)


def is_plain_data(value: Any) -> bool:
    """Return whether a value has no methods but those of the standard library's data types."""
    seen: set[int] = set()
    level = [value]
    while new := {id(one): one for one in level if type(one) not in _ATOMS and id(one) not in seen}:
        seen.update(new)
        level = [*new.values()]
        kinds = {one if isinstance(one, type) else type(one) for one in level}
        if not all(_is_data_type(base) for kind in kinds for base in kind.__mro__):
            return False
        level = gc.get_referents(*(one for one in level if not isinstance(one, type)))
    return True


def _is_data_type(kind: type) -> bool:
    """Return whether a class is a standard data type, or adds no methods to its bases."""
    if kind in _CLASSES or kind is object or kind.__module__.partition(".")[0] in _DATA_MODULES:
        return True
    return all(
        name.startswith("_") and name.strip("_") in _RECORD_METHODS.split()
        for name, member in vars(kind).items()
        if callable(member) or isinstance(member, property | cached_property | classmethod)
    )


class HarmlessValues:
    """Checks whether the values and functions of one pipeline can draw random numbers.

    Args:
        open_value: returns the components of a library object that is harmless if its components
            are, and None for any other value.
        others: the analysis of the pipeline's code, if some of that code is not proven harmless.
            Such code can store anything in a list or a variable.
    """

    def __init__(
        self, open_value: Callable[[Any], Iterable[Any] | None], others: ColumnUsageAnalysis | None
    ) -> None:
        self._open_value = open_value
        self._others = others
        self._library = {*map(id, _list_library_functions())}

    def find_reachable(self, root: Any) -> ReachableDefinitions | None:
        """Return the classes and code reachable from ``root``, or None if it is not harmless."""
        classes: set[type] = set()
        seen: dict[int, Any] = {}
        unseen = [root]
        while unseen:
            if id(value := unseen.pop()) in seen:
                continue
            seen[id(value)] = value
            if len(seen) > OBJECTS_MAX or (parts := self._list_parts(value)) is None:
                return None
            parts = [*parts]
            kinds = set(map(type, parts))
            classes |= {value if type(value) is type else type(value), *kinds}
            if not kinds <= _ATOMS:
                unseen += (part for part in parts if type(part) not in _ATOMS)
        codes = [value for value in seen.values() if type(value) is CodeType]
        mutable = (_CONTAINERS - _IMMUTABLE_CONTAINERS).intersection(map(type, seen.values()))
        return ReachableDefinitions(classes, codes, bool(mutable))

    def _list_parts(self, value: Any) -> Iterable[Any] | None:
        kind = type(value)
        if kind in _ATOMS or id(value) in self._library:
            return ()
        if (parts := self._open_value(value)) is not None:
            return parts
        if kind in (_CONTAINERS if self._others is None else _IMMUTABLE_CONTAINERS):
            return gc.get_referents(value)
        if kind is type:
            is_error = issubclass(value, Exception) and value.__module__ == "builtins"
            return () if is_error or value in _CLASSES else None
        if kind is BuiltinFunctionType:
            owner = value.__self__
            # A static method does not reveal its class, so it cannot be checked.
            if owner is None:
                return None
            return () if owner is sys.modules.get("math") else (owner,)
        if kind is MethodDescriptorType:
            return (value.__objclass__,)
        if kind is partial:
            return value.func, *value.args, *value.keywords.values(), *vars(value).values()
        if kind is CodeType:
            is_closed = not any(name.startswith(_INTROSPECTION_PREFIXES) for name in value.co_names)
            return value.co_consts if is_closed and not bytecode.find_imports(value) else None
        return list_referenced_values(value, self._others) if kind is FunctionType else None


def is_stateless(function: Any) -> bool:
    """Return whether a function provably keeps nothing in memory from one call to the next.

    The function can open files, because their contents do not belong to one process.
    """
    return find_stateless_codes(function, lambda value: () if value is open else None) is not None


def find_stateless_codes(
    root: Any, open_value: Callable[[Any], Iterable[Any] | None]
) -> list[CodeType] | None:
    """Return the code that is reachable from a harmless value, or None if it might keep state."""
    reachable = HarmlessValues(open_value, None).find_reachable(root)
    if reachable is None or reachable.has_mutable_data:
        return None
    return None if any(map(bytecode.find_rebound_names, reachable.codes)) else reachable.codes


def list_referenced_values(
    function: FunctionType, others: ColumnUsageAnalysis | None = None
) -> list[Any] | None:
    """Return a function's code object and the values that it refers to.

    Return None if the code known to ``others`` can rebind any of these values.
    """
    code = function.__code__
    cells = read_cells(function)
    paths = {path for one in bytecode.inner_code(code) for path in bytecode.read_code(one).paths}
    names = {*cells, *(name for path in paths for name in path)}
    if others and any(others.can_rebind(function, name) for name in names):
        return None
    return [
        code,
        *cells.values(),
        *(function.__defaults__ or ()),
        *(function.__kwdefaults__ or {}).values(),
        *vars(function).values(),
        *(_look_up(function.__globals__, *path) for path in paths),
    ]


def _list_library_functions() -> Iterable[Any]:
    """Yield the ``_LIBRARY`` functions that are already imported and not monkeypatched."""
    for module, names in _LIBRARY.items():
        namespace = getattr(sys.modules.get(module), "__dict__", {})
        for value in map(namespace.get, names.split()):
            is_compiled = type(value) in (BuiltinFunctionType, type)
            if is_compiled or getattr(value, "__globals__", None) is namespace:
                yield value


def _look_up(namespace: dict[str, Any], name: str, *attributes: str) -> Any:
    """Return the value of a global. If it is a module, follow ``attributes`` into it."""
    value = namespace.get(name, vars(builtins).get(name, _UNKNOWN))
    for attribute in attributes:
        if type(value) is ModuleType:
            value = vars(value).get(attribute, _UNKNOWN)
    return value
