"""Says which parts of its item a function of the user can see. Without a proof, that is all.

The proof is in the function's bytecode: each use of the item takes a part by a constant, as in
``row["a"]``, ``row.get("a")``, ``"a" in row`` or ``pair[0]["a"]``. If the item is passed to a plain
function in a global or a cell, the proof goes on there, unless some code can rebind that variable.
A function can also return a union of its item's rows, whose columns only later steps can see.

The proof is frozen (``docs/decisions/0053-unseen-columns-are-not-read.md``).
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterable, Iterator
from operator import itemgetter
from types import CodeType, FunctionType, ModuleType
from typing import Any

from map_reduce.util import bytecode
from map_reduce.util.bytecode import KeyPath, RowUnion

OBJECTS_MAX = 50_000
"""The maximum number of objects to search for functions that rebind a variable."""

_FRAME_READERS = (locals, vars, eval, exec, sys._getframe)
_FRAME_WORDS = frozenset(
    (
        *(reader.__name__ for reader in _FRAME_READERS),
        *("breakpoint", "set_trace", "currentframe", "inspect", "f_locals", "capture_locals"),
        "query",  # that of pandas finds @row in its caller's frame
    )
)
"""Code with one of these names may reach the item without naming its variable."""

_REBINDING_WORDS = frozenset(("globals", "exec", "setattr", "__globals__", "cell_contents"))

_Call = tuple[Any, int, KeyPath, frozenset[int]]
"""A function, one of its arguments, the part of the item in it, and the loads that do not count."""


class FunctionNeeds:
    """The proofs for one pipeline.

    Args:
        sent: all that the pipeline sends to the workers.
    """

    def __init__(self, sent: Iterable[object]) -> None:
        self._sent = [*sent]
        self._codes: dict[int, list[CodeType] | None] = {}  # by the identity of a module's globals

    def find(self, function: Any, union: RowUnion | None = None) -> set[KeyPath]:
        """Return the parts of its argument that a function can see.

        Args:
            union: that of the function, if what it only passes on in this way does not count.
        """
        if type(function) is itemgetter:
            keys: Any = function.__reduce__()[1]
            return {(key,) if type(key) in (str, int) else () for key in keys}
        paths: set[KeyPath] = set()
        seen: set[_Call] = set()
        calls: list[_Call] = [(function, 0, (), union.loads if union else frozenset())]
        while calls:
            function, argument, path, ignored = call = calls.pop()
            if not _is_readable(function, argument):
                paths.add(path)
            elif call not in seen:
                seen.add(call)
                code = function.__code__
                for use in bytecode.find_part_uses(code, code.co_varnames[argument], path, ignored):
                    callee = self._find_callee(function, use)
                    calls.append((callee, use.argument, use.path, frozenset()))
        return paths

    def _find_callee(self, function: FunctionType, use: bytecode.PartUse) -> Any:
        """Return the function that gets a part; None if there is none, or it can change."""
        if not use.callee:
            return None
        callee = (function.__globals__ if use.is_global else read_cells(function)).get(use.callee)
        is_fixed = type(callee) is FunctionType and not self.can_rebind(function, use.callee)
        return callee if is_fixed else None

    def can_rebind(self, function: FunctionType, name: str) -> bool:
        """Whether a variable or an attribute that a function names can get another value."""
        namespace = function.__globals__
        if id(namespace) not in self._codes:
            self._codes[id(namespace)] = _list_codes(self._sent, namespace)
        codes = self._codes[id(namespace)]
        return codes is None or any(_rebinds(one, name) for one in codes)


def find_union(function: Any) -> RowUnion | None:
    """Return the parts of its argument that a function returns as one dict, if it always does."""
    return bytecode.find_row_union(function.__code__) if _is_readable(function, 0) else None


def find_own_keys(function: Any) -> set[Any] | None:
    """Return the keys by which a function uses a row; None if it can see more of it, or passes it
    on."""
    if not _is_readable(function, 0):
        return None
    code = function.__code__
    paths = {use.path for use in bytecode.find_part_uses(code, code.co_varnames[0])}
    is_whole = any(not path or type(path[0]) is int for path in paths)  # it may unpack the row
    return None if is_whole else {path[0] for path in paths}


def _is_readable(function: Any, argument: int) -> bool:
    """Whether a function's bytecode shows all that it does with an argument."""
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
    return _FRAME_WORDS.isdisjoint(names) and {*map(id, values)}.isdisjoint(map(id, _FRAME_READERS))


def _list_names(code: CodeType) -> set[str]:
    return {name for part in bytecode.inner_code(code) for name in part.co_names}


def read_cells(function: FunctionType) -> dict[str, Any]:
    """Return the values of a function's free variables, by their names."""
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    return {name: value for name, cell in cells for value in gc.get_referents(cell)}  # if not empty


def _rebinds(code: CodeType, name: str) -> bool:
    names = _list_names(code)
    if (name in names or name in code.co_freevars) and name in bytecode.find_rebound_names(code):
        return True
    return not _REBINDING_WORDS.isdisjoint(names) and name in _list_texts(code)


def _list_texts(code: CodeType) -> Iterator[str]:
    constants = (value for part in bytecode.inner_code(code) for value in part.co_consts)
    return (word for text in constants if type(text) is str for word in text.split())


def _list_codes(sent: list[object], namespace: dict[str, Any]) -> list[CodeType] | None:
    """Return the code of all functions that the workers can reach from what is sent, and from the
    functions and classes of a module; None if there is too much to search."""
    own = (value for value in namespace.values() if callable(value) and _is_of(value, namespace))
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
            unseen += _list_used(value, namespace)
            codes.append(value.__code__)
        elif not issubclass(kind, type) or _is_of(value, namespace):
            unseen += filter(gc.is_tracked, gc.get_referents(value))
    return codes


def _is_of(value: object, namespace: dict[str, Any]) -> bool:
    """Whether a module has defined a class or a function, which may be decorated."""
    is_plain = type(value) is FunctionType and value.__globals__ is namespace
    return is_plain or getattr(value, "__module__", "") == namespace.get("__name__")


def _list_used(function: FunctionType, namespace: dict[str, Any]) -> list[object]:
    used = [function.__closure__, function.__defaults__, function.__kwdefaults__, vars(function)]
    own = function.__globals__
    is_followed = own is namespace or own.get("__name__") == "__main__"
    return [*used, *map(own.get, _list_names(function.__code__) if is_followed else ())]
