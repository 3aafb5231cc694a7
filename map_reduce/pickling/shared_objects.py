"""Detects the shared objects of ``multiprocessing``, and explains why workers cannot use them.

These objects work only in children of the process that created them, and most cannot be pickled.
Manager proxies fail when they are unpickled on another machine (``managers.py``). A connection
would be sent as a file descriptor number, which refers to a different file in a worker.
"""

from __future__ import annotations

import gc
import traceback
import types
from collections.abc import Iterator
from typing import Any

SHARING_HINT = (
    "Workers share no objects with your script or with each other, except those of a Manager on "
    "the script's machine. Pass plain values, and return the results from the function. To count, "
    "use map_reduce.counter; to limit the calls that run at a time, pass concurrency= to map"
)

MANAGER_OBJECT = (
    "an object of a multiprocessing.Manager, which workers can reach only while the manager runs, "
    f"on the script's machine, and as the script's user. {SHARING_HINT}"
)


def holds_shared_object(root: object) -> bool:
    """Return whether an object is or contains a shared lock, queue or value, ignoring globals."""
    # Every shared multiprocessing object contains a semaphore or a block of the shared heap.
    return any(type(value).__name__ in ("SemLock", "BufferWrapper") for value in iter_parts(root))


def iter_parts(root: object) -> Iterator[Any]:
    """Yield an object and the objects that it contains, except for strings and numbers."""
    pending = [root]
    seen: set[int] = set()
    while pending:
        value = pending.pop()
        kind = type(value)
        if kind in (str, int, float) or id(value) in seen:
            continue
        if issubclass(kind, type | types.ModuleType | types.FrameType):
            continue
        seen.add(id(value))
        yield value
        if type(value) is types.FunctionType:
            pending += (value.__closure__, value.__defaults__, value.__kwdefaults__)
        else:
            pending += gc.get_referents(value)


def is_from_manager(error: BaseException | None) -> bool:
    """Return whether an unpickling error comes from a proxy that failed to reach its manager."""
    frames = traceback.walk_tb(error.__traceback__ if error else None)
    return any(frame.f_globals.get("__name__") == "multiprocessing.managers" for frame, _ in frames)


def reduce_connection(connection: Any) -> Any:
    """Pickle a connection as a placeholder that raises an error when it is used.

    Pickling itself must not fail, because the user's function might never use the connection.
    """
    from map_reduce.pickling.unsent import UnsentValue

    reason = "it works only in the process that opened it"
    return UnsentValue, ("a multiprocessing connection", reason, SHARING_HINT)
