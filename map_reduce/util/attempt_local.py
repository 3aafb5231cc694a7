"""Attempt-local storage: like thread-local storage, but shared by all threads of one attempt."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Generic, TypeVar

from map_reduce.errors import MapReduceError

T = TypeVar("T")


class AttemptLocal(Generic[T]):
    """Storage with a separate value for each thread that runs an attempt.

    A worker process has one such thread, and any threads that user code starts share its value. If
    several attempts run in threads of the same process, the value is ambiguous in all other
    threads. A call that runs concurrently with other calls has its own value, in a context
    variable.
    """

    def __init__(self, ambiguity_error: Callable[[], MapReduceError]) -> None:
        self.lock = threading.Lock()
        self._values: dict[int, T] = {}
        self._ambiguity_error = ambiguity_error
        self.of_call: ContextVar[T | None] = ContextVar("the value of a call", default=None)

    def find(self) -> T | None:
        """Return the current thread's value, or None outside an attempt.

        The caller must hold the lock.

        Raises:
            MapReduceError: several attempts are running, and the thread could belong to any of
                them.
        """
        value = self.of_call.get()
        if value is None:
            value = self._values.get(threading.get_ident())
        if value is None and self._values:
            if len(self._values) > 1:
                raise self._ambiguity_error()
            (value,) = self._values.values()
        return value

    @contextmanager
    def bind(self, value: T) -> Iterator[T]:
        """Set the value for the current thread, and for the threads it starts, within a block."""
        thread_id = threading.get_ident()
        with self.lock:
            outer = self._values.get(thread_id)
            self._values[thread_id] = value
        # A call in the script can run a nested job, which must not see the outer call's value.
        outer_call = self.of_call.set(None)
        try:
            yield value
        finally:
            self.of_call.reset(outer_call)
            with self.lock:
                if outer is None:
                    del self._values[thread_id]
                else:
                    self._values[thread_id] = outer
