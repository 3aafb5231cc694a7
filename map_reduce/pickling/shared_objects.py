"""Detects the objects that ``multiprocessing`` shares, and explains why workers cannot use them.

They work only in children of the process that has made them. Most refuse to be pickled. The
objects of a manager fail when they are unpickled on another machine (``managers.py``). A connection
would arrive as the number of a descriptor, which means another file in a worker.
"""

from __future__ import annotations

import gc
import traceback
import types
from typing import Any

ADVICE = (
    "Workers share no objects with your script or with each other, except those of a Manager on "
    "the script's machine. Pass plain values, and return the results from the function. To count, "
    "use map_reduce.counter; to limit the calls that run at a time, pass concurrency= to map"
)

MANAGER_OBJECT = (
    "an object of a multiprocessing.Manager, which workers can reach only while the manager runs, "
    f"on the script's machine, and as the script's user. {ADVICE}"
)


def holds_shared_object(root: object) -> bool:
    """Whether an object is or contains a lock, queue or shared value. Globals do not count."""
    pending = [root]
    seen: set[int] = set()
    while pending:
        value = pending.pop()
        kind = type(value)
        # Every such object contains a semaphore or a block of the shared heap.
        if kind.__name__ in ("SemLock", "BufferWrapper"):
            return True
        if id(value) in seen or issubclass(kind, type | types.ModuleType | types.FrameType):
            continue
        seen.add(id(value))
        if type(value) is types.FunctionType:
            pending += (value.__closure__, value.__defaults__, value.__kwdefaults__)
        else:
            pending += gc.get_referents(value)
    return False


def is_from_manager(error: BaseException | None) -> bool:
    """Whether unpickling has failed because an object could not connect to its manager."""
    frames = traceback.walk_tb(error.__traceback__ if error else None)
    return any(frame.f_globals.get("__name__") == "multiprocessing.managers" for frame, _ in frames)


def reduce_connection(connection: Any) -> Any:
    """Reduce a connection to a value that fails if it is used; a function can just hold one."""
    from map_reduce.pickling.unsent import UnsentValue

    reason = "it works only in the process that opened it"
    return UnsentValue, ("a multiprocessing connection", reason, ADVICE)
