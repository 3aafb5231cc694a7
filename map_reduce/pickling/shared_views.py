"""Sends NumPy views of shared memory as read-only copies, so that no write is lost silently."""

from __future__ import annotations

from typing import Any

from map_reduce.pickling.pickler import is_array_view, is_writable_memmap
from map_reduce.pickling.process_state import PROCESS
from map_reduce.pickling.shared_objects import iter_parts

SHARED_VIEW_HINT = (
    "Workers get a read-only copy of an array that is a view of shared memory, because their "
    "writes would not reach that memory. Return the values instead, or write to array.copy(). "
    "With a Pool and no cluster, you can also pass the Array, RawArray or SharedMemory in "
    "initargs, and create the view in the initializer"
)


def is_shared_memory_view(array: Any) -> bool:
    """Return whether a NumPy array is a writable view of memory that other processes can share.

    Memmaps do not count, because workers write their changes back to the file.
    """
    # Imported lazily, because few jobs have views.
    import mmap

    if not array.flags.writeable:
        return False
    owner = array
    while owner is not None:
        if isinstance(owner, mmap.mmap):
            # Only the repr shows whether a mapping is copy-on-write.
            return "ACCESS_COPY" not in repr(owner) and not is_writable_memmap(array)
        if isinstance(owner, memoryview):
            owner = owner.obj
        elif hasattr(owner, "_b_base_"):
            # A ctypes object stores the buffer that it was created from in ``_objects``.
            kept = owner._objects.values() if isinstance(owner._objects, dict) else [owner._objects]
            owner = next((part for part in kept if isinstance(part, memoryview)), owner._b_base_)
        else:
            owner = getattr(owner, "base", None)
    return False


def holds_shared_view(root: object) -> bool:
    """Return whether an object is or contains a writable NumPy view of shared memory."""
    return any(map(is_shared_memory_view, filter(is_array_view, iter_parts(root))))


def reduce_shared_view(array: Any) -> Any:
    """Reduce a view of shared memory to a read-only copy."""
    view = array.view()
    view.flags.writeable = False
    return load_read_only, (view,)


def load_read_only(array: Any) -> Any:
    """Make the copy of a view read-only. Called during unpickling."""
    PROCESS.has_read_only_views = True
    array.flags.writeable = False
    return array
