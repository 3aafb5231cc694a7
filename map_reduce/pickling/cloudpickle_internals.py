"""Wraps cloudpickle's private API. No other module may use that API directly.

The API can change in any release, so ``pyproject.toml`` sets an upper bound. Before you raise the
bound, run ``tests/pickling`` and ``tests/shipping`` with the oldest and newest allowed versions.

cloudpickle *tracks* the classes and type variables that it pickles by value: each has an
identifier, and a process creates only one object per identifier.
"""

from __future__ import annotations

import sys
import types
from collections.abc import Callable, Sequence
from typing import Any

TypeReducer = Callable[[Any], Any]
"""A function that does the work of ``__reduce__`` for one type."""


def load_cloudpickle() -> Any:
    """Import and return cloudpickle's implementation module.

    The import is lazy because it takes longer than pickling the plain functions of a small job.
    """
    from cloudpickle import cloudpickle

    return cloudpickle


def get_tracking_id(value: Any) -> str:
    """Return the tracking identifier of a class or type variable, assigning one if necessary."""
    return str(load_cloudpickle()._get_or_create_tracker_id(value))


def suggest_identifier(cls: type, identifier: str) -> None:
    """Assign a tracking identifier to a class, unless it already has one."""
    cloudpickle = load_cloudpickle()
    with cloudpickle._DYNAMIC_CLASS_TRACKER_LOCK:
        if cls not in cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS:
            cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS[cls] = identifier
            cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.setdefault(identifier, cls)


def find_or_track(identifier: str | None, value: Any) -> Any:
    """Return the object tracked under ``identifier``. If there is none, track and return
    ``value``."""
    return load_cloudpickle()._lookup_class_or_track(identifier, value)


def find_tracked(identifier: str) -> Any:
    """Return the object tracked under ``identifier``, or None."""
    return load_cloudpickle()._DYNAMIC_CLASS_TRACKER_BY_ID.get(identifier)


def list_tracked() -> list[Any]:
    """Return all objects that cloudpickle tracks, without triggering its import."""
    if "cloudpickle" not in sys.modules:
        return []
    with load_cloudpickle()._DYNAMIC_CLASS_TRACKER_LOCK:
        return [*load_cloudpickle()._DYNAMIC_CLASS_TRACKER_BY_CLASS]


def find_module_level_classes() -> set[type]:
    """Return the tracked classes that were not defined inside a function."""
    return {
        cls
        for cls in list_tracked()
        if isinstance(cls, type) and "<locals>" not in cls.__qualname__
    }


def is_builtin_type(cls: type) -> bool:
    """Return whether a class is built into the interpreter. Such types may not be importable."""
    return cls in load_cloudpickle()._BUILTIN_TYPE_NAMES or cls.__module__ == "builtins"


def reduce_class_with_cloudpickle(cls: type) -> Any:
    """Reduce a class exactly as cloudpickle would, without this library's extensions."""
    return load_cloudpickle()._class_reduce(cls)


def decompose_class(cls: type) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments that create a skeleton of the class, and the class attributes.

    The arguments are the metaclass, name, bases, body and identifier, plus an unused one.
    """
    _, arguments, (attributes, _), *_ = load_cloudpickle()._dynamic_class_reduce(cls)
    return arguments, attributes


def get_class_attributes(cls: type) -> dict[str, Any]:
    """Return the attributes of a class that are assignable and not inherited."""
    attributes: dict[str, Any] = load_cloudpickle()._class_getstate(cls)[0]
    return attributes


def get_original_bases(cls: type) -> tuple[Any, ...]:
    """Return a class's bases as written in its class statement, such as ``Generic[T]``."""
    return tuple(load_cloudpickle()._get_bases(cls))


def make_empty_class(metaclass: Any, name: str, bases: Any, body: Any) -> Any:
    """Create an untracked skeleton class, whose attributes are set later."""
    return load_cloudpickle()._make_skeleton_class(metaclass, name, bases, body, None, None)


def set_class_state(cls: type, state: Any) -> None:
    load_cloudpickle()._class_setstate(cls, state)


def reduce_code(code: types.CodeType) -> Any:
    return load_cloudpickle()._code_reduce(code)


def find_type_reducer(kind: Any) -> TypeReducer | None:
    """Return cloudpickle's reducer for a type, or None."""
    reducer: TypeReducer | None = load_cloudpickle().Pickler._dispatch_table.get(kind)
    return reducer


def search_modules(value: Any, name: str | None) -> tuple[types.ModuleType, str] | None:
    """Search the loaded modules for an object. Return its module and name, or None."""
    location: tuple[types.ModuleType, str] | None
    location = load_cloudpickle()._lookup_module_and_qualname(value, name)
    return location


def is_sent_by_value(module: types.ModuleType) -> bool:
    """Return whether a module was passed to ``cloudpickle.register_pickle_by_value``."""
    return "cloudpickle" in sys.modules and bool(
        load_cloudpickle()._is_registered_pickle_by_value(module)
    )


def used_submodules(code: types.CodeType, uses: Sequence[Any]) -> list[types.ModuleType]:
    """Return the submodules that ``code`` accesses as attributes of the packages in ``uses``."""
    packages = [item for item in uses if isinstance(item, types.ModuleType)]
    return load_cloudpickle()._find_imported_submodules(code, packages) if packages else []
