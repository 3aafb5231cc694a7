"""Finds the objects that a failed call's function keeps between its calls.

The search starts at the ``per_worker`` values, at the global variables that the failed code names,
and at the function's own arguments and closure. It omits local variables, which the next call does
not see. It follows references without running any code of the objects.
"""

from __future__ import annotations

import gc
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from traceback import walk_tb
from types import CodeType, FrameType, FunctionType, GeneratorType, ModuleType, TracebackType
from typing import Any

from map_reduce.execution.diagnostics.error_text import exception_chain
from map_reduce.pickling.ownership import THIS_LIBRARY, is_user_class, is_user_module

OBJECTS_MAX = 5_000
"""Maximum number of objects to inspect for one error. The nearest ones come first."""

CONTAINER_LENGTH_MAX = 200
"""Length above which a container is assumed to hold data, and is not searched."""

_CALLERS = THIS_LIBRARY, "asyncio", "concurrent", "contextlib"
"""Packages whose frames can precede those of the user's function."""

_CONTAINERS = dict, list, tuple, set, frozenset, deque

_SCALARS = frozenset({str, bytes, int, float, bool, type(None)})

_OPAQUE = ModuleType, CodeType, FrameType, TracebackType, GeneratorType, BaseException
"""Types that lead to the local variables of a call, or to the whole process."""


def iter_kept_objects(error: BaseException | None, values: object) -> Iterator[object]:
    """Yield the objects that the next call of the function that raised an error can use.

    Args:
        values: an object that references the worker's ``per_worker`` values.
    """
    queue = deque([*_iter_roots(error), values])
    # Holding the objects keeps their identifiers unique.
    seen: dict[int, object] = {}
    while queue and len(seen) < OBJECTS_MAX:
        value = queue.popleft()
        if type(value) not in _SCALARS and id(value) not in seen:
            seen[id(value)] = value
            yield value
            queue += _list_references(value)


def list_user_frames(error: BaseException | None) -> list[FrameType]:
    """Return the frames of the failed function and of its callees, outermost first."""
    return [
        frame
        for link in exception_chain(error)
        for frame, _ in walk_tb(link.__traceback__)
        if get_package(frame) not in _CALLERS
    ]


def _iter_roots(error: BaseException | None) -> Iterator[object]:
    frames = list_user_frames(error)
    # The outermost function's variables can include a connection that it has opened for this call,
    # and has passed to the inner functions.
    for frame in frames[:1]:
        code = frame.f_code
        names = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount] + code.co_freevars
        yield from map(frame.f_locals.get, names)
    for frame in frames:
        yield from _list_named_globals(frame.f_code, frame.f_globals)


def get_package(frame: FrameType) -> str:
    """Return the top-level package of a frame's module, even if that was run with ``-m``."""
    name = frame.f_globals.get("__package__") or frame.f_globals.get("__name__")
    return str(name).partition(".")[0]


def _list_references(value: Any) -> list[object]:
    # isinstance would read ``__class__``, which makes a lazy proxy create its object.
    kind = type(value)
    if issubclass(kind, _OPAQUE):
        return []
    if kind is FunctionType:
        own = [value.__closure__, value.__defaults__, value.__kwdefaults__, vars(value)]
        module = sys.modules.get(value.__module__)
        if module is None or is_user_module(module):
            own += _list_named_globals(value.__code__, value.__globals__)
        return own
    if issubclass(kind, type) and not is_user_class(value):
        return []
    for container in _CONTAINERS:
        if issubclass(kind, container) and container.__len__(value) > CONTAINER_LENGTH_MAX:
            return []
    return gc.get_referents(value)


def _list_named_globals(code: CodeType, namespace: Mapping[str, object]) -> list[object]:
    """Return the global variables and the attributes of modules whose names the code contains."""
    names = dict.fromkeys(_iter_names(code))
    found = [namespace[name] for name in names if name in namespace]
    # The code can import a module itself.
    found += (sys.modules[name] for name in names if name in sys.modules)
    searched: set[int] = set()
    # The list grows during the loop, which therefore also searches submodules.
    for value in found:
        if type(value) is ModuleType and id(value) not in searched:
            searched.add(id(value))
            found += (vars(value)[name] for name in names if name in vars(value))
    return found


def _iter_names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _iter_names(constant)
