"""Lets a user function exclude its setup work from the time measured for a record.

The attempt that owns the clock and the function that pauses it have no reference to each other, so
they communicate through a context variable.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar

PauseClock = Callable[[], AbstractContextManager[None]]


_PAUSE: ContextVar[PauseClock] = ContextVar(
    "how the clock of records is stopped", default=nullcontext
)


def task_setup() -> AbstractContextManager[None]:
    """Return a context manager that pauses the per-record clock during a task's one-time setup.

    Otherwise the current record would appear slow, and the remaining records would be moved to
    another worker, which would repeat the setup.
    """
    return _PAUSE.get()()


@contextmanager
def using_clock_pause(pause: PauseClock) -> Iterator[None]:
    """Make :func:`task_setup` pause the clock with ``pause`` for the duration of a block."""
    token = _PAUSE.set(pause)
    try:
        yield
    finally:
        _PAUSE.reset(token)
