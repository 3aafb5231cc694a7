"""Pickles ``numba.njit(cache=True)`` functions, for which numba's own pickling disables the cache.

numba compiles the values of global variables into the code, and its cache does not detect when they
change. Workers must use the script's current values, so these are added to numba's cache key.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import types
from collections.abc import Iterator
from typing import Any

from map_reduce.analysis.bytecode import inner_code, read_code
from map_reduce.messages.identifiers import digest_of
from map_reduce.pickling.constants import PROTOCOL
from map_reduce.pickling.introspection import owning_module
from map_reduce.pickling.ownership import is_user_module

SourceStamp = tuple[int, int] | None


def reduce_dispatcher(dispatcher: Any) -> Any:
    """Reduce a numba function so that it keeps its cache. Return NotImplemented if it has none."""
    if not dispatcher.stats.cache_path:
        return NotImplemented
    function = dispatcher.py_func
    try:
        values = [pickle.dumps(value, PROTOCOL) for value in _iter_frozen_values(function, set())]
    except (pickle.PicklingError, TypeError, AttributeError):
        return NotImplemented
    digest = digest_of(b"".join(values)) if values else b""
    state = dispatcher._reduce_states()
    return make_dispatcher, (type(dispatcher), state, _stamp_source(function), digest)


def make_dispatcher(kind: Any, state: dict[str, Any], stamp: SourceStamp, digest: bytes) -> Any:
    """Recreate a numba function, enabling its cache before anything is compiled.

    The cache is tied to the source file, so it stays disabled if this machine has a different
    version of that file.
    """
    dispatcher = kind._rebuild(**state | {"sigs": [], "can_compile": True})
    if stamp is not None and stamp == _stamp_source(state["py_func"]):
        # numba raises RuntimeError if none of its cache folders is writable.
        with contextlib.suppress(RuntimeError):
            dispatcher.enable_caching()
            if digest:
                get_key = dispatcher._cache._index_key
                dispatcher._cache._index_key = lambda *parts: (*get_key(*parts), digest)
    for signature in state["sigs"]:
        if tuple(signature.args) not in dispatcher.overloads:
            dispatcher.compile(signature)
    if not state["can_compile"]:
        dispatcher.disable_compile()
    return dispatcher


def _iter_frozen_values(function: types.FunctionType, seen: set[Any]) -> Iterator[Any]:
    """Yield the values of the user's globals that a function or its callees read."""
    seen.add(function)
    for path in (path for code in inner_code(function.__code__) for path in read_code(code).paths):
        value = function.__globals__.get(path[0], len)
        for name in path[1:]:
            if is_user_module(value):
                value = getattr(value, name, None)
        called = getattr(value, "py_func", None) or getattr(value, "__wrapped__", value)
        if type(called) is types.FunctionType:
            if called not in seen and is_user_module(owning_module(called.__globals__)):
                yield from _iter_frozen_values(called, seen)
                if called.__code__.co_filename != function.__code__.co_filename:
                    # numba checks only the function's own source file for changes.
                    yield _stamp_source(called)
        elif not callable(value) and not isinstance(value, types.ModuleType):
            yield value


def _stamp_source(function: Any) -> SourceStamp:
    try:
        status = os.stat(function.__code__.co_filename)
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size
