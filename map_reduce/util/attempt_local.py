"""Like a thread-local value, but shared by all threads of one attempt."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Generic, TypeVar

from map_reduce.errors import MapReduceError

T = TypeVar("T")


class AttemptLocal(Generic[T]):
    """A value for each thread that runs an attempt.

    A worker process has one such thread, and the threads that user code starts share its value. If
    attempts run in several threads of one process, other threads have none. A call that runs beside
    others has a value of its own, in its context.
    """

    def __init__(self, ambiguity_error: Callable[[], MapReduceError]) -> None:
        self.lock = threading.Lock()
        self._values: dict[int, T] = {}
        self._ambiguity_error = ambiguity_error
        self.of_call: ContextVar[T | None] = ContextVar("the value of a call", default=None)

    def find(self) -> T | None:
        """Return the value of this thread; None outside of attempts. The caller holds the lock.

        Raises:
            MapReduceError: the thread can belong to several attempts.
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
        """Give this thread, and the threads that it has started, the value."""
        thread_id = threading.get_ident()
        with self.lock:
            outer = self._values.get(thread_id)
            self._values[thread_id] = value
        outer_call = self.of_call.set(None)  # a call in the script can run a job of its own
        try:
            yield value
        finally:
            self.of_call.reset(outer_call)
            with self.lock:
                if outer is None:
                    del self._values[thread_id]
                else:
                    self._values[thread_id] = outer
