"""Pickles objects that the standard pickle module cannot save, or cannot load again.

To load an object, pickle calls ``__new__`` with only the class, and then looks up ``__setstate__``
on an object that has no attributes yet. This fails for two common kinds of classes::

    class Proxy:                                    class Tagged(str):
        def __getattr__(self, name):                    def __new__(cls, text, tag):
            return getattr(self.wrapped, name)              ...

It also fails for exceptions whose ``__init__`` takes arguments other than ``args``, and for objects
with slots whose ``__setattr__`` rejects assignments.

Unless such a class defines its own pickling, the object is created by its built-in base type, and
its attributes are set directly.

``sqlite3`` rows cannot be pickled either. They are recreated from their column names and values.

Finite iterators and dict views are pickled as lists of their items.
"""

from __future__ import annotations

import copyreg
import itertools
import sys
import types
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any

from map_reduce import errors
from map_reduce._unpickling import serve_former_names
from map_reduce.pickling.introspection import get_static_attribute, unwrap
from map_reduce.pickling.ownership import is_user_class, is_user_module

SplitState = tuple[dict[str, Any], dict[str, Any]]
"""State in two parts that are restored separately, such as attributes and slots."""

_PICKLE_METHODS = (
    *("__reduce__", "__reduce_ex__", "__getstate__", "__setstate__"),
    *("__getnewargs__", "__getnewargs_ex__"),
)


_DEFINED_IN_PYTHON = 1 << 9  # Py_TPFLAGS_HEAPTYPE

_BASES: Mapping[type, Callable[[Any], Any] | None] = {
    object: None,
    list: None,
    dict: None,
    str: str.__str__,
    bytes: lambda value: bytes(memoryview(value)),
    int: int.__int__,
    float: float.__float__,
    tuple: lambda value: tuple(tuple.__iter__(value)),
}
"""Supported built-in base types, each with a function that extracts an instance's base value."""

_VIEWS: tuple[type, ...] = (type({}.keys()), type({}.values()), type({}.items()))

_ENDLESS = (itertools.count, itertools.cycle, itertools.repeat)


@lru_cache(maxsize=1024)
def needs_custom_reduce(kind: Any) -> bool:
    """Return whether instances of a type must be pickled with :func:`reduce_object`."""
    if _is_sqlite_row(kind):
        return True
    if not kind.__flags__ & _DEFINED_IN_PYTHON:
        return False
    base: Any = builtin_base(kind)
    if any(
        get_static_attribute(kind, name) is not get_static_attribute(base, name)
        for name in _PICKLE_METHODS
    ):
        return False
    if issubclass(base, BaseException):
        return _is_python_method(kind, "__init__") or _is_python_method(kind, "__new__")
    if base not in _BASES:
        return False
    if _is_python_method(kind, "__setattr__") and copyreg._slotnames(kind):  # type: ignore[attr-defined]
        return True
    return get_static_attribute(kind, "__getattr__") is not None or _new_needs_arguments(kind, base)


def loses_attributes(kind: Any) -> bool:
    """Return whether a user's class inherits a ``__reduce__`` that drops instance attributes.

    This affects subclasses of dates, decimals, paths and NumPy arrays, for example.
    """
    if not kind.__dictoffset__ or issubclass(kind, BaseException) or not is_user_class(kind):
        return False
    definer = next((base for base in kind.__mro__ if "__reduce__" in vars(base)), object)
    overridden = [
        name
        for name in _PICKLE_METHODS
        if get_static_attribute(kind, name) is not get_static_attribute(definer, name)
    ]
    return definer is not object and not is_user_class(definer) and not overridden


def find_constants(kind: Any) -> Mapping[int, tuple[str, str]]:
    """Find the instances of a class that are globals of its module or top-level package.

    Returns (module, name) by ``id``. The result is empty unless the class is from an installed
    package and compares by identity.
    """
    module = sys.modules.get(kind.__module__)
    is_plain = (
        kind.__flags__ & _DEFINED_IN_PYTHON
        and kind.__eq__ is object.__eq__
        and has_default_pickling(kind)
    )
    if module is None or not is_plain or is_user_module(module):
        return {}
    package = sys.modules.get(kind.__module__.partition(".")[0], module)
    return {
        id(value): (holder.__name__, name)
        for holder in (package, module)
        for name, value in [*vars(holder).items()]
        if type(value) is kind
    }


@lru_cache(maxsize=1024)
def is_unloadable(kind: Any) -> bool:
    """Return whether pickle can save instances of a type, but cannot load them.

    Loading fails because pickle calls ``__new__`` without its required arguments.
    """
    overridden = [
        name
        for name in _PICKLE_METHODS
        if get_static_attribute(kind, name) is not get_static_attribute(object, name)
    ]
    return (
        "__setstate__" in overridden and len(overridden) < 3 and _new_needs_arguments(kind, object)
    )


