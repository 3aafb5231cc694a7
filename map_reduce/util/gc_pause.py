"""Pauses Python's garbage collector in places where it is slow or unsafe.

A full collection visits every existing object. Imports and unpickling create many objects and keep
all of them, so collections at those times find no garbage, and take longer than creating the
objects.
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
"""Threshold for moving newly created objects straight to the oldest GC generation.

Scanning fewer objects takes less than a millisecond.
"""

HAS_GENERATIONS = "free-threading" not in sys.version
"""Whether the garbage collector has generations, which makes ``gc.freeze`` a cheap operation.

On free-threaded Python, it visits every object.
"""

USES_PER_COLLECTION = 100
_uses = itertools.count(1)
_seen_frozen = threading.Event()


@contextmanager
def gc_paused() -> Iterator[None]:
    """Suspend garbage collection during a block that creates many long-lived objects.

    If there are many new objects, they are not scanned soon after the block either. Keep the block
    under a second, because garbage from other threads accumulates in the meantime.
    """
    collecting = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if collecting:
            # Skip this if the program has frozen objects itself, since unfreeze() would undo that.
            if HAS_GENERATIONS and gc.get_count()[0] > MANY_OBJECTS and not _has_frozen_objects():
                if next(_uses) % USES_PER_COLLECTION == 0:
                    # Each freeze postpones Python's own full collection, so run one occasionally.
                    gc.collect()
                # Move all objects to the oldest generation, which is rarely scanned.
                gc.freeze()
                gc.unfreeze()
            gc.enable()


def _has_frozen_objects() -> bool:
    """Return whether frozen objects have ever been seen. Counting them takes milliseconds."""
    if not _seen_frozen.is_set() and gc.get_freeze_count():
        _seen_frozen.set()
    return _seen_frozen.is_set()


_frames_lock = threading.Lock()


def get_thread_frame(thread: int) -> FrameType | None:
    """Return the current frame of the thread with the given identifier.

    On Python 3.11, ``sys._current_frames`` can trigger a garbage collection while it holds an
    interpreter lock. If a finalizer then switches to a thread that needs the same lock, the process
    deadlocks. Garbage collection is therefore disabled during the call.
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


# Hold the lock across a fork, so that the child cannot inherit it from a thread that no longer
# exists.
processes.at_fork(
    before=_frames_lock.acquire,
    after_in_parent=_frames_lock.release,
    after_in_child=_frames_lock.release,
)
