"""Rejects a step that a loop has added, if it would run with a later round's value of a variable.

Functions are sent when an action runs, with the values that their variables have then. Programs
rely on that, for example to run one pipeline with several values. So a changed value is an error
only if a later round is known to have assigned it:

- The same calls have since added another step, for which the variable had another value.
- The loop assigns the variable only before it adds the step, as ``for`` does. Any loop that has
  since added a step in that way then counts. So does a condition before the step, because later
  rounds may have added nothing.
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Iterable, Iterator
from functools import partial
from types import CellType, CodeType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import msgspec

from map_reduce.analysis import bytecode
from map_reduce.analysis.variables import CallSite, describe_call, list_read_parts
from map_reduce.errors import FunctionError
from map_reduce.messages.identifiers import blake2b
from map_reduce.pickling.introspection import owning_module
from map_reduce.pickling.ownership import is_user_class, is_user_module

SEARCHED_LENGTH_MAX = 100
"""Maximum length of a container that is searched for functions. Longer ones usually hold data."""

_FUNCTION_HOLDERS = ("map_reduce.reducers", "map_reduce.source", "map_reduce.files")
"""The modules whose objects can hold a user's functions, apart from structs."""

_UNBOUND = object()


class _Variable(NamedTuple):
    """A global, a closure variable, or an attribute or entry of one.

    Attributes:
        holder: the cell, or the dict in which the value is stored under ``name``.
        text: the expression as the user wrote it.
    """

    holder: dict[str, Any] | CellType
    name: str
    text: str

    def read(self) -> Any:
        if isinstance(self.holder, dict):
            return self.holder.get(self.name, _UNBOUND)
        return _read_cell(self.holder)


class _Call(NamedTuple):
    """A call on the stack of the user's code."""

    code: CodeType
    namespace: dict[str, Any]
    site: CallSite

    def assigns_first(self, variable: _Variable) -> bool:
        """Return whether the call's loop assigns the variable, and only before the call."""
        is_cell = variable.name in (*self.code.co_cellvars, *self.code.co_freevars)
        is_own = type(variable.holder) is CellType if is_cell else variable.holder is self.namespace
        return is_own and variable.name in self.site.assigned_first


class RoundValue:
    """The value that a variable had when a loop added one or more steps.

    Attributes:
        is_conditional: whether later rounds can assign the variable without adding a step.
    """

    def __init__(self, variable: _Variable, calls: list[_Call]) -> None:
        self.variable = variable
        self.is_conditional = False
        # This keeps the code objects alive, whose ids are in the key of `_latest_values`.
        self._calls = calls
        self._value = variable.read()
        self._digest: object = None

    def is_current(self) -> bool:
        """Return whether the variable still refers to the recorded object."""
        return _is_same_object(self._value, self.variable.read())

    def end_round(self) -> None:
        """Keep only a digest of the value, because an iteration retains the steps of all rounds."""
        # A variable that was unbound has been assigned after its step, in the same round.
        self._digest = _digest(self.variable.read() if self._value is _UNBOUND else self._value)
        self._value = None

    def is_outdated(self) -> bool:
        """Return whether a later round has given the variable a different value."""
        if (current := self.variable.read()) is _UNBOUND:
            return False
        if self._digest is not None:
            return self._digest != _digest(current)
        if not self.is_conditional or self._value is _UNBOUND or self.is_current():
            return False
        return _digest(self._value) != _digest(current)


_latest_values: WeakValueDictionary[object, RoundValue] = WeakValueDictionary()
"""The latest value of each variable and call stack. An entry is deleted together with its steps."""


def capture_variables(arguments: Any) -> tuple[RoundValue, ...]:
    """If a loop is adding a step, record the variables that the functions in ``arguments`` read."""
    calls = [*_list_user_calls()]
    if not any(call.site.is_in_loop for call in calls):
        return ()
    return tuple(_record(variable, calls) for variable in _find_variables(arguments))


def check_variables(values: Iterable[RoundValue], step: str, place: str) -> None:
    """Raise ``FunctionError`` if a step would run with a later round's value of a variable."""
    for value in values:
        if value.is_outdated():
            text, name = value.variable.text, value.variable.name
            name = name if name.isidentifier() else "value"
            raise FunctionError(
                f"a loop added {step} at {place}, but `{text}` has changed since that round. The "
                "function would get the latest value, because it is sent only when it has to run. "
                f"Bind each round's value, as in `lambda item, {name}={text}: …`, or pass it with "
                "functools.partial. If the latest value is intended, add the step outside the loop"
            )


def _record(variable: _Variable, calls: list[_Call]) -> RoundValue:
    depth = next((at for at, call in enumerate(calls, 1) if call.assigns_first(variable)), 0)
    stack = () if depth else tuple((id(call.code), call.site.offset) for call in calls)
    key = id(variable.holder), variable.name, stack
    value = _latest_values.get(key)
    if value is None or not value.is_current():
        if value is not None:
            value.end_round()
        value = _latest_values[key] = RoundValue(variable, calls)
    value.is_conditional |= any(call.site.is_conditional for call in calls[:depth])
    return value


