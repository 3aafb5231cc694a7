"""Determines which parts of an item a user function can read, so that other columns can be skipped.

Unless its bytecode proves otherwise, a function is assumed to read the whole item. The proof
requires every use of the item to select a part with a constant, as in ``row["a"]``,
``row.get("a")``, ``"a" in row`` or ``pair[0]["a"]``. If the item is passed to a plain function held
in a global or a closure cell, the analysis continues in that function, unless some code can rebind
the variable. A function can also return a union of its item's rows, whose columns only later steps
can read.

The analysis is frozen, and will not be extended
(``docs/decisions/0053-unseen-columns-are-not-read.md``).
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterable, Iterator
from operator import itemgetter
from types import CodeType, FunctionType, ModuleType
from typing import Any

from map_reduce.analysis import bytecode
from map_reduce.analysis.bytecode import KeyPath, RowUnion

OBJECTS_MAX = 50_000
"""Maximum number of objects to search for functions that rebind a variable."""

_FRAME_READERS = (locals, vars, eval, exec, sys._getframe)
_FRAME_ACCESS_NAMES = frozenset(
    (
        *(reader.__name__ for reader in _FRAME_READERS),
        *("breakpoint", "set_trace", "currentframe", "inspect", "f_locals", "capture_locals"),
        # DataFrame.query in pandas looks up @row in its caller's frame.
        "query",
    )
)
"""Names that suggest frame inspection, which can access an item without naming its variable."""

_REBINDING_NAMES = frozenset(("globals", "exec", "setattr", "__globals__", "cell_contents"))

_Call = tuple[Any, int, KeyPath, frozenset[int]]
"""A call to analyse, as (function, argument position, argument's key path, loads to ignore)."""


class ColumnUsageAnalysis:
    """Determines which parts of their items the functions of one pipeline can read.

    Args:
        sent: every object that the pipeline sends to the workers.
    """

    def __init__(self, sent: Iterable[object]) -> None:
        self._sent = [*sent]
        # The key is the id() of a module's globals.
        self._codes: dict[int, list[CodeType] | None] = {}

    def find(self, function: Any, union: RowUnion | None = None) -> set[KeyPath]:
        """Return the paths of the parts of its first argument that a function can read.

        Args:
            union: the function's row union, to exclude the parts that it only merges into its
                result.
        """
        if type(function) is itemgetter:
            keys: Any = function.__reduce__()[1]
            return {(key,) if type(key) in (str, int) else () for key in keys}
        paths: set[KeyPath] = set()
        seen: set[_Call] = set()
        calls: list[_Call] = [(function, 0, (), union.loads if union else frozenset())]
        while calls:
            function, argument, path, ignored = call = calls.pop()
            if not _is_analysable(function, argument):
                paths.add(path)
            elif call not in seen:
                seen.add(call)
                code = function.__code__
                for use in bytecode.find_part_uses(code, code.co_varnames[argument], path, ignored):
                    callee = self._find_callee(function, use)
                    calls.append((callee, use.argument, use.path, frozenset()))
        return paths

    def _find_callee(self, function: FunctionType, use: bytecode.PartUse) -> Any:
        """Return the function that ``use`` calls, or None if it is unknown or could be rebound."""
        if not use.callee:
            return None
        callee = (function.__globals__ if use.is_global else read_cells(function)).get(use.callee)
        is_fixed = type(callee) is FunctionType and not self.can_rebind(function, use.callee)
        return callee if is_fixed else None

    def can_rebind(self, function: FunctionType, name: str) -> bool:
        """Return whether any code can reassign a variable or attribute that ``function`` uses."""
        namespace = function.__globals__
        if id(namespace) not in self._codes:
            self._codes[id(namespace)] = _list_reachable_code(self._sent, namespace)
        codes = self._codes[id(namespace)]
        return codes is None or any(_can_rebind_names(one, name) for one in codes)


def find_union(function: Any) -> RowUnion | None:
    """Return a function's :class:`RowUnion`, or None if it does not always return a merged dict."""
    return bytecode.find_row_union(function.__code__) if _is_analysable(function, 0) else None


def find_accessed_keys(function: Any) -> set[Any] | None:
    """Return the keys that a function looks up in a row.

    Return None if the function can read the row in any other way, or passes it to other code.
    """
    if not _is_analysable(function, 0):
        return None
    code = function.__code__
    paths = {use.path for use in bytecode.find_part_uses(code, code.co_varnames[0])}
    # An integer index can mean that the function unpacks the row.
    is_whole = any(not path or type(path[0]) is int for path in paths)
    return None if is_whole else {path[0] for path in paths}


def _is_analysable(function: Any, argument: int) -> bool:
    """Return whether a function's bytecode reveals every use of the given argument."""
    if type(function) is not FunctionType or argument >= function.__code__.co_argcount:
        return False
    names = _list_names(function.__code__)
    values = (
        *map(function.__globals__.get, names),
        *read_cells(function).values(),
        *(function.__defaults__ or ()),
        *(function.__kwdefaults__ or {}).values(),
    )
    helpers = (value.__code__ for value in values if type(value) is FunctionType)
    if any("f_locals" in _list_names(code) for code in helpers):
        return False
    return _FRAME_ACCESS_NAMES.isdisjoint(names) and {*map(id, values)}.isdisjoint(
        map(id, _FRAME_READERS)
    )


def _list_names(code: CodeType) -> set[str]:
    return {name for part in bytecode.inner_code(code) for name in part.co_names}


def read_cells(function: FunctionType) -> dict[str, Any]:
    """Return a dict of the names and values of a function's free variables."""
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    # get_referents() returns nothing for an empty cell, so unbound variables are omitted.
    return {name: value for name, cell in cells for value in gc.get_referents(cell)}


def _can_rebind_names(code: CodeType, name: str) -> bool:
    names = _list_names(code)
    if (name in names or name in code.co_freevars) and name in bytecode.find_rebound_names(code):
        return True
    return not _REBINDING_NAMES.isdisjoint(names) and name in _iter_words_in_literals(code)


def _iter_words_in_literals(code: CodeType) -> Iterator[str]:
    constants = (value for part in bytecode.inner_code(code) for value in part.co_consts)
    return (word for text in constants if type(text) is str for word in text.split())


def _list_reachable_code(sent: list[object], namespace: dict[str, Any]) -> list[CodeType] | None:
    """Return the code objects of all functions that are reachable in a worker.

    The search starts from ``sent`` and from the functions and classes defined in ``namespace``.
    Return None if it exceeds :data:`OBJECTS_MAX` objects.
    """
    own = (
        value
        for value in namespace.values()
        if callable(value) and _is_defined_in(value, namespace)
    )
    unseen = [*sent, *own]
    seen: dict[int, object] = {}
    codes = []
    while unseen:
        value = unseen.pop()
        kind = type(value)
        if id(value) in seen or issubclass(kind, ModuleType) or not gc.is_tracked(value):
            continue
        seen[id(value)] = value
        if len(seen) > OBJECTS_MAX:
            return None
        if type(value) is FunctionType:
            unseen += _list_used_values(value, namespace)
            codes.append(value.__code__)
        elif not issubclass(kind, type) or _is_defined_in(value, namespace):
            unseen += filter(gc.is_tracked, gc.get_referents(value))
    return codes


def _is_defined_in(value: object, namespace: dict[str, Any]) -> bool:
    """Return whether a class or a (possibly decorated) function was defined in ``namespace``."""
    is_plain = type(value) is FunctionType and value.__globals__ is namespace
    return is_plain or getattr(value, "__module__", "") == namespace.get("__name__")


def _list_used_values(function: FunctionType, namespace: dict[str, Any]) -> list[object]:
    used = [function.__closure__, function.__defaults__, function.__kwdefaults__, vars(function)]
    own = function.__globals__
    is_followed = own is namespace or own.get("__name__") == "__main__"
    return [*used, *map(own.get, _list_names(function.__code__) if is_followed else ())]
