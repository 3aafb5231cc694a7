"""Warns about problems that a program written for the standard ``Pool`` would not notice."""

from __future__ import annotations

import mmap
import threading
import traceback
from concurrent.futures import BrokenExecutor
from typing import Any

from map_reduce.client.reporting.streams import (
    suppress_output_errors,
)
from map_reduce.errors import MapReduceError, MapReduceWarning
from map_reduce.pickling.pickler import is_writable_memmap
from map_reduce.util.user_warnings import prepare_warning

_SHARED_ARRAY = (
    "a NumPy array that is sent to the pool's workers is a view of shared memory. The workers get "
    "copies of it, so they do not see later changes, and their writes are lost. Return the values "
    "instead, or pass the Array, RawArray or SharedMemory itself in initargs and create the view "
    "in the initializer. If nothing writes to the array, set its flags.writeable to False"
)


def is_shared_memory_view(array: Any) -> bool:
    """Return whether a NumPy array is a writable view of memory that other processes can share.

    Memmaps do not count, because workers write their changes back to the file.
    """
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


class PoolWarnings:
    """Issues each warning once per pool, at the line that created the pool. Thread-safe."""

    def __init__(self) -> None:
        self._warn = prepare_warning()
        self._lock = threading.Lock()
        self._subjects: set[object] = set()
        self._has_shared_array = False

    def inspect_view(self, array: Any) -> None:
        """Record whether an array that is being pickled is a writable view of shared memory."""
        self._has_shared_array = self._has_shared_array or is_shared_memory_view(array)

    def report_shared_array(self) -> None:
        """Warn if a view of shared memory was pickled. Call this only after pickling succeeds."""
        if self._has_shared_array:
            self._warn_once(_SHARED_ARRAY, _SHARED_ARRAY)

    def report_failure(self, error: BaseException) -> None:
        """Warn if a call has failed for a reason other than an exception in its function."""
        if isinstance(error, MapReduceError | MapReduceWarning | BrokenExecutor):
            self._warn_once(
                type(error),
                "the pool could not run a call. Its result raises this error, and further errors "
                f"of this type are not reported. {type(error).__name__}: {error}",
            )

    def _warn_once(self, subject: object, text: str) -> None:
        with self._lock:
            if subject in self._subjects:
                return
            self._subjects.add(subject)
        try:
            self._warn(text)
        except MapReduceWarning:
            # A filter has turned the warning into an error. Raising it in one of the pool's
            # threads would leave results unfinished forever.
            with suppress_output_errors():
                traceback.print_exc(limit=0, chain=False)
