"""Pause Python's garbage collector where it is slow or unsafe.

Python's garbage collection visits all existing objects each time. During imports and unpickling,
when many objects are made and all are kept, this takes longer than making the objects, and finds
nothing.
"""

from __future__ import annotations

import gc
import itertools
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from map_reduce.system import processes

MANY_OBJECTS = 10_000
"""Fewer are searched in less than a millisecond."""

USES_PER_COLLECTION = 100
_uses = itertools.count(1)


@contextmanager
def gc_paused() -> Iterator[None]:
    """Make many objects without a search for garbage among them, meanwhile and soon afterwards.

    Use this for less than a second, because other threads can make garbage meanwhile.
    """
    collecting = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if collecting:
            # If a program has frozen objects, they stay so.
            if gc.get_count()[0] > MANY_OBJECTS and not gc.get_freeze_count():
                if next(_uses) % USES_PER_COLLECTION == 0:
                    gc.collect()  # since Python puts its own search off with each use
                gc.freeze()
                gc.unfreeze()  # now all objects count as old, so they are not visited soon
            gc.enable()


_frames_lock = threading.Lock()


def get_thread_frame(thread: int) -> FrameType | None:
    """Return the current frame of a thread, by the thread's identifier.

    On Python 3.11 ``sys._current_frames`` can start a garbage collection while it holds a lock of
    the interpreter. If a finalizer then lets a thread run that needs this lock, all threads wait
    for ever. So nothing is collected meanwhile.
    """
    if not sys.version.startswith("3.11."):
        return sys._current_frames().get(thread)
    with _frames_lock:
        collecting = gc.isenabled()
        gc.disable()
        try:
            return sys._current_frames().get(thread)
        finally:
            if collecting:
                gc.enable()


processes.at_fork(  # so that no child begins with a lock that nobody releases
    before=_frames_lock.acquire,
    after_in_parent=_frames_lock.release,
    after_in_child=_frames_lock.release,
)
