"""Finds out where functions and classes are defined, and which names they use.

cloudpickle has similar helpers. But most small jobs consist of plain functions, and importing
cloudpickle takes as long as all the other work of sending them.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
import types
import typing
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from typing import Any

from map_reduce.pickling import cloudpickle_internals
from map_reduce.pickling.lazy_imports import read_global

_IMMUTABLE_TYPE = 1 << 8
"""``Py_TPFLAGS_IMMUTABLETYPE``, which is set only on classes implemented in C."""

_COPIES: ContextVar[Mapping[int, dict[str, Any]]] = ContextVar("copies of namespaces")

HAS_LAZY_ANNOTATIONS = sys.version_info >= (3, 14)
"""Whether this version of Python evaluates annotations lazily (PEP 649)."""

_DISPATCHER = functools.singledispatch(lambda value: value).__code__  # type: ignore[attr-defined]


def locate(value: Any, name: str | None = None) -> tuple[types.ModuleType, str] | None:
    """Return the module and name under which a function, class or other object can be imported.

    Returns None if the object is not importable, or is defined in ``__main__``.
    """
    if is_mock(value):
        # Looking up the mock's name in another process would find the original object.
        return None
    module_name = getattr(value, "__module__", None)
    name = name or getattr(value, "__qualname__", None)
    if module_name is None or name is None:
        return cloudpickle_internals.search_modules(value, name)
    module = None if module_name == "__main__" else sys.modules.get(module_name)
    target: Any = module
    for part in name.split("."):
        target = getattr(target, part, None)
    return (module, name) if module is not None and target is value else None


def is_mock(value: Any) -> bool:
    """Return whether an object is a ``unittest.mock`` mock.

    With ``autospec=True``, the mock of a function is a plain function that has the name and module
    of the original.
    """
    if type(value) is types.FunctionType:
        value = vars(value).get("mock")
    base = getattr(sys.modules.get("unittest.mock"), "NonCallableMock", None)
    return base is not None and issubclass(type(value), base)


def unwrap(function: Any) -> Any:
    """Return the innermost function of a decorated function, like :func:`inspect.unwrap`."""
    return inspect.unwrap(function) if hasattr(function, "__wrapped__") else function


def is_compiled(kind: type) -> bool:
    """Return whether a class is implemented in an extension module or in the interpreter."""
    return (
        bool(kind.__flags__ & _IMMUTABLE_TYPE)
        or getattr(vars(kind).get("__new__"), "__self__", None) is kind
        # Cython modules share some types, which live in a module with such a name.
        or "_cython_3" in str(kind.__module__)
    )


def get_static_attribute(kind: type, name: str) -> Any:
    """Look up a class attribute without invoking the metaclass. Return None if it is missing."""
    return next((vars(base)[name] for base in kind.__mro__ if name in vars(base)), None)


@contextlib.contextmanager
def override_namespaces(copies: Mapping[int, dict[str, Any]]) -> Iterator[None]:
    """Send copies of certain namespaces instead of the originals, inside the ``with`` block.

    ``copies`` maps the ``id`` of each namespace to its copy. Only the current thread is affected.
    """
    token = _COPIES.set(copies)
    try:
        yield
    finally:
        _COPIES.reset(token)


def get_sent_globals(namespace: dict[str, Any]) -> dict[str, Any]:
    """Return the namespace to send to workers: its registered copy, or else the original."""
    return _COPIES.get({}).get(id(namespace), namespace)


def owning_module(namespace: Mapping[str, Any]) -> types.ModuleType | None:
    """Return the module whose ``__dict__`` is ``namespace``, or None."""
    module = sys.modules.get(namespace.get("__name__", ""))
    return module if getattr(module, "__dict__", None) is namespace else None


def dispatch_implementations(function: Any) -> tuple[Any, dict[type, Any]] | None:
    """Return a ``singledispatch`` function's default implementation, and the others by type.

    Returns None for any other function.
    """
    if getattr(function, "__code__", None) is not _DISPATCHER:
        return None
    others = dict(function.registry)
    return others.pop(object), others


def get_annotations(value: Any) -> dict[str, Any]:
    """Return a function's or class's own annotations, as strings if they cannot be evaluated."""
    if not HAS_LAZY_ANNOTATIONS:
        attributes = (
            vars(value) if isinstance(value, type) else {"__annotations__": value.__annotations__}
        )
        return dict(attributes.get("__annotations__") or {})
    import annotationlib  # type: ignore[import-not-found,unused-ignore]

    try:
        return dict(annotationlib.get_annotations(value))
    except Exception:  # noqa: BLE001  usually a name that is imported only for type checking
        string_format = annotationlib.Format.STRING
        return dict(annotationlib.get_annotations(value, format=string_format))


def globals_in_annotations(
    annotations: Mapping[str, Any], namespace: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the globals named in string annotations, which ``typing.get_type_hints`` needs."""
    used = {}
    for annotation in annotations.values():
        for name in _names_in_annotation(annotation):
            value = read_global(namespace, name)
            if isinstance(value, type | types.ModuleType) or type(value).__module__ == "typing":
                used[name] = value
    return used


def _names_in_annotation(annotation: Any) -> Iterator[str]:
    if isinstance(annotation, typing.ForwardRef):
        annotation = annotation.__forward_arg__
    if isinstance(annotation, str):
        try:
            yield from compile(annotation, "<annotation>", "eval").co_names
        except SyntaxError:
            return
    elif not isinstance(annotation, type):
        for part in getattr(annotation, "__args__", ()):
            yield from _names_in_annotation(part)
