"""Pickles the objects that plain pickle cannot save, or cannot load again.

To load an object, pickle calls
``__new__`` with the class alone, and then looks for ``__setstate__`` in an object that has no
attributes yet. This fails for two common kinds of classes::

    class Proxy:                                    class Tagged(str):
        def __getattr__(self, name):                    def __new__(cls, text, tag):
            return getattr(self.wrapped, name)              ...

It also fails for exceptions whose ``__init__`` takes other arguments than ``args``, and for objects
with slots whose ``__setattr__`` refuses changes.

If such a class does not define its own pickling, the built-in type from which it inherits makes the
object, and the attributes are set directly.

Rows of ``sqlite3`` do not pickle either. They are made again with the same names and values.

Finite iterators and the views of dicts are pickled as the items that they yield.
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
from map_reduce._legacy import serve_former_names
from map_reduce.pickling.introspection import get_static_attribute, unwrap
from map_reduce.pickling.ownership import is_user_class, is_user_module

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
"""Types from which a class can inherit, with functions that return an object's plain value."""

_VIEWS: tuple[type, ...] = (type({}.keys()), type({}.values()), type({}.items()))

_ENDLESS = (itertools.count, itertools.cycle, itertools.repeat)


@lru_cache(maxsize=1024)
def needs_custom_reduce(kind: Any) -> bool:
    """Whether :func:`reduce_object` should pickle objects of this type."""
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
    """Whether the user's class inherits a way to be pickled that leaves out its attributes, as that
    of dates, decimal numbers, paths and arrays of numpy does."""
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
    """Return where the class's own module, or the package around it, has objects of this type, by
    ``id``, if it is installed and such objects equal only themselves."""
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
    """Whether pickle can save objects of this type, but not load them: it would call ``__new__``
    without the arguments that it needs."""
    overridden = [
        name
        for name in _PICKLE_METHODS
        if get_static_attribute(kind, name) is not get_static_attribute(object, name)
    ]
    return (
        "__setstate__" in overridden and len(overridden) < 3 and _new_needs_arguments(kind, object)
    )


def reduce_object(value: Any) -> tuple[Any, ...]:
    """Return the object in the form that ``__reduce__`` returns."""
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


def attributes_and_slots(value: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the attributes in an object's dict, and those in its slots."""
    kind = type(value)
    get = object.__getattribute__
    attributes = dict(get(value, "__dict__")) if kind.__dictoffset__ else {}
    slots = {}
    for name in copyreg._slotnames(kind):  # type: ignore[attr-defined]
        try:
            slots[name] = get(value, name)
        except AttributeError:  # the slot has no value yet
            continue
    return attributes, slots


def has_default_pickling(kind: type) -> bool:
    """Whether the class has none of the methods that change how its objects are pickled."""
    return all(
        get_static_attribute(kind, name) is get_static_attribute(object, name)
        for name in _PICKLE_METHODS
    )


def make_object(base: type, kind: type, arguments: tuple[Any, ...], use_own_new: bool) -> Any:
    """Make an object without its attributes. ``use_own_new``: call the class's own ``__new__``."""
    new: Callable[..., Any] = kind.__new__ if use_own_new else base.__new__
    return new(kind, *arguments)


def fill_object(value: Any, state: tuple[Mapping[str, Any], Mapping[str, Any]]) -> None:
    """Set the object's attributes."""
    attributes, slots = state
    if attributes:
        object.__getattribute__(value, "__dict__").update(attributes)
    for name, slot in slots.items():
        object.__setattr__(value, name, slot)


def make_row(names: tuple[str, ...], values: tuple[Any, ...]) -> Any:
    """Make a :class:`sqlite3.Row`."""
    import sqlite3

    return sqlite3.Row(_make_cursor(names), values)


@lru_cache(maxsize=64)
def _make_cursor(names: tuple[str, ...]) -> Any:
    """Return a cursor with these column names, because a row takes its names from one."""
    import sqlite3

    columns = ", ".join('null as "' + name.replace('"', '""') + '"' for name in names)
    return sqlite3.connect(":memory:", check_same_thread=False).execute(f"select {columns}")


def _is_sqlite_row(kind: type) -> bool:
    return kind.__name__ == "Row" and kind.__module__ == "sqlite3"


def builtin_base(kind: type) -> Any:
    """Return the nearest base class that is not defined in Python."""
    return next(base for base in kind.__mro__ if not base.__flags__ & _DEFINED_IN_PYTHON)


def _is_python_method(kind: type, name: str) -> bool:
    """Whether a ``def`` statement has made this method."""
    method = get_static_attribute(kind, name)
    return isinstance(getattr(method, "__func__", method), types.FunctionType)


@lru_cache(maxsize=1024)
def _new_needs_arguments(kind: Any, base: Any) -> bool:
    """Whether its ``__new__`` needs more arguments than its base would get."""
    new = get_static_attribute(kind, "__new__")
    function = unwrap(new.__func__ if isinstance(new, staticmethod) else new)
    if not isinstance(function, types.FunctionType):
        return False
    passed = 1 if _BASES.get(base) is None else 2
    code = function.__code__  # inspect.signature would evaluate the annotations on Python 3.14
    needed = code.co_argcount + code.co_kwonlyargcount
    needed -= len(function.__defaults__ or ()) + len(function.__kwdefaults__ or {})
    return needed > passed


def is_pickled_as_list(kind: type) -> bool:
    """Whether values of this type are pickled as the items that they yield."""
    return _is_finite_iterator(kind)


@lru_cache(maxsize=1024)
def _is_finite_iterator(kind: Any) -> bool:
    if kind.__module__ not in ("builtins", "itertools") or kind in _ENDLESS:
        return False
    return kind in _VIEWS or hasattr(kind, "__next__")


serve_former_names(__name__)
