"""Wraps the private names of cloudpickle. No other module uses them.

They can change with any version, so ``pyproject.toml`` has an upper bound. Before you raise it, run
``tests/pickling`` and ``tests/shipping`` with the oldest and the newest version that it allows.

cloudpickle *tracks* the classes and type variables that it sends by value: each has an identifier,
and a process makes only one object for each identifier.
"""

from __future__ import annotations

import sys
import types
from collections.abc import Callable, Sequence
from typing import Any


def load_cloudpickle() -> Any:
    """Import the module with the private names. That takes longer than a small job needs to send
    plain functions, so it happens on first use."""
    from cloudpickle import cloudpickle

    return cloudpickle


def identifier_for(value: Any) -> str:
    """Return the identifier of a class or type variable, and track it if it has none."""
    return str(load_cloudpickle()._get_or_create_tracker_id(value))


def suggest_identifier(cls: type, identifier: str) -> None:
    """Give a class this identifier, unless it has one."""
    cloudpickle = load_cloudpickle()
    with cloudpickle._DYNAMIC_CLASS_TRACKER_LOCK:
        if cls not in cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS:
            cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS[cls] = identifier
            cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.setdefault(identifier, cls)


def find_or_track(identifier: str | None, value: Any) -> Any:
    """Return the object that has this identifier. If there is none, ``value`` gets it."""
    return load_cloudpickle()._lookup_class_or_track(identifier, value)


def find_tracked(identifier: str) -> Any:
    """Return the object that has this identifier, or None."""
    return load_cloudpickle()._DYNAMIC_CLASS_TRACKER_BY_ID.get(identifier)


def list_tracked() -> list[Any]:
    """Return all tracked objects, without importing cloudpickle for that."""
    if "cloudpickle" not in sys.modules:
        return []
    with load_cloudpickle()._DYNAMIC_CLASS_TRACKER_LOCK:
        return [*load_cloudpickle()._DYNAMIC_CLASS_TRACKER_BY_CLASS]


def find_lasting_classes() -> set[type]:
    """Return the tracked classes, except those of which a function makes one in each call."""
    return {
        cls
        for cls in list_tracked()
        if isinstance(cls, type) and "<locals>" not in cls.__qualname__
    }


def is_builtin_type(cls: type) -> bool:
    """Whether this is a type of the interpreter, which no module may have under its own name."""
    return cls in load_cloudpickle()._BUILTIN_TYPE_NAMES or cls.__module__ == "builtins"


def reduce_class_plainly(cls: type) -> Any:
    """Reduce a class as cloudpickle does, without the rules of this library."""
    return load_cloudpickle()._class_reduce(cls)


def take_class_apart(cls: type) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments that make the empty class, and its attributes.

    The arguments are the metaclass, the name, the bases, the body, the identifier and a spare one.
    """
    _, arguments, (attributes, _), *_ = load_cloudpickle()._dynamic_class_reduce(cls)
    return arguments, attributes


def get_class_attributes(cls: type) -> dict[str, Any]:
    """Return the attributes that a class does not inherit, and that can be set."""
    attributes: dict[str, Any] = load_cloudpickle()._class_getstate(cls)[0]
    return attributes


def get_written_bases(cls: type) -> tuple[Any, ...]:
    """Return the bases as the class statement has them, such as ``Generic[T]``."""
    return tuple(load_cloudpickle()._get_bases(cls))


def make_empty_class(metaclass: Any, name: str, bases: Any, body: Any) -> Any:
    """Make a class that is not tracked, and that gets its attributes later."""
    return load_cloudpickle()._make_skeleton_class(metaclass, name, bases, body, None, None)


def set_class_state(cls: type, state: Any) -> None:
    load_cloudpickle()._class_setstate(cls, state)


def reduce_code(code: types.CodeType) -> Any:
    return load_cloudpickle()._code_reduce(code)


def find_type_reducer(kind: Any) -> Callable[[Any], Any] | None:
    """Return cloudpickle's function for objects of this type, if it has one."""
    reducer: Callable[[Any], Any] | None = load_cloudpickle().Pickler._dispatch_table.get(kind)
    return reducer


def search_modules(value: Any, name: str | None) -> tuple[types.ModuleType, str] | None:
    """Return the module that has an object which does not name it, and the object's name there."""
    place: tuple[types.ModuleType, str] | None
    place = load_cloudpickle()._lookup_module_and_qualname(value, name)
    return place


def is_sent_by_value(module: types.ModuleType) -> bool:
    """Whether the script has called ``cloudpickle.register_pickle_by_value`` for the module."""
    return "cloudpickle" in sys.modules and bool(
        load_cloudpickle()._is_registered_pickle_by_value(module)
    )


def used_submodules(code: types.CodeType, uses: Sequence[Any]) -> list[types.ModuleType]:
    """Return the modules that the code reaches as attributes of the packages that it uses."""
    packages = [item for item in uses if isinstance(item, types.ModuleType)]
    return load_cloudpickle()._find_imported_submodules(code, packages) if packages else []