def _list_user_calls() -> Iterator[_Call]:
    """Yield the calls that the user's code is making in this thread, innermost first."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if _is_user_namespace(frame.f_globals):
            yield _Call(frame.f_code, frame.f_globals, describe_call(frame.f_code, frame.f_lasti))
        frame = frame.f_back


def _is_user_namespace(namespace: dict[str, Any]) -> bool:
    owner = owning_module(namespace)
    return owner is None or is_user_module(owner)


def _find_variables(arguments: Any) -> list[_Variable]:
    """Return the variables that functions read, directly or via other functions.

    Variables that the functions assign themselves are omitted, because inline calls change them.
    """
    found: dict[tuple[int, str], _Variable] = {}
    assigned: set[str] = set()
    seen: dict[int, Any] = {}
    todo = [arguments]
    while todo:
        if id(value := todo.pop()) in seen:
            continue
        seen[id(value)] = value
        todo += _list_parts(value)
        if type(value) is FunctionType and _is_user_namespace(value.__globals__):
            assigned |= bytecode.find_rebound_names(value.__code__)
            for variable in _list_variables(value):
                found[id(variable.holder), variable.name] = variable
                todo.append(variable.read())
    return [variable for variable in found.values() if variable.name not in assigned]


def _list_parts(value: Any) -> Iterable[Any]:
    """Return the parts of a value that can be or contain a user's function."""
    kind = type(value)
    if kind is FunctionType:
        cells = map(_read_cell, value.__closure__ or ())
        return value.__defaults__, value.__kwdefaults__, *cells
    if kind is partial:
        return value.func, value.args, value.keywords
    if kind is MethodType:
        return value.__func__, value.__self__
    if kind in (tuple, list, dict):
        is_short = len(value) <= SEARCHED_LENGTH_MAX
        return () if not is_short else value.values() if kind is dict else value
    if issubclass(kind, msgspec.Struct):
        return msgspec.structs.astuple(value)
    if issubclass(kind, type):
        return (*vars(value).values(), *value.__bases__) if is_user_class(value) else ()
    if is_user_class(kind) or str(kind.__module__).startswith(_FUNCTION_HOLDERS):
        return kind, _get_attributes(value)
    return (_get_attributes(value).get("__wrapped__"),) if callable(value) else ()


def _get_attributes(value: Any) -> dict[str, Any]:
    """Return an object's ``__dict__``, without calling its ``__getattr__``."""
    try:
        attributes = object.__getattribute__(value, "__dict__")
    except (AttributeError, TypeError):
        return {}
    return attributes if type(attributes) is dict else {}


def _list_variables(function: FunctionType) -> Iterator[_Variable]:
    code = function.__code__
    holders: dict[str, Any] = dict.fromkeys(bytecode.global_names(code), function.__globals__)
    holders.update(zip(code.co_freevars, function.__closure__ or (), strict=True))
    variables = {name: _Variable(holder, name, name) for name, holder in holders.items()}
    yield from variables.values()
    for owner, name, is_entry in list_read_parts(code):
        value = variables[owner].read() if owner in variables else None
        # An installed module's attributes, such as sys.stdout, are not the user's variables.
        if type(value) is ModuleType and not is_user_module(value):
            continue
        if not is_entry:
            if name in (attributes := _get_attributes(value)):
                yield _Variable(attributes, name, f"{owner}.{name}")
        elif type(value) is dict and not bytecode.can_set_items(code):
            yield _Variable(value, name, f"{owner}[{name!r}]")


def _read_cell(cell: CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:
        return _UNBOUND


def _is_same_object(first: Any, second: Any) -> bool:
    """Return whether two values are one object, or one function that was defined twice."""
    if type(first) is not FunctionType or type(second) is not FunctionType:
        return first is second
    return _list_definition_ids(first) == _list_definition_ids(second)


def _list_definition_ids(function: FunctionType) -> list[int]:
    defaults = *(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()
    return [*map(id, (function.__code__, *(function.__closure__ or ()), *defaults))]


class _Digester(pickle.Pickler):
    """Digests a value for comparisons within this process, including local functions and classes.

    Unlike a fingerprint, the digest does not depend on the globals that these functions read.
    """

    def __init__(self) -> None:
        self.hasher = blake2b(b"")
        self.write = self.hasher.update
        super().__init__(self, pickle.HIGHEST_PROTOCOL)

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if kind is FunctionType:
            return list, (), [hash(value.__code__), *_list_parts(value)]
        if issubclass(kind, type) and is_user_class(value):
            members = [one for name, one in vars(value).items() if not name.startswith("_")]
            return list, (), [value.__qualname__, *members]
        return (str, (value.__name__,)) if kind is ModuleType else NotImplemented


def _digest(value: Any) -> object:
    """Return a token that is equal only for values that are known to have the same contents."""
    digester = _Digester()
    try:
        digester.dump(value)
    except Exception:  # noqa: BLE001  a user's __reduce__ can raise anything
        return object()
    return digester.hasher.digest()
