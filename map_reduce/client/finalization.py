"""Drops this library's references to the script's objects when the script exits.

Python finalizes a script's globals in a garbage collection, and then empties the modules that are
still alive. Any class or function of the script refers to all of its globals. If this library held
one, their finalizers would run only after modules such as ``json`` and ``gzip`` have been emptied,
and would fail silently.

So all module-level state of this library must have a form that :func:`release_state` recognizes: a
``functools`` cache, a container with a private lowercase name, or a ``JobLocal``.
"""

from __future__ import annotations

import re
import sys
import threading
import weakref
from collections import deque
from functools import _lru_cache_wrapper

from map_reduce.util.job_local import JobLocal


class ExitToken:
    """Calls :func:`release_state` after all exit handlers, if it is an argument of one.

    A handler would be too early, because the script's own handlers can still use this library.
    """

    def __del__(self) -> None:
        # A child of multiprocessing also discards its handlers, while its main thread is alive.
        if not threading.main_thread().is_alive():
            release_state()


def release_state() -> None:
    """Empty this library's caches and registries, and detach the finalizers of its objects."""
    for module_name, module in [*sys.modules.items()]:
        if module is not None and _is_own(module_name):
            for name, value in [*vars(module).items()]:
                _release(name, value)
    if (state := sys.modules.get("map_reduce.pickling.process_state")) is not None:
        state.PROCESS.__init__()
    # These finalizers hold their arguments, although none runs after the exit handlers.
    for finalizer in [*weakref.finalize._registry]:  # type: ignore[attr-defined]
        if (entry := finalizer.peek()) is not None and _is_own(type(entry[0]).__module__):
            finalizer.detach()


def _release(name: str, value: object) -> None:
    if isinstance(value, _lru_cache_wrapper):
        value.cache_clear()
    elif isinstance(value, JobLocal):
        value.reset()
    elif isinstance(value, dict | set | list | deque) and re.match("_[a-z]", name):
        value.clear()


def _is_own(module_name: str) -> bool:
    return module_name.startswith("map_reduce.")