def reduce_object(value: Any) -> tuple[Any, ...]:
    """Reduce an object that default pickling cannot handle, in the format of ``__reduce__``."""
    kind: Any = type(value)
    if _is_sqlite_row(kind):
        return make_row, (tuple(value.keys()), tuple(value))
    base: Any = builtin_base(kind)
    if issubclass(base, BaseException):
        attributes = errors.attributes_of(value)
        return errors.made, (kind, value.args), attributes, None, None, errors.give_attributes
    items = list.__iter__(value) if base is list else None
    pairs = iter(dict.items(value)) if base is dict else None
    plain = _BASES[base]
    arguments = () if plain is None else (plain(value),)
    new_arguments = base, kind, arguments, not _new_needs_arguments(kind, base)
    return make_object, new_arguments, attributes_and_slots(value), items, pairs, fill_object


def attributes_and_slots(value: Any) -> SplitState:
    """Return an object's ``__dict__`` entries and its slot values, as two dicts."""
    kind = type(value)
    get = object.__getattribute__
    attributes = dict(get(value, "__dict__")) if kind.__dictoffset__ else {}
    slots = {}
    for name in copyreg._slotnames(kind):  # type: ignore[attr-defined]
        try:
            slots[name] = get(value, name)
        except AttributeError:
            # The slot has not been assigned yet.
            continue
    return attributes, slots


def get_base_value(value: Any) -> Any:
    """Return the string, number or tuple that an instance of a subclass holds, or else None."""
    extract = _BASES[builtin_base(type(value))]
    return None if extract is None else extract(value)


def has_default_pickling(kind: type) -> bool:
    """Return whether a class overrides none of the pickling methods, such as ``__reduce__``."""
    return all(
        get_static_attribute(kind, name) is get_static_attribute(object, name)
        for name in _PICKLE_METHODS
    )


def make_object(base: type, kind: type, arguments: tuple[Any, ...], use_own_new: bool) -> Any:
    """Create an object without attributes, using ``kind.__new__`` only if ``use_own_new`` is
    set."""
    new: Callable[..., Any] = kind.__new__ if use_own_new else base.__new__
    return new(kind, *arguments)


def fill_object(value: Any, state: tuple[Mapping[str, Any], Mapping[str, Any]]) -> None:
    """Set an object's ``__dict__`` entries and slots, bypassing its ``__setattr__``."""
    attributes, slots = state
    if attributes:
        object.__getattribute__(value, "__dict__").update(attributes)
    for name, slot in slots.items():
        object.__setattr__(value, name, slot)


def make_row(names: tuple[str, ...], values: tuple[Any, ...]) -> Any:
    """Create a :class:`sqlite3.Row` from column names and values."""
    import sqlite3

    return sqlite3.Row(_make_cursor(names), values)


@lru_cache(maxsize=64)
def _make_cursor(names: tuple[str, ...]) -> Any:
    """Return a cursor with the given column names, from which a ``sqlite3.Row`` takes its keys."""
    import sqlite3

    columns = ", ".join('null as "' + name.replace('"', '""') + '"' for name in names)
    return sqlite3.connect(":memory:", check_same_thread=False).execute(f"select {columns}")


def _is_sqlite_row(kind: type) -> bool:
    return kind.__name__ == "Row" and kind.__module__ == "sqlite3"


def builtin_base(kind: type) -> Any:
    """Return the first class in the MRO that is not defined in Python."""
    return next(base for base in kind.__mro__ if not base.__flags__ & _DEFINED_IN_PYTHON)


def _is_python_method(kind: type, name: str) -> bool:
    """Return whether a class's method is implemented in Python."""
    method = get_static_attribute(kind, name)
    return isinstance(getattr(method, "__func__", method), types.FunctionType)


@lru_cache(maxsize=1024)
def _new_needs_arguments(kind: Any, base: Any) -> bool:
    """Return whether ``kind.__new__`` requires more arguments than ``base.__new__`` receives."""
    new = get_static_attribute(kind, "__new__")
    function = unwrap(new.__func__ if isinstance(new, staticmethod) else new)
    if not isinstance(function, types.FunctionType):
        return False
    passed = 1 if _BASES.get(base) is None else 2
    # Avoid inspect.signature, which evaluates the annotations on Python 3.14.
    code = function.__code__
    needed = code.co_argcount + code.co_kwonlyargcount
    needed -= len(function.__defaults__ or ()) + len(function.__kwdefaults__ or {})
    return needed > passed


def is_pickled_as_list(kind: type) -> bool:
    """Return whether instances of a type are pickled as a list of the items that they yield."""
    return _is_finite_iterator(kind)


@lru_cache(maxsize=1024)
def _is_finite_iterator(kind: Any) -> bool:
    if kind.__module__ not in ("builtins", "itertools") or kind in _ENDLESS:
        return False
    return kind in _VIEWS or hasattr(kind, "__next__")


serve_former_names(__name__)
